//! Calls each public function that is generic or `async`, except for the setters that need TLS.
//! `count.sh` compiles this program, and nothing runs it.

use std::time::Duration;

use redlease::{Credentials, Error, InMemory, Locker, blocking, redis};

const URL: &str = "redis://127.0.0.1";
const SECOND: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<(), Error> {
    let locker = connect().await?;
    hold(&locker).await?;
    lead(&locker).await?;
    inspect(&locker).await?;
    block()?;
    locker.close(SECOND).await
}

async fn connect() -> Result<Locker, Error> {
    Locker::quorum([URL]).await?;
    Locker::sentinel([URL], URL).await?;
    Locker::cluster([URL]).await?;
    let store = InMemory::new();
    println!("{} {}", store.remove("key"), store.steal("key"));
    Locker::builder()
        .owner("owner")
        .prefix("prefix:")
        .credentials(async || std::env::var("PASSWORD").map(Credentials::new))
        .address_map(|host, port| (host.to_owned(), port))
        .connect_client(redis::Client::open(URL).unwrap())
        .await?;
    Locker::connect(URL).await
}

async fn hold(locker: &Locker) -> Result<(), Error> {
    let guard = locker.writer("key").owner("owner").lock().await?;
    guard.renew().await?;
    guard.extend(SECOND).await?;
    guard.downgrade().await?;
    guard.run_until_lost(async {}).await?;
    guard.commit::<()>(&redis::pipe()).await?;
    let guard = locker.adopt(guard.into_lease().await?).await?;
    guard.unlock_after(SECOND).await?;
    if let Some(guard) = locker.reader("key").try_lock().await? {
        guard.unlock().await?;
    }
    locker.permit("key", 2).try_lock_for(SECOND).await?;
    locker.all(["one", "two"]).run(async |_| ()).await
}

async fn lead(locker: &Locker) -> Result<(), Error> {
    let campaign = locker.mutex("key").campaign();
    let term = campaign.elected().await?;
    term.renew().await?;
    term.commit::<()>(&redis::pipe()).await?;
    let _ = term.run_until_ended(async {}).await;
    campaign.resign().await
}

async fn inspect(locker: &Locker) -> Result<(), Error> {
    let lock = locker.mutex("key");
    lock.holder().await?;
    lock.holders().await?;
    lock.watch().changed().await?;
    lock.force_release().await?;
    lock.force_release_owner("owner").await?;
    locker.list("").await.map(drop)
}

fn block() -> Result<(), Error> {
    blocking::Locker::quorum([URL])?;
    blocking::Locker::sentinel([URL], URL)?;
    blocking::Locker::cluster([URL])?;
    let locker = blocking::Locker::connect(URL)?;
    locker.adopt("lease")?.commit::<()>(&redis::pipe())?;
    let campaign = locker.mutex("key").campaign();
    campaign.elected()?.commit::<()>(&redis::pipe())?;
    locker.all(["one", "two"]).run_checked(|_| ())
}
