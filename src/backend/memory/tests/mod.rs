mod queue;

use std::pin::pin;
use std::slice;
use std::task::{Context, Poll, Waker};

use super::*;
use crate::backend::Grant;
use crate::error::{Fault, LostReason};
use crate::types::holder::Holds;
use crate::util::clock::Moment;

const TTL: Duration = Duration::from_secs(10);
const NOW: Duration = Duration::ZERO;

/// Collects the grants that are sent to waiters.
#[derive(Debug, Default)]
struct GrantRecorder(Mutex<Vec<Grant>>);

impl PushListener for GrantRecorder {
    fn changed(&self, _key: &str) {}
    fn pushes_missed(&self, _connection: Option<u64>) {}
    fn granted(&self, grant: Grant) {
        self.0.lock().push(grant);
    }
}

struct Fixture {
    clock: Clock,
    grants: Arc<GrantRecorder>,
    memory: Memory,
    key: Arc<Key>,
    count: Mutex<u32>,
}

/// Polls a request once. The in-memory store always replies on the first poll.
fn now<T>(reply: impl Future<Output = T>) -> T {
    let mut context = Context::from_waker(Waker::noop());
    match pin!(reply).poll(&mut context) {
        Poll::Ready(reply) => reply,
        Poll::Pending => panic!("the in-memory store should reply on the first poll"),
    }
}

fn permits(count: u64, limit: u64) -> Kind {
    Kind::Permits { count, limit }
}

impl Fixture {
    fn new() -> Self {
        let (clock, grants) = (Clock::manual(), Arc::new(GrantRecorder::default()));
        let memory = Memory::new(clock.clone());
        memory.add_locker(Arc::downgrade(&grants) as _);
        Self {
            memory,
            clock,
            grants,
            key: Arc::new(Key::new("", "k".to_owned())),
            count: Mutex::default(),
        }
    }

    fn claim(&self, kind: Kind) -> Arc<Claim> {
        self.claim_for(kind, TTL)
    }

    fn claim_for(&self, kind: Kind, ttl: Duration) -> Arc<Claim> {
        let mut count = self.count.lock();
        *count += 1;
        let value = format!("{}{count}", kind.value_prefix());
        let key = Arc::clone(&self.key);
        Arc::new(Claim::new(key, value.into(), kind, ttl))
    }

    fn attempt(&self, claim: &Arc<Claim>) -> Result<Attempt, Fault> {
        now(self.memory.acquire(claim, Fences::floor(1), NOW))
    }

    fn is_granted(&self, claim: &Arc<Claim>) -> bool {
        matches!(self.attempt(claim), Ok(Attempt::Granted { .. }))
    }

    /// Acquires the lock, and returns the claim and its fencing token.
    fn held(&self, kind: Kind) -> (Arc<Claim>, u64) {
        let claim = self.claim(kind);
        match self.attempt(&claim) {
            Ok(Attempt::Granted { fences, .. }) => (claim, fences.first),
            other => panic!("{other:?}"),
        }
    }

    fn holder(&self, kind: Kind) -> Arc<Claim> {
        self.held(kind).0
    }

    fn heartbeat(&self, claim: &Arc<Claim>) -> HeartbeatReply {
        now(self.memory.enqueue(claim, None, Fences::floor(1), NOW)).unwrap()
    }

    fn waiter(&self, kind: Kind) -> Arc<Claim> {
        let claim = self.claim(kind);
        assert!(matches!(self.heartbeat(&claim), HeartbeatReply::Waiting(_)));
        claim
    }

    fn release(&self, claim: &Arc<Claim>) -> Freed {
        now(self.memory.release(slice::from_ref(claim), NOW).only()).unwrap()
    }

    fn leave(&self, claim: &Arc<Claim>) -> Freed {
        now(self.memory.leave(slice::from_ref(claim), NOW).only()).unwrap()
    }

    fn renew(&self, claim: &Arc<Claim>) -> LeaseStatus {
        now(self
            .memory
            .renew_or_check(slice::from_ref(claim), LeaseRequest::RenewUntracked, NOW)
            .only())
        .unwrap()
    }

    fn keep(&self, claim: &Arc<Claim>) -> KeepReply {
        now(self
            .memory
            .keep(claim, Fences::floor(1), IfWaiters::PassOn, NOW))
        .unwrap()
    }

    fn holders(&self, kind: Kind) -> Holders {
        now(self.memory.holders(&self.key, kind, 1000, NOW)).unwrap()
    }

    /// Returns the values of the holders, sorted.
    fn values(&self, kind: Kind) -> Vec<String> {
        let holders = self.holders(kind).holders.into_iter();
        let mut values: Vec<_> = holders
            .map(|holder| String::from_utf8(holder.value).unwrap())
            .collect();
        values.sort();
        values
    }

    fn is_held_by(&self, claims: &[&Arc<Claim>]) -> bool {
        let mut values: Vec<_> = claims.iter().map(|c| c.value.to_string()).collect();
        values.sort();
        self.values(claims[0].kind) == values
    }

    /// Returns the values that were granted the lock since the last call, in order.
    fn grants(&self) -> Vec<String> {
        let grants = std::mem::take(&mut *self.grants.0.lock());
        grants.into_iter().map(|grant| grant.value).collect()
    }

    fn assert_granted(&self, claims: &[&Arc<Claim>]) {
        let values: Vec<_> = claims.iter().map(|c| c.value.to_string()).collect();
        assert_eq!(self.grants(), values);
    }

    fn assert_nothing_left(&self) {
        assert_eq!(
            self.memory.state.lock().store.len(),
            0,
            "P10: no key may be left in the store"
        );
    }
}

#[test]
fn readers_share_the_lock_and_a_writer_is_exclusive() {
    let f = Fixture::new();
    let readers = [f.holder(Kind::Reader), f.holder(Kind::Reader)];
    assert!(
        !f.is_granted(&f.claim(Kind::Writer)),
        "P1: a writer must not get the lock while readers hold it"
    );
    readers.iter().for_each(|reader| {
        assert_eq!(f.release(reader), Freed::Freed);
    });
    let writer = f.holder(Kind::Writer);
    assert!(
        !f.is_granted(&f.claim(Kind::Reader)),
        "P1: a reader must not get the lock while a writer holds it"
    );
    assert!(
        !f.is_granted(&f.claim(Kind::Writer)),
        "P1: a second writer must not get the lock"
    );
    f.release(&writer);
    f.assert_nothing_left();
}

#[test]
fn a_waiting_writer_goes_before_later_readers() {
    let f = Fixture::new();
    let readers = [f.holder(Kind::Reader), f.holder(Kind::Reader)];
    let writer = f.waiter(Kind::Writer);
    let late = f.waiter(Kind::Reader);
    assert!(
        !f.is_granted(&f.claim(Kind::Reader)),
        "a new reader must not overtake the waiting writer"
    );
    f.release(&readers[0]);
    f.assert_granted(&[]);
    f.release(&readers[1]);
    f.assert_granted(&[&writer]);
    assert!(f.is_held_by(&[&writer]));
    f.release(&writer);
    f.assert_granted(&[&late]);
    assert!(f.is_held_by(&[&late]));
}

#[test]
fn a_reader_gets_the_last_writers_fencing_token() {
    let f = Fixture::new();
    let (reader, first) = f.held(Kind::Reader);
    f.release(&reader);
    let writer = f.claim(Kind::Writer);
    // The writer reserves tokens for other holders in its process, and uses two of them.
    let many = Fences {
        first: 0,
        count: 100,
    };
    let Ok(Attempt::Granted { fences, .. }) = now(f.memory.acquire(&writer, many, NOW)) else {
        panic!("the writer should be granted the free lock");
    };
    assert!(
        fences.first > first,
        "P8: a writer's token must exceed an earlier reader's"
    );
    writer.reserved.set(fences);
    writer.reserved.set_last_used(fences.first + 1);
    f.release(&writer);
    let readers = [f.held(Kind::Reader), f.held(Kind::Reader)];
    assert!(readers.iter().all(|(_, fence)| *fence == fences.first + 1));
    readers.iter().for_each(|(reader, _)| {
        f.release(reader);
    });
    let (_, next) = f.held(Kind::Writer);
    assert!(
        next > fences.first + 1,
        "P8: the next writer must get a larger token"
    );
}

#[test]
fn p8_unused_tokens_are_given_back_only_once() {
    let f = Fixture::new();
    let writer = f.claim(Kind::Writer);
    let three = Fences { first: 0, count: 3 };
    let Ok(Attempt::Granted { fences, .. }) = now(f.memory.acquire(&writer, three, NOW)) else {
        panic!("the writer should be granted the free lock");
    };
    writer.reserved.set(fences);
    now(f.memory.downgrade(&writer, NOW)).unwrap();
    // Another key reserves the tokens that were given back.
    let other = Fixture {
        key: Arc::new(Key::new("", "other".to_owned())),
        ..f
    };
    let mut last = fences.first;
    for _ in 1..fences.count {
        let (holder, fence) = other.held(Kind::Mutex);
        assert_eq!(fence, last + 1);
        last = fence;
        other.release(&holder);
    }
    assert_eq!(last, fences.last());
    assert_eq!(other.release(&writer), Freed::Freed);
    assert_eq!(other.held(Kind::Mutex).1, last + 1);
}

#[test]
fn p8_giving_back_tokens_does_not_reuse_a_readers_token_on_another_key() {
    let many = Fences { first: 0, count: 9 };
    for reads_before in [true, false] {
        let f = Fixture::new();
        let writer = f.claim(Kind::Writer);
        let Ok(Attempt::Granted { fences, .. }) = now(f.memory.acquire(&writer, many, NOW)) else {
            panic!("the writer should be granted the free lock");
        };
        writer.reserved.set(fences);
        let other = Fixture {
            key: Arc::new(Key::new("", "other".to_owned())),
            ..f
        };
        // From now on the store has state for this key.
        let mut readers = Vec::from([other.held(Kind::Reader)]);
        if !reads_before {
            let (first, _) = readers.remove(0);
            let waiter = other.claim(Kind::Reader);
            assert!(other.is_granted(&waiter));
            other.release(&first);
            readers.push((waiter, 0));
        }
        other.release(&writer);
        readers.push(other.held(Kind::Reader));
        for (reader, _) in &readers {
            other.release(reader);
        }
        let last = readers.iter().map(|(_, fence)| *fence).max().unwrap();
        let (_, next) = other.held(Kind::Writer);
        assert!(
            next > last,
            "P8: the writer's token {next} must exceed the readers' token {last}"
        );
    }
}

#[test]
fn a_downgrade_admits_readers_but_not_writers() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    let (reader, other) = (f.waiter(Kind::Reader), f.waiter(Kind::Writer));
    f.clock.advance(Duration::from_secs(1));
    for _ in 0..2 {
        let renewal = now(f.memory.downgrade(&writer, NOW)).unwrap();
        let LeaseStatus::Ours { deadline } = renewal else {
            panic!("{renewal:?}");
        };
        assert_eq!(deadline, Some(writer.deadline(f.clock.now())));
    }
    f.assert_granted(&[&reader]);
    let holders = f.holders(Kind::Reader).holders;
    assert_eq!(holders.len(), 2);
    assert!(holders.iter().all(|holder| holder.holds == Holds::Reader));
    f.release(&reader);
    f.assert_granted(&[]);
    f.release(&writer);
    f.assert_granted(&[&other]);
}

#[test]
fn an_expired_writer_cannot_downgrade() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    f.clock.advance(TTL);
    let renewal = now(f.memory.downgrade(&writer, NOW)).unwrap();
    assert!(matches!(renewal, LeaseStatus::Lost(LostReason::Removed)));
    f.assert_nothing_left();
}

#[test]
fn a_writer_keeps_the_lock_unless_there_are_waiters() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    f.clock.advance(TTL / 2);
    assert!(matches!(f.keep(&writer), KeepReply::Ours { .. }));
    f.clock.advance(TTL / 2);
    let readers = [f.waiter(Kind::Reader), f.waiter(Kind::Reader)];
    assert!(matches!(f.keep(&writer), KeepReply::PassedOn));
    f.assert_granted(&[&readers[0], &readers[1]]);
    assert!(matches!(f.keep(&writer), KeepReply::NotOurs));
}

#[test]
fn incompatible_lock_kinds_cannot_share_a_key() {
    let kinds = [Kind::Mutex, Kind::Reader, permits(1, 8)];
    for (there, what) in kinds
        .into_iter()
        .zip(["a mutex", "a read-write", "a semaphore"])
    {
        let f = Fixture::new();
        let holder = f.holder(there);
        for kind in kinds.into_iter().chain([Kind::Writer]) {
            let claim = f.claim(kind);
            if kind.is_compatible_with(there) {
                continue;
            }
            let refused = [
                f.attempt(&claim).map(|_| ()),
                now(f.memory.enqueue(&claim, None, Fences::floor(1), NOW)).map(|_| ()),
                now(f.memory.holders(&f.key, kind, 1000, NOW)).map(|_| ()),
            ];
            for refused in refused {
                let fault = refused.unwrap_err();
                assert!(fault.permanent);
                assert!(fault.cause.to_string().contains(what), "{}", fault.cause);
            }
            let check = now(f
                .memory
                .renew_or_check(slice::from_ref(&claim), LeaseRequest::Check, NOW)
                .only())
            .unwrap();
            for check in [f.renew(&claim), check] {
                assert!(matches!(check, LeaseStatus::Lost(LostReason::Stolen)));
            }
            assert_eq!(f.release(&claim), Freed::NotOurs);
            assert_eq!(f.leave(&claim), Freed::NotOurs);
        }
        assert!(f.is_held_by(&[&holder]));
        f.release(&holder);
        f.assert_nothing_left();
    }
}

#[test]
fn a_waiter_is_refused_once_the_key_holds_another_kind_of_lock() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    let reader = f.waiter(Kind::Reader);
    f.clock
        .advance(reader.waiter_ttl() - Duration::from_millis(1));
    // The reader is granted the lock, the grant expires, and the key becomes a semaphore.
    now(f.memory.force_release(&f.key, Kind::Writer, None, NOW)).unwrap();
    f.assert_granted(&[&reader]);
    assert_eq!(f.release(&writer), Freed::NotOurs);
    f.clock.advance(Duration::from_millis(1));
    let _permit = f.holder(permits(1, 1));
    let refused = now(f.memory.enqueue(&reader, None, Fences::floor(1), NOW));
    assert!(refused.unwrap_err().permanent);
}

#[test]
fn force_release_grants_the_lock_to_all_waiters_that_fit() {
    let f = Fixture::new();
    let holder = f.holder(Kind::Writer);
    let readers = [f.waiter(Kind::Reader), f.waiter(Kind::Reader)];
    assert!(now(f.memory.force_release(&f.key, Kind::Writer, None, NOW)).unwrap());
    f.assert_granted(&[&readers[0], &readers[1]]);
    assert!(matches!(
        f.renew(&holder),
        LeaseStatus::Lost(LostReason::Removed)
    ));
    assert!(now(f.memory.force_release(&f.key, Kind::Writer, None, NOW)).unwrap());
    assert!(!now(f.memory.force_release(&f.key, Kind::Writer, None, NOW)).unwrap());
    f.assert_nothing_left();
}

#[test]
fn a_repeated_acquire_counts_as_one_holder() {
    let f = Fixture::new();
    let claim = f.holder(permits(2, 3));
    assert!(f.is_granted(&claim));
    assert_eq!(f.holders(permits(1, 3)).holders.len(), 1);
    assert!(f.is_granted(&f.claim(permits(1, 3))));
}

#[test]
fn a_released_lock_stays_taken_until_its_minimum_hold_ends() {
    let f = Fixture::new();
    let start = f.clock.now();
    let holder = f.holder(Kind::Mutex);
    holder.set_min_hold(start + 2 * TTL);
    let waiter = f.waiter(Kind::Mutex);
    for way in [Fixture::release, Fixture::leave] {
        assert_eq!(way(&f, &holder), Freed::Freed);
        f.assert_granted(&[]);
    }
    assert_eq!(remaining_ttl(&f), 2 * TTL);
    f.clock.advance(2 * TTL - Duration::from_nanos(1));
    assert!(
        matches!(f.heartbeat(&waiter), HeartbeatReply::Waiting(s) if s.ttl == Some(Duration::from_nanos(1)))
    );
    f.clock.advance(Duration::from_nanos(1));
    assert!(matches!(
        f.heartbeat(&waiter),
        HeartbeatReply::Granted { .. }
    ));
}

#[test]
fn a_release_after_the_minimum_hold_frees_the_lock_immediately() {
    let f = Fixture::new();
    let start: Moment = f.clock.now();
    let holder = f.holder(permits(2, 2));
    holder.set_min_hold(start + TTL / 2);
    f.clock.advance(TTL / 2);
    assert_eq!(f.release(&holder), Freed::Freed);
    f.assert_nothing_left();
}

fn remaining_ttl(f: &Fixture) -> Duration {
    f.holders(Kind::Mutex).holders[0].ttl.unwrap()
}
