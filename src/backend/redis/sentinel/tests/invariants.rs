//! Checks the invariants E1 to E12 against generated histories.

use std::time::Duration;

use super::history::{History, Past, Record, for_each_step};
use super::steps::{Inquiry, Named, Step};
use crate::backend::redis::sentinel::choice::{
    INQUIRIES_FOR_MAJORITY, INQUIRY_REUSE_WINDOW, InquiryKind, MAX_FAILOVER, REPORT_LIFETIME,
    TIME_TO_CATCH_UP, TIME_TO_CONFIRM,
};

#[test]
fn e1_only_the_latest_reply_names_a_master() {
    for_each_step(|now, past| {
        if now.after.master != now.before.master {
            let reply = now.reply.unwrap_or_else(|| past.last_reply().1);
            assert_eq!(now.after.master, reply.named);
        }
    });
}

#[test]
fn e2_a_reply_in_our_epoch_or_a_higher_one_is_accepted() {
    for_each_step(|now, _| {
        if now.reply.is_some() && !has_lower_epoch(now) {
            assert!(now.accepts());
        }
    });
}

#[test]
fn e3_a_lower_epoch_never_replaces_a_working_master() {
    for_each_step(|now, _| {
        if let Some(reply) = now.reply
            && has_lower_epoch(now)
        {
            assert!(!now.switches());
            assert!(reply.has_majority || !now.accepts());
        }
    });
}

#[test]
fn e4_we_fall_back_if_our_master_fails_after_a_majority_has_named_another() {
    for_each_step(|now, past| {
        let ((last, reply), ours) = (past.last_reply(), now.before.master.port);
        let has_failed = matches!(now.step, Step::ConnectionFailed(port) if port == ours);
        if !has_failed || !reply.has_majority || reply.named.port == ours {
            assert!(!now.falls_back());
        } else if !last.is_shared
            || (past.predecessor() != Some(reply.named.port) && recent_switch(last, past).is_none())
        {
            assert!(now.falls_back());
        }
    });
}

#[test]
fn e5_a_lagging_sentinel_changes_nothing_just_after_a_failover() {
    for_each_step(|now, past| {
        let cause = if now.falls_back() {
            past.last_reply().0
        } else {
            now
        };
        if cause.is_shared
            && has_lower_epoch(cause)
            && recent_switch(cause, past).is_some_and(is_failover)
        {
            assert_eq!(now.after.master, now.before.master);
        }
    });
}

#[test]
fn e6_one_sentinel_does_not_send_us_back_to_the_previous_master() {
    for_each_step(|now, past| {
        let (last, port) = (past.last_reply().0, now.after.master.port);
        if now.falls_back() && last.is_shared && past.predecessor() == Some(port) {
            let since = past.since(|it| it.accepts() || it.switches());
            let replies = since.count(|it| it.reply.is_some_and(|it| it.named.port == port));
            assert!(replies >= INQUIRIES_FOR_MAJORITY as usize);
            assert!(last.peers.len() <= 1);
        }
    });
}

#[test]
fn e6_a_reply_for_the_previous_master_is_checked_by_another_inquiry() {
    for_each_step(|now, past| {
        let is_first = now.effects.logs_stale_master;
        if is_first && now.is_shared && past.predecessor() == now.reply.map(|it| it.named.port) {
            assert_eq!(now.effects.starts_inquiry, now.peers.len() <= 1);
        }
    });
}

#[test]
fn e7_e8_only_news_of_its_replacement_blocks_a_master() {
    for_each_step(|now, _| {
        if announces(now) || reported_epoch(now).is_some() {
            assert!(now.after.is_blocked && !now.effects.drops_peer);
        } else {
            assert!(!now.blocks());
        }
        assert!(!(now.switches() && now.after.is_blocked));
        assert_eq!(
            now.effects.closes_connections,
            now.blocks() || now.switches()
        );
    });
}

#[test]
fn e7_e8_a_block_is_lifted_by_a_reply_that_would_have_shown_the_new_master() {
    for_each_step(|now, past| {
        let Some(reply) = now
            .reply
            .filter(|_| now.before.is_blocked && !now.switches())
        else {
            return assert!(!now.lifts_block());
        };
        let (theirs, ours, began) = (
            reply.named.epoch,
            now.before.master.epoch,
            now.inquiry_began(),
        );
        let announced = past.last(|it| announces(it) || it.blocks()).unwrap().at;
        let mut is_conclusive = began >= announced;
        if now.is_shared && theirs.is_some() && ours.is_some() {
            is_conclusive &= now.at >= announced + TIME_TO_CONFIRM;
            is_conclusive |= theirs > ours;
        }
        let report = past
            .since(Record::switches)
            .last(|it| reported_epoch(it).is_some());
        let is_contradicted =
            report.is_some_and(|it| theirs < reported_epoch(it) && began < it.at + REPORT_LIFETIME);
        let may_be_lagging = now.is_shared && theirs < ours && recent_switch(now, past).is_some();
        if !is_conclusive || is_contradicted {
            assert!(!now.lifts_block());
        } else if !may_be_lagging {
            assert!(now.lifts_block());
        }
    });
}

#[test]
fn e9_requests_are_held_back_from_the_start_of_a_failover_until_the_switch() {
    for_each_step(|now, past| {
        let before = now.before.held_back_for;
        let expected = match now.step {
            Step::FailoverBegun(port) if past.predecessor() != Some(port) => Some(MAX_FAILOVER),
            Step::Wait(time) => before.filter(|&left| left > time).map(|left| left - time),
            _ if now.switches() => None,
            _ => before,
        };
        assert_eq!(now.after.held_back_for, expected);
    });
}

#[test]
fn e9_a_new_locker_learns_of_a_failover_from_its_first_reply() {
    for history in History::all() {
        let first = &history.records[0];
        let expected = first.reply.unwrap().is_failing_over.then_some(MAX_FAILOVER);
        assert_eq!(first.after.held_back_for, expected);
    }
}

#[test]
fn e10_an_inquiry_is_only_started_for_a_reason() {
    for_each_step(|now, past| {
        let ours = now.before.master;
        let starts_inquiry = now.effects.starts_inquiry;
        match now.step {
            Step::Promotion(_) => assert!(starts_inquiry),
            Step::PeerReport { .. } => assert_eq!(starts_inquiry, now.blocks()),
            Step::NoSentinelAgrees => assert_eq!(starts_inquiry, ours.epoch.is_some()),
            Step::SentinelRecovered(named) => {
                let latest = now.before.pending.unwrap_or(ours);
                let are_known = named.epoch.is_some() && latest.epoch.is_some();
                let is_news = (named.epoch > latest.epoch && !now.is_shared)
                    || (named.port == latest.port && named != latest && named.epoch <= ours.epoch);
                let is_confirmed = now.peers.contains(&latest.epoch);
                assert_eq!(
                    now.effects.checks_epoch,
                    are_known && is_news && !is_confirmed
                );
                assert!(!starts_inquiry);
            }
            Step::Reply(reply) if starts_inquiry => {
                assert!(now.is_shared && past.predecessor() == Some(reply.named.port));
                let since = past.since(|it| it.accepts() || it.switches());
                let inquiries = since.count(|it| it.reply.is_some() && it.effects.starts_inquiry);
                assert!(inquiries < INQUIRIES_FOR_MAJORITY as usize);
            }
            _ => assert!(!starts_inquiry),
        }
    });
}

#[test]
fn e10_inquiries_are_only_repeated_behind_a_shared_address_after_an_announcement() {
    for_each_step(|now, past| {
        let announcement = || past.last(|it| announces(it) || it.blocks()).unwrap();
        let is_recent = || now.at < announcement().at + TIME_TO_CATCH_UP;
        if now.after.is_blocked {
            assert_eq!(now.after.inquiry_pause.is_some(), now.is_shared);
        } else if now.after.inquiry_pause.is_some() {
            assert!(now.is_shared && is_recent());
        } else if now.lifts_block() && now.is_shared && is_recent() {
            let epochs = [now.before.master.epoch, now.reply.unwrap().named.epoch];
            assert!(epochs.contains(&None), "inquiries should outlast the block");
        }
        let in_background = now.after.master.epoch.and(now.after.inquiry_pause);
        assert_eq!(now.after.background_inquiry_pause, in_background);
        assert_ne!(now.after.inquiry_pause, Some(Duration::ZERO));
    });
}

#[test]
fn e10_a_connection_only_skips_its_inquiry_just_after_another_one() {
    for_each_step(|now, past| {
        let is_update = |it: &Record| it.reply.is_some() || it.switches();
        let is_recent =
            is_update(now) || now.at < past.last(is_update).unwrap().at + INQUIRY_REUSE_WINDOW;
        assert_eq!(now.after.reuses_inquiry, is_recent && !now.after.is_blocked);
    });
}

#[test]
fn e10_the_first_failover_of_recreated_sentinels_is_followed() {
    for mut history in History::all() {
        let (port, epoch) = (history.view().master.port, Some(0));
        let recreated = Named { port, epoch };
        history.push(Step::PeersChanged(Vec::new()));
        history.push(Step::Wait(TIME_TO_CATCH_UP));
        if history
            .push(Step::SentinelRecovered(recreated))
            .checks_epoch
        {
            history.push(Step::Reply(Inquiry {
                kind: InquiryKind::EpochCheck,
                ..Inquiry::unanimous(recreated)
            }));
        }
        history.push(Step::Promotion(port));
        let promoted = Named {
            port: port % 3 + 1,
            epoch: Some(1),
        };
        history.push(Step::Reply(Inquiry::unanimous(promoted)));
        assert_eq!(history.view().master, promoted);
    }
}

#[test]
fn e11_sentinels_that_agree_are_followed_within_a_bounded_time() {
    const WAITS: u32 = 10;
    for mut history in History::all() {
        let agreed = history.view().master.port;
        let named = history.generator.named(history.view().master);
        for attempt in 0..WAITS + INQUIRIES_FOR_MAJORITY {
            let has_peers = !history.records.last().unwrap().peers.is_empty();
            if has_peers && history.push(Step::PeerReport { agreed, named }).drops_peer {
                history.push(Step::PeersChanged(Vec::new()));
            }
            history.push(Step::Reply(Inquiry::unanimous(named)));
            let ours = history.view().master.port;
            if ours != named.port {
                history.push(Step::ConnectionFailed(ours));
            }
            if attempt < WAITS {
                history.push(Step::Wait(TIME_TO_CATCH_UP / WAITS));
            }
        }
        assert_eq!(history.view().master, named);
        assert!(!history.view().is_blocked);
    }
}

#[test]
fn e12_an_epoch_check_only_leaves_a_lower_epoch_pending() {
    for_each_step(|now, _| {
        let check = now.reply.filter(|it| it.kind == InquiryKind::EpochCheck);
        if check.is_some() && has_lower_epoch(now) && !now.after.is_blocked {
            assert_eq!(now.after.master, now.before.master);
        }
        if now.accepts() || now.switches() || now.after.is_blocked {
            assert_eq!(now.after.pending, None);
        } else if now.after.pending != now.before.pending {
            assert!(check.is_some_and(|it| it.has_majority && Some(it.named) == now.after.pending));
        }
    });
}

#[test]
fn each_switch_is_logged_and_a_stale_master_is_logged_once() {
    for_each_step(|now, past| {
        assert_eq!(now.effects.logs_switch, now.switches());
        let names_other = now
            .reply
            .is_some_and(|it| it.named.port != now.after.master.port);
        let since = past.since(|it| it.accepts() || it.switches());
        if !names_other || since.count(|it| it.effects.logs_stale_master) > 0 {
            assert!(!now.effects.logs_stale_master);
        } else if !now.is_shared {
            assert!(now.effects.logs_stale_master);
        }
    });
}

fn has_lower_epoch(record: &Record) -> bool {
    record
        .reply
        .is_some_and(|reply| reply.named.epoch < record.before.master.epoch)
}

/// Returns the last switch, if sentinels could still be lagging when the inquiry of `reply` began.
fn recent_switch<'a>(reply: &Record, past: Past<'a>) -> Option<&'a Record> {
    past.last(Record::switches)
        .filter(|switch| reply.inquiry_began() < switch.at + TIME_TO_CATCH_UP)
}

fn is_failover(switch: &Record) -> bool {
    switch.after.master.epoch > switch.before.master.epoch
        || (switch.falls_back() && switch.before.is_blocked)
}

fn announces(record: &Record) -> bool {
    matches!(record.step, Step::Promotion(port) if port == record.before.master.port)
}

/// Returns the epoch in which a peer reports that our master was replaced.
fn reported_epoch(record: &Record) -> Option<u64> {
    let Step::PeerReport { agreed, named } = record.step else {
        return None;
    };
    let ours = record.before.master;
    let has_moved = agreed == ours.port && named.port != ours.port && named.epoch > ours.epoch;
    named.epoch.filter(|_| has_moved)
}
