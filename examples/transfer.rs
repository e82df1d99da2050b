//! Two accounts as one lock: transfers in both directions never wait for each other in a circle,
//! and no money is lost.
//!
//! ```sh
//! cargo run --example transfer
//! ```
//!
//! Each account has its own lock, so transfers between other accounts are not delayed. It uses the same
//! Redis as `quickstart.rs`.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use redlease::Locker;
use support::Redis;

const ACCOUNTS: [&str; 3] = ["account:ada", "account:bob", "account:cid"];
const BALANCE: i64 = 1_000;
const TRANSFERS: i64 = 50;

/// A bank without transactions: a balance is read and written by two requests.
#[derive(Default)]
struct Bank(Mutex<BTreeMap<String, i64>>);

impl Bank {
    async fn read(&self, account: &str) -> i64 {
        tokio::task::yield_now().await;
        let accounts = self.0.lock().expect("nobody panics");
        accounts.get(account).copied().unwrap_or(BALANCE)
    }

    async fn write(&self, account: &str, balance: i64) {
        tokio::task::yield_now().await;
        let mut accounts = self.0.lock().expect("nobody panics");
        accounts.insert(account.to_owned(), balance);
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redis = Redis::find();
    let bank = Arc::new(Bank::default());
    let started = Instant::now();
    let mut tellers = Vec::new();
    // Each locker knows nothing of the others, as in a process of its own. In memory there is one.
    let mut locker = Locker::in_memory();
    let circle = [(0, 1), (1, 0), (1, 2), (2, 1), (2, 0), (0, 2)];
    for (from, to) in circle.map(|(from, to)| (ACCOUNTS[from], ACCOUNTS[to])) {
        if let Some(url) = redis.url() {
            let builder = Locker::builder().prefix(redis.prefix());
            locker = builder.connect(url).await?;
        }
        let (locker, bank) = (locker.clone(), Arc::clone(&bank));
        tellers.push(tokio::spawn(async move {
            for _ in 0..TRANSFERS {
                // The keys are acquired in sorted order, so a transfer the other way cannot deadlock.
                let keys = [from, to].map(|account| format!("lock:{account}"));
                let guard = locker.all(keys).lock().await?;
                let (paid, received) = (bank.read(from).await, bank.read(to).await);
                guard.ensure_held()?;
                bank.write(from, paid - 1).await;
                bank.write(to, received + 1).await;
                guard.unlock().await?;
            }
            println!("  {TRANSFERS} transfers from {from} to {to}");
            Ok::<_, redlease::Error>(())
        }));
    }
    for teller in tellers {
        teller.await??;
    }
    let mut sum = 0;
    for account in ACCOUNTS {
        let balance = bank.read(account).await;
        println!("  {account}: {balance}");
        sum += balance;
    }
    println!(
        "  the sum is {sum}, after {} ms",
        started.elapsed().as_millis()
    );
    if sum != BALANCE * ACCOUNTS.len() as i64 {
        return Err("money was lost".into());
    }
    println!("\nDone.");
    Ok(())
}
