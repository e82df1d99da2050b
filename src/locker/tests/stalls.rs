//! A guard that is returned after a stall outlives its TTL. `tests/holding/stalls.rs` runs the main
//! cases on real servers.

use std::assert_matches;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, advance, sleep, sleep_until, timeout};

use super::network::{KEY, Network};
use super::seeds;
use crate::types::options::lease_time;
use crate::types::timing::MAX_WAITER_TTL;
use crate::{Error, Lock, LockGuard, Locker};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Stalled {
    Servers,
    /// The call is not polled, but the watchdog keeps running.
    Task,
    /// The watchdog stops too.
    Process,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Mutex,
    All,
    Reader,
    Writer,
    Permit,
}

impl Kind {
    fn lock(self, locker: &Locker) -> Lock {
        match self {
            Self::Mutex => locker.mutex(KEY),
            Self::All => locker.all(["an earlier key", KEY]),
            Self::Reader => locker.reader(KEY),
            Self::Writer => locker.writer(KEY),
            Self::Permit => locker.permit(KEY, 1),
        }
    }

    /// Returns the kind of a holder that makes this one wait.
    fn blocker(self) -> Self {
        match self {
            Self::Mutex | Self::All => Self::Mutex,
            Self::Reader | Self::Writer => Self::Writer,
            Self::Permit => Self::Permit,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Lock,
    TryLock,
    TryLockFor(Duration),
    WaitLimit(Duration),
    Timeout(Duration),
}

impl Call {
    async fn run(self, lock: Lock) -> Result<Option<LockGuard>, Error> {
        match self {
            Self::Lock => lock.lock().await.map(Some),
            Self::TryLock => lock.try_lock().await,
            Self::TryLockFor(limit) => lock.try_lock_for(limit).await,
            Self::WaitLimit(limit) => lock.wait_limit(limit).lock().await.map(Some),
            Self::Timeout(limit) => timeout(limit, lock.lock()).await.ok().transpose(),
        }
    }
}

/// Who has the lock when the call starts.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Holder {
    None,
    SameLocker,
    OtherLocker,
}

/// One call and one stall, generated from a seed. Times count from the start of the call.
#[derive(Debug)]
struct Case {
    is_quorum: bool,
    has_pushes: bool,
    distance: u32,
    kind: Kind,
    ttl: Duration,
    call: Call,
    holder: Holder,
    released_at: Duration,
    stalled: Stalled,
    stall_at: Duration,
    stall_for: Duration,
}

impl Case {
    fn new(stalled: Stalled, seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let kinds = [
            Kind::Mutex,
            Kind::All,
            Kind::Reader,
            Kind::Writer,
            Kind::Permit,
        ];
        let kind = random.choice(kinds).unwrap();
        let distance = random.choice([2, 20, 20]).unwrap();
        let ttl = random.choice([500, 1000, 2000, 10_000]).unwrap() * MILLISECOND;
        let holder = random
            .choice([Holder::None, Holder::SameLocker, Holder::OtherLocker])
            .unwrap();
        let released_at = match holder {
            Holder::None => Duration::ZERO,
            _ => random.u32(..1500) * MILLISECOND,
        };
        // Most of the stalls begin around the grant, and end shortly before its lease does.
        let spread = random.choice([distance, 3 * distance, 500]).unwrap();
        let stall_at = (released_at + random.u32(..2 * spread) * MILLISECOND)
            .saturating_sub(spread * MILLISECOND);
        let lease = random.choice([ttl, ttl.min(MAX_WAITER_TTL)]).unwrap();
        let (shortest, longest) = random.choice([(0.0, 2.0), (0.6, 1.0), (0.9, 1.0)]).unwrap();
        let stall_for = lease.mul_f64(shortest + random.f64() * (longest - shortest));
        let limit = stall_at + stall_for.mul_f64(0.9 + random.f64());
        let calls = [
            Call::Lock,
            Call::TryLock,
            Call::TryLockFor(limit),
            Call::WaitLimit(limit),
            Call::Timeout(limit),
        ];
        Self {
            is_quorum: matches!(kind, Kind::Mutex | Kind::All) && random.bool(),
            has_pushes: random.u32(..4) > 0,
            distance,
            kind,
            ttl,
            call: random.choice(calls).unwrap(),
            holder,
            released_at,
            stalled,
            stall_at,
            stall_for,
        }
    }

    fn lock(&self, kind: Kind, network: &mut Network) -> (Locker, Lock) {
        let locker = if self.is_quorum {
            network.quorum_locker([self.distance; 3])
        } else {
            network.one_server_locker(self.distance)
        };
        let lock = self.with_options(kind.lock(&locker));
        (locker, lock)
    }

    fn with_options(&self, lock: Lock) -> Lock {
        lock.ttl(self.ttl).outage_limit(60 * SECOND)
    }

    /// Returns whether a guard was returned after the stall.
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn check(&self) -> bool {
        let mut network = Network::new();
        network.has_pushes = self.has_pushes;
        let (locker, lock) = self.lock(self.kind, &mut network);
        let (_, rival) = self.lock(self.kind.blocker(), &mut network);
        let neighbour = self.with_options(self.kind.blocker().lock(&locker));
        let held = match self.holder {
            Holder::None => None,
            Holder::SameLocker => Some(neighbour.lock().await.unwrap()),
            Holder::OtherLocker => Some(rival.lock().await.unwrap()),
        };
        tokio::spawn(sleep(self.released_at).map(|()| drop(held)));

        let mut call = pin!(self.call.run(lock));
        if !self.stall_at.is_zero() && timeout(self.stall_at, &mut call).await.is_ok() {
            return false;
        }
        let end = Instant::now() + self.stall_for;
        match self.stalled {
            Stalled::Servers => network.stall_until(end),
            Stalled::Task => sleep_until(end).await,
            Stalled::Process => advance(self.stall_for).await,
        }
        let outcome = call.await;
        let is_taken = matches!(outcome, Ok(None) | Err(Error::Taken { .. }))
            && !matches!(self.call, Call::Timeout(_));
        assert!(
            !is_taken || self.holder != Holder::None,
            "P13: a free lock must not be reported as taken: {self:?}"
        );
        let must_succeed =
            self.call == Call::Lock || (self.call == Call::TryLock && self.holder == Holder::None);
        let Ok(Some(guard)) = outcome else {
            assert!(
                !must_succeed,
                "P13: the call must get the lock: {self:?}, {outcome:?}"
            );
            return false;
        };
        if Instant::now() < end {
            return false;
        }
        let left = guard.remaining();
        sleep(self.ttl + SECOND / 10).await;
        assert!(
            !guard.is_lost(),
            "P13: the guard must outlive its TTL, but began with {left:?}: {self:?}"
        );
        assert!(rival.try_lock().await.unwrap().is_none(), "P1: {self:?}");
        true
    }
}

fn sweep(stalled: Stalled) {
    let seeds = seeds(1500);
    let checked = seeds
        .clone()
        .filter(|seed| Case::new(stalled, *seed).check());
    assert!(
        3 * checked.count() > seeds.count(),
        "many calls should get a guard after the stall"
    );
}

#[test]
fn p13_a_guard_that_is_returned_after_the_servers_stalled_outlives_its_ttl() {
    sweep(Stalled::Servers);
}

#[test]
fn p13_a_guard_that_is_returned_after_its_task_stalled_outlives_its_ttl() {
    sweep(Stalled::Task);
}

#[test]
fn p13_a_guard_that_is_returned_after_its_process_was_paused_outlives_its_ttl() {
    sweep(Stalled::Process);
}

async fn assert_outlives_a_second(guard: LockGuard) {
    sleep(SECOND).await;
    guard.unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn p13_a_pause_between_a_handover_and_the_next_poll_does_not_cost_the_lease() {
    let locker = Network::new().one_server_locker(20);
    let lock = locker.mutex(KEY).ttl(SECOND);
    let (held, mut next) = (lock.lock().await.unwrap(), pin!(lock.lock()));
    assert!(timeout(MILLISECOND, &mut next).await.is_err());
    held.unlock().await.unwrap();
    advance(lease_time(SECOND) - 25 * MILLISECOND).await;
    assert_outlives_a_second(next.await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn p11_local_waiters_keep_their_order_if_a_lease_is_too_short_to_hand_over() {
    let mut network = Network::new();
    let lock = network.one_server_locker(20).mutex(KEY).ttl(SECOND);
    let held = lock.lock().await.unwrap();
    let calls = join_all((0..7).map(async |_| lock.lock().await.unwrap().fencing_token()));
    let (tokens, ()) = tokio::join!(biased; calls, async {
        network.stall_until(Instant::now() + 900 * MILLISECOND);
        drop(held);
    });
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn p13_a_lease_that_is_adopted_during_a_stall_outlives_its_ttl() {
    let mut network = Network::new();
    let locker = network.one_server_locker(20);
    let guard = locker.mutex(KEY).ttl(SECOND).lock().await.unwrap();
    let lease = guard.into_lease().await.unwrap();
    network.stall_until(Instant::now() + 960 * MILLISECOND);
    assert_outlives_a_second(locker.adopt(lease).await.unwrap()).await;
}

/// The limits expire before, during and after the release of the late claim. Only the shortest gives the
/// call a rank, by which a quorum would recognize that claim.
#[tokio::test(start_paused = true)]
async fn p13_a_quorum_does_not_refuse_a_stalled_call_because_of_its_own_late_claim() {
    let limits = [1900, 2500].into_iter().chain((2750..3000).step_by(10));
    for (limit, lag) in limits.flat_map(|limit| [(limit, 20), (limit, 100)]) {
        for frozen in [None, Some(0), Some(1), Some(2)] {
            let mut network = Network::new();
            let lock = network.lock_at([20; 3]).ttl(3 * SECOND);
            network.delay_releases(lag * MILLISECOND);
            if let Some(server) = frozen {
                network.freeze(server);
            }
            let mut call = pin!(lock.try_lock_for(limit * MILLISECOND));
            assert!(timeout(MILLISECOND, &mut call).await.is_err());
            sleep(2750 * MILLISECOND).await;
            match call.await {
                Ok(Some(guard)) => assert_outlives_a_second(guard).await,
                other => panic!("P13: {other:?} with {limit} ms, {lag} ms and {frozen:?} frozen"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p13_releasing_a_late_claim_does_not_use_up_the_time_to_ask_a_quorum_again() {
    let lock = Network::new().lock_at([120; 3]).ttl(SECOND);
    let mut call = pin!(lock.try_lock_for(SECOND));
    assert!(timeout(MILLISECOND, &mut call).await.is_err());
    sleep(1200 * MILLISECOND).await;
    let guard = call.await.unwrap();
    assert_outlives_a_second(guard.expect("P13: the lock is free")).await;
}

#[tokio::test(start_paused = true)]
async fn brief_jobs_get_a_lock_whose_ttl_barely_covers_a_round_trip() {
    let locker = Network::new().one_server_locker(450);
    let lock = locker.mutex(KEY).ttl(SECOND / 2);
    let job = async |_| assert!(!lock.lock().await.unwrap().is_lost());
    let jobs = timeout(SECOND, join_all((0..5).map(job))).await;
    jobs.expect("the second reply should be accepted, and handed over");
}

#[tokio::test(start_paused = true)]
async fn brief_jobs_get_several_keys_whose_ttl_barely_covers_their_round_trips() {
    for distance in (380..490).step_by(10) {
        let locker = Network::new().one_server_locker(distance);
        let lock = locker.all(["one", "two"]).ttl(SECOND);
        let call = timeout(5 * SECOND, lock.lock()).await;
        drop(call.expect("the call must not keep starting over").unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn p13_a_call_fails_if_its_first_key_always_expires_before_the_second_is_granted() {
    let locker = Network::new().one_server_locker(450);
    let lock = locker.all(["one", "two"]).ttl(SECOND / 2);
    let call = timeout(20 * SECOND, lock.lock()).await;
    assert_matches!(call, Ok(Err(Error::Unavailable { .. })));
}

#[tokio::test(start_paused = true)]
async fn p13_waiting_for_the_first_key_on_a_slow_link_does_not_use_up_the_outage_limit() {
    let mut network = Network::new();
    let rival = network.one_server_locker(2).mutex("one");
    let held = rival.lock().await.unwrap();
    let lock = network.one_server_locker(450).all(["one", "two"]);
    let lock = lock.ttl(SECOND / 2).outage_limit(10 * SECOND);
    tokio::spawn(sleep(30 * SECOND).map(|()| drop(held)));
    let call = timeout(38 * SECOND, lock.lock()).await;
    assert!(call.is_err(), "the call should still be trying: {call:?}");
}

#[tokio::test(start_paused = true)]
async fn asking_again_on_a_slow_link_is_not_an_outage_for_other_calls() {
    let lock = Network::new()
        .one_server_locker(450)
        .mutex(KEY)
        .ttl(SECOND / 2);
    let mut first = pin!(lock.try_lock());
    assert!(timeout(600 * MILLISECOND, &mut first).await.is_err());
    assert!(lock.try_lock().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn p13_a_term_or_a_fixed_lease_that_begins_after_a_stall_is_not_about_to_end() {
    for stall in (700..1100).step_by(10).map(Duration::from_millis) {
        let mut network = Network::new();
        let locker = network.one_server_locker(20);
        network.stall_until(Instant::now() + stall);
        let campaign = locker.mutex("leader").ttl(SECOND).campaign();
        let fixed = locker.mutex(KEY).ttl(SECOND).auto_renew(false);
        let left = fixed.lock().map(|guard| guard.unwrap().remaining());
        let (term, left) = tokio::join!(campaign.elected(), left);
        assert!(left >= SECOND / 6, "{stall:?}");
        sleep(SECOND).await;
        assert!(!term.unwrap().has_ended(), "{stall:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_ttl_below_the_round_trip_says_what_to_do() {
    let locker = Network::new().one_server_locker(80);
    let error = locker.mutex(KEY).ttl(SECOND / 20).lock().await.unwrap_err();
    let message = format!("{:#}", anyhow::Error::new(error));
    assert!(message.contains("raise the ttl"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_call_that_has_no_time_to_ask_twice_says_what_to_do() {
    for (keys, distance, ttl, limit) in [(&["a"][..], 450, 500, 600), (&["a", "b"], 430, 1000, 900)]
    {
        let locker = Network::new().one_server_locker(distance);
        let lock = locker.all(keys.iter().copied()).ttl(ttl * MILLISECOND);
        let error = lock
            .wait_limit(limit * MILLISECOND)
            .lock()
            .await
            .unwrap_err();
        let message = format!("{:#}", anyhow::Error::new(error));
        assert!(message.contains("raise the ttl"), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_after_a_late_reply_is_not_blamed_on_the_ttl() {
    let mut network = Network::new();
    let lock = network.one_server_locker(900).mutex(KEY).ttl(SECOND);
    let lock = lock.wait_limit(3 * SECOND);
    let freeze = sleep(SECOND / 2).map(|()| network.freeze(0));
    let (call, ()) = tokio::join!(lock.lock(), freeze);
    let message = format!("{:#}", anyhow::Error::new(call.unwrap_err()));
    assert!(message.contains("no answer in time"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_healthy_lock_takes_one_round_trip_even_with_a_short_ttl_or_limit() {
    for (distance, ttl) in [
        (2, 10),
        (20, 100),
        (450, 1000),
        (800, 1000),
        (800, 86_400_000),
    ] {
        for call in [
            Call::Lock,
            Call::TryLock,
            Call::WaitLimit(2 * distance * MILLISECOND),
        ] {
            let locker = Network::new().one_server_locker(distance);
            let start = Instant::now();
            let guard = call.run(locker.mutex(KEY).ttl(ttl * MILLISECOND)).await;
            assert!(guard.unwrap().is_some());
            assert_eq!(start.elapsed(), distance * MILLISECOND, "{call:?}, {ttl}");
        }
    }
}
