//! The guide's `save`, whose caller must not repeat a write because its release failed.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::{DEADLINE, Proxy, Server, eventually};
use tokio::sync::RwLock;

type Error = Box<dyn std::error::Error + Send + Sync>;

include!("../guide/save.rs");

static WRITES: AtomicUsize = AtomicUsize::new(0);
/// The database does not reply while this is locked for writing.
static REPLIES: RwLock<()> = RwLock::const_new(());

async fn write_to_database() {
    WRITES.fetch_add(1, Ordering::Relaxed);
    drop(REPLIES.read().await);
}

#[test]
fn the_tested_example_is_the_one_in_the_guide() {
    assert!(
        include_str!("../../docs/pitfalls.md").contains(include_str!("../guide/save.rs")),
        "copy `save` from docs/pitfalls.md to tests/guide/save.rs"
    );
}

#[tokio::test]
async fn an_outage_at_the_release_does_not_repeat_a_write() {
    const CUSTOMERS: usize = 10;
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let builder = Locker::builder().ttl(2 * DEADLINE).outage_limit(DEADLINE);
    let locker = builder.connect(link.url()).await.unwrap();
    let locks = (0..CUSTOMERS).map(|customer| locker.mutex(format!("customer:{customer}")));
    let writes = || WRITES.load(Ordering::Relaxed);

    let replies = REPLIES.write().await;
    let (outcomes, ()) = tokio::join!(join_all(locks.clone().map(save)), async {
        eventually("every customer is saved", || writes() == CUSTOMERS).await;
        link.refuse();
        drop(replies);
    });
    link.pass();

    for (lock, outcome) in locks.zip(outcomes) {
        if outcome.is_err() {
            save(lock).await.unwrap();
        }
    }
    assert_eq!(writes(), CUSTOMERS);
}
