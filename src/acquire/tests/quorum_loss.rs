//! A lock that is held when a quorum loses its majority.

use super::*;

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn p4_a_lease_that_only_a_minority_renews_is_lost_at_its_deadline() {
    for count in [3, 5] {
        for fault in [InjectedFault::Fail, InjectedFault::Hang] {
            let servers = quorum_servers(count);
            let core = quorum_process(&servers).await;
            let key = Arc::new(Key::new("", "k".to_owned()));
            let options = Options::default().check(None, Kind::Mutex).unwrap();
            let lock = acquire(&core, &key, &options, Wait::TryOnce).await;
            let lock = lock.unwrap().expect("the lock should be free");
            for server in &servers[count / 2..] {
                server.always(Some(fault));
            }

            let lease = lock.lease();
            let (began, life) = (Instant::now(), lease.remaining());
            assert!(life < options.ttl, "P3: the lease must end before its keys");
            let lost = timeout(life + 2 * TICK, lease.token().cancelled_owned()).await;
            lost.expect("the token should be cancelled at the deadline");
            assert!(
                began.elapsed() >= life,
                "P13: {fault:?} must not end the lease early"
            );
            assert_eq!(lease.lost_reason(), Some(LostReason::Expired));
        }
    }
}
