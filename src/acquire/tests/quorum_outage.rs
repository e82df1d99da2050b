//! Calls that are already waiting when every server of a quorum fails.

use futures_util::future::{join, join_all};

use super::*;

/// Long enough for a queue that keeps failing to get its longest pause.
const LONG_OUTAGE: Duration = Duration::from_secs(40);
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(3);
/// The holder's keys expire during each outage.
const HOLDER_TTL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum Waiter {
    Lock,
    WithLimit,
    All,
    Campaign,
}

impl Waiter {
    const EACH: [Self; 4] = [Self::Lock, Self::WithLimit, Self::All, Self::Campaign];

    /// Waits in a process of its own for a lock whose holder has crashed. Returns whether it got it.
    async fn wait(self, servers: &[Arc<Faulty>]) -> Result<bool, Error> {
        let keys = [1, 2].map(|number| Arc::new(Key::new("", format!("{self:?}:{number}"))));
        let holder = Claim::new(Arc::clone(&keys[0]), "a".into(), Kind::Mutex, HOLDER_TTL);
        let holder = Arc::new(holder);
        for server in servers {
            let taking = server.memory.acquire(&holder, Fences::floor(1), TIMEOUT);
            taking.await.unwrap();
        }
        let core = quorum_process(servers).await;
        let options = Options {
            outage_limit: 2 * LONG_OUTAGE,
            ..Options::default()
        };
        let options = options.check(None, Kind::Mutex).unwrap();
        let wait = match self {
            Self::Lock | Self::All => Wait::Unbounded,
            Self::WithLimit => Wait::Until(Instant::now() + 2 * LONG_OUTAGE),
            Self::Campaign => Wait::Campaign,
        };
        Ok(match self {
            Self::All => acquire_all(&core, &keys, &options, wait).await?.is_some(),
            _ => acquire(&core, &keys[0], &options, wait).await?.is_some(),
        })
    }
}

/// Returns the size of a quorum and the indices of a largest minority, for every such minority.
fn minorities() -> impl Iterator<Item = (usize, Vec<usize>)> {
    let of_three = (0..3).map(|only| (3, vec![only]));
    let of_five = (0..5).flat_map(|last| (0..last).map(move |first| (5, vec![first, last])));
    of_three.chain(of_five)
}

/// A minority gets the `lasting` fault, and the others get the `passing` one for the `outage`.
async fn assert_waiters_recover(lasting: InjectedFault, passing: InjectedFault, outage: Duration) {
    for (count, minority) in minorities() {
        let servers = quorum_servers(count);
        let set_faults = |of_majority| {
            for (index, server) in servers.iter().enumerate() {
                server.always(minority.contains(&index).then_some(lasting).or(of_majority));
            }
        };
        let incident = async {
            sleep(HOLDER_TTL / 2).await;
            set_faults(Some(passing));
            sleep(outage).await;
            set_faults(None);
        };
        let limit = HOLDER_TTL / 2 + outage + MAX_RECOVERY_TIME;
        let waits = Waiter::EACH.map(async |waiter| {
            let outcome = timeout(limit, waiter.wait(&servers)).await;
            assert!(
                matches!(outcome, Ok(Ok(true))),
                "{waiter:?} must get the lock without {minority:?} of {count}, got {outcome:?}"
            );
        });
        join(incident, join_all(waits)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn p11_waiters_acquire_once_any_majority_has_restarted() {
    assert_waiters_recover(InjectedFault::Fail, InjectedFault::Fail, LONG_OUTAGE).await;
}

#[tokio::test(start_paused = true)]
async fn p11_waiters_acquire_once_any_majority_replies_again() {
    assert_waiters_recover(InjectedFault::Hang, InjectedFault::Hang, LONG_OUTAGE).await;
}

#[tokio::test(start_paused = true)]
async fn p13_a_minority_that_refuses_does_not_end_a_wait_while_the_others_are_frozen() {
    let outage = Duration::from_secs(3);
    assert_waiters_recover(InjectedFault::Refuse, InjectedFault::Freeze, outage).await;
}
