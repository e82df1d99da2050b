use std::io;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering};

use tracing::Level;
use tracing::subscriber::set_default;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_write_back_is_logged_only_if_the_servers_granted_different_tokens() {
    let f = Fixture::new(3);
    let reports = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&reports);
    let writer = move || {
        count.fetch_add(1, Ordering::SeqCst);
        io::sink()
    };
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(Level::DEBUG)
        .with_writer(writer);
    let _listening = set_default(subscriber.finish());

    let claim = f.granted("a").await;
    let claims = slice::from_ref(&claim);
    let raised = f.quorum.raise_all(claims, 1_000, TIMEOUT).only().await;
    assert!(raised.unwrap());
    assert_eq!(reports.load(Ordering::SeqCst), 0);

    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    // Advance the counters so that each member has a different next token.
    for (store, count) in f.stores.iter().zip([1, 2]) {
        let (other, fences) = (f.claim("other"), Fences { first: 0, count });
        store.memory.acquire(&other, fences, TIMEOUT).await.unwrap();
        store
            .memory
            .release(slice::from_ref(&other), TIMEOUT)
            .only()
            .await
            .unwrap();
    }
    f.granted("b").await;
    assert_eq!(reports.load(Ordering::SeqCst), 1);
}
