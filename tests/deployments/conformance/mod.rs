//! What a lock is, whatever keeps it: one suite, run over every backend and every primitive.

#![allow(unreachable_pub, reason = "the modules of a test")]

mod adoption;
mod campaign;
mod ended;
mod extend;
mod listing;
mod one_holder;
mod owner;
mod shared;
pub mod stores;
mod wait_limit;
mod watch;

/// Cases about a primitive, over stores.
macro_rules! suite {
    ($name:ident: $primitive:ident [$($(#[$attribute:meta])* $store:ident)*] $cases:tt) => {
        mod $name {
            $(suite! { @ $primitive $(#[$attribute])* $store $cases })*
        }
    };
    (@ $primitive:ident $(#[$attribute:meta])* $store:ident { $($file:ident::$case:ident)* }) => {
        $(#[$attribute])*
        mod $store {
            $(#[tokio::test] async fn $case() {
                if let Some(mut backend) = crate::conformance::stores::$store().await {
                    backend.primitive = crate::conformance::stores::Primitive::$primitive;
                    crate::conformance::$file::$case(backend).await;
                }
            })*
        }
    };
}

/// What holds for each lock that one holder has at a time.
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
                one_holder::tokens_grow
                one_holder::a_guard_outlives_its_ttl
                one_holder::without_renewal_a_guard_expires
                one_holder::max_hold_ends_a_guard
                one_holder::force_release_is_a_loss
                one_holder::force_release_ends_the_guards_of_its_locker_before_it_returns
                listing::only_the_named_owner_loses_its_lock
                one_holder::holder_tells_who
                one_holder::run_runs_under_the_lock
                one_holder::a_limited_wait_ends
                one_holder::a_cancelled_wait_leaves_nothing
                one_holder::close_closes
                one_holder::bad_options_are_refused
                ended::each_release_fires_ended_before_the_lock_is_free
                ended::ended_fires_before_a_waiter_of_the_process_has_the_lock
                ended::each_loss_fires_ended
                ended::a_blocking_guard_ends_in_the_same_ways
                extend::an_extended_lease_outlasts_its_ttl_without_renewal
                extend::p7_nothing_shortens_an_extended_lease
                extend::the_next_holder_of_the_process_gets_its_own_ttl
                extend::max_hold_ends_an_extended_lease_and_its_key
                extend::a_blocking_guard_is_extended
                owner::a_lock_is_held_under_its_own_label
                owner::waiters_of_a_process_keep_their_labels_and_their_order
                owner::a_blocking_lock_is_held_under_its_own_label
                wait_limit::a_wait_limit_ends_with_taken
                wait_limit::a_blocking_wait_limit_ends_with_taken
                watch::a_watch_soon_names_each_holder
                watch::a_new_watch_of_a_watched_key_begins_with_the_present_holders
                watch::a_watch_sees_a_lease_expire
                watch::renewals_waiters_and_hand_overs_are_no_change
                watch::a_slow_or_cancelled_watch_gets_the_latest_holders
                watch::close_and_bad_options_end_a_watch
                watch::a_blocking_watch_soon_names_each_holder
                campaign::the_next_candidate_leads_after_a_resignation_or_a_drop
                campaign::a_campaign_goes_on_after_a_loss
                campaign::a_follower_that_resigns_leaves_nothing
                campaign::close_and_bad_options_end_a_campaign
                campaign::a_leader_that_steps_down_gets_in_line_behind_the_others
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
        unix_socket
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        tls
        memory
        quorum
        sentinel
        sentinel_resp2
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        sentinel_tls
        cluster
        cluster_resp2
        #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
        cluster_tls
    ]
}

// How a server is reached makes no difference to what its scripts do.
one_holder! { writer: Writer [tcp memory] }
one_holder! { permit: Permit [tcp memory] }
one_holder! { all: All [tcp memory quorum cluster] }

suite! {
    shared_locks: Writer
    [tcp tcp_resp2 memory sentinel cluster]
    {
        shared::readers_hold_together_and_a_writer_alone
        shared::a_writer_gets_in_among_readers
        shared::readers_behind_a_writer_get_in_together
        shared::a_downgraded_writer_lets_readers_in_and_no_writer
        shared::permits_never_exceed_their_limit
        shared::workers_of_one_locker_with_a_permit_each_are_never_refused
        shared::workers_with_a_locker_and_a_permit_each_are_never_refused
        shared::many_permits_are_not_passed_by_few
        shared::a_try_is_refused_while_somebody_waits
        shared::a_cancelled_head_lets_the_next_in
        shared::a_readers_number_is_the_last_writers
        shared::another_kind_is_refused_in_words
        shared::holders_tell_who_has_how_many
        listing::shared_locks_are_listed_without_a_time_and_without_their_queues
        shared::a_share_that_is_not_renewed_comes_back
        shared::a_release_before_its_time_keeps_the_lock
        extend::an_extension_is_for_one_holder_and_survives_a_downgrade
        owner::readers_have_a_label_each
        watch::a_watch_sees_each_reader_and_a_downgrade
        campaign::there_are_as_many_leaders_as_permits
    }
}

suite! {
    leaving_it_taken: Mutex
    [tcp tcp_resp2 memory sentinel cluster]
    {
        adoption::a_lease_goes_to_another_locker
        adoption::one_of_several_holders_goes_elsewhere
        adoption::a_downgraded_writer_goes_on_as_a_reader
        adoption::a_lock_that_is_released_later_is_taken_until_then
        ended::into_lease_fires_ended_before_the_lock_can_be_adopted
        extend::an_extension_lasts_until_the_lock_is_adopted
        extend::a_release_for_later_ends_an_extension
        owner::a_lease_keeps_its_label_until_it_is_adopted
    }
}

suite! {
    listed: Mutex
    [tcp tcp_resp2 memory quorum sentinel cluster cluster_resp2]
    {
        listing::the_list_has_the_held_locks_of_any_name_in_order
        listing::a_holder_and_a_waiter_are_named_with_their_times
        listing::a_listed_lock_is_taken_from_its_owner_without_async
    }
}

suite! {
    with_data: Mutex
    [tcp tcp_resp2 sentinel cluster]
    { campaign::a_term_commits_until_it_ends }
}

suite! {
    not_over_a_quorum: Mutex
    [quorum]
    { shared::shared_locks_are_refused_with_a_reason }
}
