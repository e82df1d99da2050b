//! The conformance suite, which runs the same cases against every backend and every kind of lock.
//!
//! Two test programs include this module, and each defines `choose_stores!` to keep its share of the
//! tests. The basic stores are in `conformance`, which is quick to build and run, and the others are
//! in `deployments`.

#![allow(unreachable_pub, reason = "the modules of a test")]

mod adoption;
mod campaign;
mod ended;
mod extend;
mod jobs;
mod listing;
mod one_holder;
mod owner;
pub mod several_keys;
mod shared;
mod wait_limit;
mod watch;

/// Keeps the tests for a store if they belong to the current program.
macro_rules! on_store {
    (tcp $tests:item) => {
        choose_stores! { basic: { $tests } other: {} }
    };
    (memory $tests:item) => {
        choose_stores! { basic: { $tests } other: {} }
    };
    ($store:ident $tests:item) => {
        choose_stores! { basic: {} other: { $tests } }
    };
}

/// Generates a test for each case on each store, for one kind of lock.
macro_rules! suite {
    ($name:ident: $primitive:ident [$($(#[$attribute:meta])* $store:ident)*] $cases:tt) => {
        mod $name {
            $(suite! { @ $primitive $(#[$attribute])* $store $cases })*
        }
    };
    (@ $primitive:ident $(#[$attribute:meta])* $store:ident { $($file:ident::$case:ident)* }) => {
        on_store! {
            $store
            $(#[$attribute])*
            mod $store {
                $(#[tokio::test] async fn $case() {
                    if let Some(mut backend) = crate::common::stores::$store().await {
                        backend.primitive = crate::common::stores::Primitive::$primitive;
                        super::super::$file::$case(backend).await;
                    }
                })*
            }
        }
    };
}

/// Generates the cases that apply to every exclusive lock.
macro_rules! one_holder {
    ($name:ident: $primitive:ident $stores:tt) => {
        suite! {
            $name: $primitive
            $stores
            {
                one_holder::a_guard_excludes_others_until_its_release
                one_holder::p13_one_of_several_simultaneous_tries_gets_a_free_lock
                one_holder::a_dropped_guard_frees_the_key
                one_holder::a_waiter_gets_the_lock
                one_holder::waiters_exclude_each_other
                one_holder::fencing_tokens_increase
                one_holder::a_guard_outlives_its_ttl
                one_holder::without_renewal_a_guard_expires
                one_holder::max_hold_ends_a_guard
                one_holder::force_release_is_a_loss
                one_holder::force_release_ends_the_guards_of_its_locker_before_it_returns
                listing::force_release_owner_only_affects_the_named_owner
                one_holder::holder_returns_the_value_owner_and_ttl
                one_holder::run_runs_under_the_lock
                one_holder::try_lock_for_times_out
                one_holder::a_cancelled_wait_leaves_nothing
                one_holder::close_ends_guards_and_waiters_and_refuses_new_calls
                one_holder::bad_options_are_refused
                ended::each_release_fires_ended_before_the_lock_is_free
                ended::ended_fires_before_a_local_waiter_gets_the_lock
                ended::each_loss_fires_ended
                ended::a_blocking_guard_fires_ended_on_release_and_loss
                jobs::p16_a_job_takes_no_step_after_a_forced_release_or_a_close
                extend::an_extended_lease_outlasts_its_ttl_without_renewal
                extend::p7_nothing_shortens_an_extended_lease
                extend::the_next_local_holder_does_not_inherit_an_extension
                extend::max_hold_ends_an_extended_lease_and_its_key
                extend::a_blocking_guard_is_extended
                owner::a_lock_is_held_under_its_own_label
                owner::local_waiters_keep_their_labels_and_their_order
                owner::a_blocking_lock_is_held_under_its_own_label
                wait_limit::an_expired_wait_limit_returns_taken
                wait_limit::an_expired_blocking_wait_limit_returns_taken
                watch::a_watch_reports_each_holder_promptly
                watch::a_second_watch_of_a_key_starts_with_the_current_holders
                watch::a_watch_sees_a_lease_expire
                watch::renewals_waiters_and_handovers_are_not_reported_as_changes
                watch::a_slow_or_cancelled_watch_gets_the_latest_holders
                watch::close_and_bad_options_end_a_watch
                watch::a_blocking_watch_reports_each_holder_promptly
                campaign::the_next_candidate_leads_after_a_resignation_or_a_drop
                campaign::a_campaign_is_reelected_after_a_loss
                campaign::a_follower_that_resigns_leaves_the_queue
                campaign::close_and_bad_options_end_a_campaign
                campaign::a_leader_that_steps_down_queues_behind_other_candidates
                campaign::a_term_lasts_while_it_is_renewed
                campaign::a_blocking_leader_renews_and_steps_down
                campaign::blocking_candidates_lead_one_after_another
            }
        }
    };
}

one_holder! {
    mutex: Mutex
    [
        tcp
        tcp_resp2
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        tls
        memory
        quorum
        sentinel
        cluster
    ]
}

// These only differ from a store above in their transport. That can affect how each runtime connects and
// disconnects, how a reply is parsed, and whether a push arrives.
suite! {
    transports: Mutex
    [
        unix_socket
        sentinel_resp2
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        sentinel_tls
        cluster_resp2
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        cluster_tls
    ]
    {
        one_holder::a_guard_excludes_others_until_its_release
        one_holder::a_dropped_guard_frees_the_key
        one_holder::a_waiter_gets_the_lock
        one_holder::waiters_exclude_each_other
        one_holder::a_guard_outlives_its_ttl
        one_holder::force_release_is_a_loss
        one_holder::holder_returns_the_value_owner_and_ttl
        one_holder::a_cancelled_wait_leaves_nothing
        one_holder::close_ends_guards_and_waiters_and_refuses_new_calls
        watch::a_watch_reports_each_holder_promptly
        campaign::blocking_candidates_lead_one_after_another
    }
}

// The scripts behave the same regardless of how the server is reached.
one_holder! { writer: Writer [tcp memory] }
one_holder! { permit: Permit [tcp memory] }
one_holder! { all: All [tcp memory quorum cluster] }

suite! {
    shared_locks: Writer
    [tcp tcp_resp2 memory sentinel cluster]
    {
        shared::readers_hold_together_and_a_writer_alone
        shared::a_writer_is_not_starved_by_readers
        shared::readers_queued_behind_a_writer_acquire_together
        shared::a_downgraded_writer_lets_readers_in_and_no_writer
        shared::permits_never_exceed_their_limit
        shared::workers_of_one_locker_with_a_permit_each_are_never_refused
        shared::workers_with_a_locker_and_a_permit_each_are_never_refused
        shared::a_large_permit_request_is_not_overtaken_by_a_small_one
        shared::try_lock_does_not_overtake_a_waiter
        shared::cancelling_the_first_waiter_unblocks_the_next
        shared::a_reader_gets_the_fencing_token_of_the_last_writer
        shared::a_different_lock_kind_on_the_same_key_is_refused
        shared::holders_reports_each_holder_with_its_share
        listing::shared_locks_are_listed_without_timestamps_or_companion_keys
        shared::permits_that_are_not_renewed_expire
        shared::hold_at_least_keeps_the_lock_after_an_early_release
        extend::an_extension_is_for_one_holder_and_survives_a_downgrade
        owner::each_reader_has_its_own_label
        watch::a_watch_sees_each_reader_and_a_downgrade
        campaign::there_are_as_many_leaders_as_permits
    }
}

suite! {
    lease_transfer: Mutex
    [tcp tcp_resp2 memory sentinel cluster]
    {
        adoption::a_lease_can_be_adopted_by_another_locker
        adoption::one_of_several_holders_can_transfer_its_lease
        adoption::a_downgraded_writer_is_adopted_as_a_reader
        adoption::unlock_after_keeps_the_lock_taken_until_the_delay_has_elapsed
        ended::into_lease_fires_ended_before_the_lock_can_be_adopted
        extend::an_extension_lasts_until_the_lock_is_adopted
        extend::a_delayed_release_ends_an_extension
        owner::a_lease_keeps_its_label_until_it_is_adopted
    }
}

suite! {
    listed: Mutex
    [tcp tcp_resp2 memory quorum sentinel cluster cluster_resp2]
    {
        listing::list_returns_held_locks_sorted_by_name
        listing::holders_and_waiters_are_reported_with_timestamps
        listing::the_blocking_api_lists_and_force_releases_by_owner
    }
}

suite! {
    contended_keys: All
    [tcp tcp_resp2 memory quorum sentinel cluster]
    { several_keys::random_calls_neither_deadlock_nor_starve_nor_leave_keys }
}

suite! {
    with_commits: Mutex
    [tcp tcp_resp2 sentinel cluster]
    { campaign::a_term_commits_until_it_ends }
}

suite! {
    not_supported: Mutex
    [quorum]
    { shared::shared_locks_are_refused_with_a_reason }
}
