//! A module that uses locks, with unit tests that run without Redis.
//!
//! Run `cargo run --example unit_tests` to see what the module does, and
//! `cargo test --example unit_tests` to run its tests.
//!
//! This file is a complete program. To try it in a new project next to the checkout, run
//! `cargo add --path ../redlease` and `cargo add tokio --features full,test-util`, and then copy it
//! to `src/main.rs`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use redlease::{Error, InMemory, Locker};

/// Stands in for a database table. It maps the number of each settled invoice to the fencing token
/// of the holder that settled it.
#[derive(Default)]
struct Ledger(Mutex<BTreeMap<u32, u64>>);

impl Ledger {
    fn is_settled(&self, invoice: u32) -> bool {
        self.0.lock().unwrap().contains_key(&invoice)
    }

    fn note_settled(&self, invoice: u32, fencing_token: u64) {
        self.0.lock().unwrap().insert(invoice, fencing_token);
    }
}

/// Pays an invoice unless it is already settled. Returns `true` if this call paid it.
///
/// The locker is a parameter so that tests can pass an in-memory one. The payment is a parameter so
/// that tests can inject a fault while it is in progress.
async fn settle(
    locker: &Locker,
    ledger: &Ledger,
    invoice: u32,
    pay: impl AsyncFnOnce(),
) -> Result<bool, Error> {
    let guard = locker
        .mutex(format!("lock:invoice:{invoice}"))
        .lock()
        .await?;
    if ledger.is_settled(invoice) {
        return Ok(false);
    }
    guard.run_until_lost(pay()).await?;
    guard.ensure_held()?;
    ledger.note_settled(invoice, guard.fencing_token());
    Ok(true)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let ledger = Ledger::default();

    let (one, other) = tokio::join!(
        settle(&here, &ledger, 1, async || println!("invoice 1 is paid")),
        settle(&there, &ledger, 1, async || println!("invoice 1 is paid")),
    );
    println!("two processes try to settle it: {}, {}", one?, other?);

    let lost = settle(&here, &ledger, 2, async || {
        store.remove("lock:invoice:2");
        std::future::pending().await
    });
    println!(
        "the key is deleted during the payment: {}",
        lost.await.unwrap_err()
    );

    store.fail_next(3);
    let settled = settle(&here, &ledger, 2, async || println!("invoice 2 is paid"));
    println!("three requests fail: {}", settled.await?);
    Ok(())
}

/// These tests pause the clock, so it skips ahead whenever all tasks are waiting for a timer.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redlease::LostReason;
    use tokio::time::{Instant, advance, sleep};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn an_invoice_is_paid_once() {
        let (locker, ledger) = (Locker::in_memory(), Ledger::default());
        assert!(settle(&locker, &ledger, 1, async || {}).await.unwrap());
        let again = settle(&locker, &ledger, 1, async || {
            panic!("the invoice must not be paid twice")
        });
        assert!(!again.await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn another_process_waits_for_the_payment() {
        let store = InMemory::new();
        let (here, there) = (store.locker(), store.locker());
        let ledger = Ledger::default();
        let (first, second) = tokio::join!(
            settle(&here, &ledger, 1, async || sleep(MINUTE).await),
            settle(&there, &ledger, 1, async || panic!(
                "the invoice must not be paid twice"
            )),
        );
        assert!(first.unwrap());
        assert!(!second.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn a_payment_stops_when_the_lock_is_lost() {
        let (store, ledger) = (InMemory::new(), Ledger::default());
        let lost = settle(&store.locker(), &ledger, 1, async || {
            assert!(store.remove("lock:invoice:1"));
            sleep(MINUTE).await;
            panic!("losing the lock must cancel the payment");
        })
        .await;
        match lost {
            Err(Error::Lost(lost)) => assert_eq!(lost.reason(), LostReason::Removed),
            other => panic!("{other:?}"),
        }
        assert!(!ledger.is_settled(1));
    }

    /// A process can be stopped by a debugger, by heavy swapping, or by a laptop going to sleep.
    #[tokio::test(start_paused = true)]
    async fn a_process_that_was_stopped_enters_nothing() {
        let (locker, ledger) = (Locker::in_memory(), Ledger::default());
        let late = settle(&locker, &ledger, 1, async || advance(MINUTE).await).await;
        assert!(matches!(late, Err(Error::Lost(_))), "{late:?}");
        assert!(!ledger.is_settled(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_outage_only_delays_a_payment() {
        let (store, ledger) = (InMemory::new(), Ledger::default());
        let locker = store.locker();
        store.set_available(false);
        let outage = async {
            sleep(Duration::from_secs(5)).await;
            store.set_available(true);
        };
        let (settled, ()) = tokio::join!(settle(&locker, &ledger, 1, async || {}), outage);
        assert!(settled.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_outage_is_an_error_and_nothing_is_paid() {
        let (store, ledger) = (InMemory::new(), Ledger::default());
        store.set_available(false);
        let began = Instant::now();
        let failed = settle(&store.locker(), &ledger, 1, async || {
            panic!("the invoice must not be paid without the lock")
        })
        .await;
        assert!(
            matches!(failed, Err(Error::Unavailable { .. })),
            "{failed:?}"
        );
        assert!(began.elapsed() < MINUTE);
    }
}
