use std::io;
use std::sync::mpsc::channel;
use std::task::{Context, Wake, Waker};
use std::thread;

use super::*;
use crate::util::test_subscriber::set_default;

/// A waker that panics.
struct Panics;

impl Wake for Panics {
    fn wake(self: Arc<Self>) {
        panic!("this waker panics on purpose");
    }
}

#[tokio::test(start_paused = true)]
async fn p10_ending_a_claim_cancels_all_requests_even_if_a_waker_panics() {
    let f = Fixture::new(3);
    f.stores
        .iter()
        .for_each(|store| store.always(Some(InjectedFault::RunLate)));
    let claim = f.claim("a");
    let mut acquire = Box::pin(f.acquire(&claim));
    let waker = Waker::from(Arc::new(Panics));
    let begun = acquire.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(begun.is_pending());
    let follow_ups = f.quorum.release_in_doubt(&claim).unwrap();
    assert_eq!(follow_ups.len(), 3);
}

/// The watchdog's thread ends claims, so doing that must never block on a `tracing` subscriber.
#[tokio::test(start_paused = true)]
async fn p4_a_claim_can_end_while_a_subscriber_stalls() {
    let f = Fixture::new(3);
    // Make the first member refuse the mutex, so that the refusal is logged.
    let key = Arc::clone(&f.key);
    let reader = Arc::new(Claim::new(key, "reader".into(), Kind::Reader, TTL));
    let memory = &f.stores[0].memory;
    let taken = memory.acquire(&reader, Fences::floor(1), TIMEOUT).await;
    taken.unwrap();
    let claim = f.claim("a");
    let (reports, ended_in_time) = channel();
    let reported = Arc::clone(&claim);
    let writer = move || {
        let (claim, (sender, has_ended)) = (Arc::clone(&reported), channel());
        thread::spawn(move || sender.send(state_of(&claim).end()));
        let has_ended = has_ended.recv_timeout(Duration::from_secs(5));
        let _ = reports.send(has_ended.is_ok());
        io::sink()
    };
    let subscriber = tracing_subscriber::fmt().with_writer(writer);
    let _listening = set_default(subscriber.finish());
    let _ = f.acquire(&claim).await;
    settle().await;
    assert_eq!(ended_in_time.try_recv(), Ok(true));
}
