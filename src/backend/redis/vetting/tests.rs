//! Runs the table of servers from `tests/logged/servers.rs`, and servers that hide random facts, through
//! [`verdict`] and [`protections_off`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use redis::InfoDict;

use crate::backend::redis::vetting::address::Address;
use crate::backend::redis::vetting::facts::{ClockError, Fact, Facts, MAX_AGE, Replicas, Why};
use crate::backend::redis::vetting::identity::Hint;
use crate::backend::redis::vetting::layout::Layout;
use crate::backend::redis::vetting::verdict::{
    Case, Grace, Off, Verdict, choose_grace, protections_off, verdict,
};
use crate::config::safety::Safety;
use crate::error::Fault;

const HOUR: Duration = Duration::from_hours(1);
/// `INFO` of a master with a replica, except for the fields that change with each start.
const STOCK: &str = "role:master connected_slaves:1 repl_backlog_active:1 master_repl_offset:9 \
                     slave0:ip=a,port=1,state=online,offset=9,lag=0 maxmemory:0 \
                     maxmemory_policy:noeviction";

/// How a server with a replica answers a look.
#[derive(Clone, Copy, Debug)]
struct Server<'a> {
    /// `None` if `INFO` is refused.
    info: Option<&'a str>,
    tells_run_id: bool,
    tells_uptime: bool,
    /// Its hint in each start, if `INFO` is refused.
    hint: fn(u64) -> Option<Hint>,
    allows_wait: bool,
    is_over_resp2: bool,
    hangs_up: bool,
}

const REDIS: Server<'_> = Server {
    info: Some(STOCK),
    tells_run_id: true,
    tells_uptime: true,
    hint: |start| Some(Hint::Interpreter(format!("table: 0x{start}"))),
    allows_wait: true,
    is_over_resp2: false,
    hangs_up: false,
};

fn name() -> Arc<str> {
    "server".into()
}

fn refused(command: &'static str) -> Why {
    Why::Refused(Fault::no_reply(&name(), command))
}

impl Server<'_> {
    /// Returns what a first look finds after the server's `start`th start.
    fn look(&self, start: u64, uptime: Duration, now: Instant) -> Facts {
        if self.hangs_up {
            return Facts::hidden(&Why::HangsUp);
        }
        let mut facts = Facts::hidden(&refused("INFO"));
        facts.identity.hint = (self.hint)(start);
        if let Some(info) = self.info {
            let mut fields: Vec<_> = info.split(' ').map(str::to_owned).collect();
            fields.extend(self.tells_run_id.then(|| format!("run_id:{start:040}")));
            let uptime = format!("uptime_in_seconds:{}", uptime.as_secs());
            fields.extend(self.tells_uptime.then_some(uptime));
            facts = Facts::parse(&InfoDict::new(&fields.join("\r\n")));
        }
        (facts.identity.seen, facts.signs.is_over_resp2) = (now, self.is_over_resp2);
        // The first `WAIT` is either the probe, or follows the first write.
        let replicas = facts.replicas.known().copied();
        if !self.allows_wait && replicas.is_none_or(Replicas::is_listed) {
            facts.replicas = Fact::Hidden(refused("WAIT"));
        } else if replicas.is_none() {
            facts.replicas = Fact::Known(Replicas::Probed { has_answered: true });
        }
        facts
    }

    fn protections_off(&self) -> Vec<Off> {
        let facts = self.look(1, HOUR, Instant::now());
        protections_off(&Safety::default(), &facts, Layout::Whole)
    }

    /// Connects when the server has been up for an hour, and again a minute later. Returns whether the
    /// second connection holds back a grant.
    fn is_held_after(&self, event: Event) -> bool {
        let (mut address, began) = (Address::default(), Instant::now());
        let mut connect = |start, uptime, now, last_outage| {
            let facts = self.look(start, uptime, now);
            address.last_outage = last_outage;
            if !self.hangs_up {
                address.meet(&facts, now);
            }
            let grace = choose_grace(&Safety::default(), address.grace(now), None);
            match decide(&case(&name(), &facts, grace)) {
                Verdict::Hold(_) => true,
                Verdict::Send => false,
                other => panic!("{self:?}: {other:?}"),
            }
        };
        assert!(!connect(1, HOUR, began, None), "{self:?}");
        let now = began + MAX_AGE;
        match event {
            Event::ClosedConnection => connect(1, HOUR + MAX_AGE, now, None),
            Event::Restart => connect(2, Duration::ZERO, now, None),
            Event::RestartWithOutage => connect(2, Duration::ZERO, now, Some(now)),
        }
    }
}

#[derive(Clone, Copy)]
enum Event {
    ClosedConnection,
    Restart,
    RestartWithOutage,
}

fn case<'a>(server: &'a Arc<str>, facts: &'a Facts, grace: Grace) -> Case<'a> {
    Case {
        server,
        facts,
        age: Some(Duration::ZERO),
        has_just_looked: false,
        is_in_doubt: false,
        layout: Layout::Whole,
        grace: Some(grace),
        only_keeps: false,
        counter_ttl: HOUR,
    }
}

fn decide(case: &Case<'_>) -> Verdict {
    // No time passes during a call, however busy the machine is.
    let in_grace = case
        .grace
        .flatten()
        .map(|it| it.end - Duration::from_millis(1));
    let now = in_grace.unwrap_or_else(tokio::time::Instant::now);
    verdict(&Safety::default(), case, now)
}

#[test]
fn each_server_in_the_table_keeps_its_protections_or_reports_them_as_off() {
    let no_info = || Off::Checks("INFO".into());
    let no_wait = || Off::ReplicaWait("WAIT".into());
    let no_port = "its replica announces no port, and wait_for_replicas is not set";
    let redis_software = "role:master connected_slaves:1 master_repl_offset:0 repl_backlog_active:0 \
                          slave0:ip=0.0.0.0,port=0,state=online,offset=0,lag=0";
    let elasticache = "role:master connected_slaves:1 cluster_enabled:1 repl_backlog_active:1 \
                       slave0:ip=cache,port=6380,state=online,offset=0,lag=0";
    let io_threads = format!("{STOCK} redis_version:8.8.0 io_threads_active:1");
    let tell = |info| Server {
        info: Some(info),
        ..REDIS
    };
    let anonymous = |info| Server {
        tells_run_id: false,
        tells_uptime: false,
        ..tell(info)
    };
    let without_wait = |server| Server {
        allows_wait: false,
        ..server
    };
    let over_resp2 = |server| Server {
        is_over_resp2: true,
        ..server
    };
    let without_info = Server {
        info: None,
        ..REDIS
    };
    let marked = Server {
        hint: |start| Some(Hint::Mark(start)),
        ..without_info
    };
    let twemproxy = Server {
        hangs_up: true,
        ..REDIS
    };
    // Whether it holds back grants after a restart, without and with a failure to connect.
    let (always, after_outage, never) = ([true; 2], [false, true], [false; 2]);

    #[rustfmt::skip]
    let rows = [
        ("stock", REDIS, vec![], always),
        ("without_info", without_info, vec![no_info()], always),
        ("without_wait", without_wait(REDIS), vec![no_wait()], always),
        ("without_info_and_wait", without_wait(without_info), vec![no_info(), no_wait()], always),
        ("without_channels", REDIS, vec![], always),
        ("io_threads", tell(&io_threads), vec![], always),
        ("io_threads_without_info", without_info, vec![no_info()], always),
        ("hidden_interpreter", marked, vec![no_info()], always),
        ("resp2", over_resp2(REDIS), vec![], always),
        ("resp2_without_info", over_resp2(without_info), vec![no_info()], always),
        ("without_hello", over_resp2(REDIS), vec![], always),
        ("twemproxy", twemproxy, vec![Off::Everything], never),
        ("azure_cache", tell("role:master"), vec![], always),
        ("upstash", anonymous("maxmemory:1 maxmemory_policy:noeviction"), vec![], after_outage),
        ("elasticache_serverless", without_wait(anonymous(elasticache)), vec![no_wait()], after_outage),
        ("redis_software", tell(redis_software), vec![Off::ReplicaWait(no_port.into())], always),
        ("envoy", without_wait(tell("cluster_enabled:1")), vec![no_wait()], always),
    ];
    for (name, server, off, is_held) in rows {
        assert_eq!(server.protections_off(), off, "{name}");
        assert!(!server.is_held_after(Event::ClosedConnection), "{name}");
        let restarts = [Event::Restart, Event::RestartWithOutage];
        assert_eq!(
            restarts.map(|it| server.is_held_after(it)),
            is_held,
            "{name}"
        );
    }
}

#[test]
fn hiding_any_facts_either_keeps_a_protection_or_reports_it_as_off() {
    for seed in 0..2000 {
        let mut rng = Rng::with_seed(seed);
        let mut shows = || rng.u8(..4) > 0;
        // These only make sense together.
        let (memory, replication) = (shows(), shows());
        let fields = STOCK.split(' ').filter(|field| match field {
            _ if field.starts_with("role") => shows(),
            _ if field.starts_with("maxmemory") => memory,
            _ => replication,
        });
        let info = Vec::from_iter(fields).join(" ");
        let server = Server {
            info: shows().then_some(&info),
            tells_run_id: shows(),
            tells_uptime: shows(),
            hint: if shows() { REDIS.hint } else { |_| None },
            allows_wait: shows(),
            is_over_resp2: shows(),
            hangs_up: !shows(),
        };
        let (off, facts) = (
            server.protections_off(),
            server.look(1, HOUR, Instant::now()),
        );
        let is_off =
            |is_it: fn(&Off) -> bool| off.iter().any(|it| is_it(it) || *it == Off::Everything);

        let awaits_replica = facts.replicas.known().is_some_and(|it| it.may_confirm());
        let is_reported = is_off(|it| matches!(it, Off::ReplicaWait(_)));
        assert_ne!(awaits_replica, is_reported, "F2: seed {seed}: {server:?}");

        let is_held = server.is_held_after(Event::RestartWithOutage);
        assert_ne!(is_held, is_off(|_| false), "F2: seed {seed}: {server:?}");
        // A server that answers `INFO` with neither field is a proxy, whose connections say nothing.
        let is_proxy = server.info.is_some() && !server.tells_run_id && !server.tells_uptime;
        let is_reported = is_off(|it| matches!(it, Off::Checks(_)));
        let is_held = server.is_held_after(Event::Restart);
        assert!(
            is_held || is_reported || is_proxy,
            "F2: seed {seed}: {server:?}"
        );
    }
}

#[test]
fn replicas_that_are_hidden_for_any_reason_are_reported() {
    for why in [Why::NotAsked, Why::HangsUp, refused("WAIT"), Why::Omitted] {
        let mut facts = REDIS.look(1, HOUR, Instant::now());
        facts.replicas = Fact::Hidden(why);
        let off = protections_off(&Safety::default(), &facts, Layout::Whole);
        assert_eq!(off.len(), 1, "{facts:?}");
    }
}

#[test]
fn an_unsuitable_server_is_refused_after_another_look_even_if_it_then_refuses_info() {
    let server = name();
    let look = |info| {
        Server {
            info: Some(info),
            ..REDIS
        }
        .look(1, HOUR, Instant::now())
    };
    let mut wrong_clock = look(STOCK);
    let (direction, by) = ("ahead", HOUR);
    wrong_clock.clock_error = Fact::Known(Some(ClockError { direction, by }));
    for facts in [
        look("maxmemory:1 maxmemory_policy:allkeys-random"),
        look("role:slave slave_read_only:0"),
        wrong_clock,
    ] {
        for facts in [facts.after_refusal(&refused("INFO")), facts] {
            let mut case = case(&server, &facts, None);
            assert!(matches!(decide(&case), Verdict::LookFirst), "F1: {facts:?}");
            case.has_just_looked = true;
            assert!(matches!(decide(&case), Verdict::Refuse(_)), "{facts:?}");
        }
    }
}

#[test]
fn no_grant_relies_on_old_facts() {
    let (server, facts) = (name(), REDIS.look(1, HOUR, Instant::now()));
    let mut case = case(&server, &facts, None);
    assert!(matches!(decide(&case), Verdict::Send));
    case.age = Some(MAX_AGE);
    assert!(matches!(decide(&case), Verdict::LookFirst), "F1");
}
