//! Locks two accounts together, so that transfers in opposite directions cannot deadlock and no
//! money is lost.
//!
//! ```sh
//! cargo run --example transfer
//! ```
//!
//! Each account has its own lock, so a transfer does not delay transfers between other accounts.
//! The example finds a Redis server in the same way as `quickstart.rs`.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use redlease::Locker;
use support::Redis;

const ACCOUNTS: [&str; 3] = ["account:ada", "account:bob", "account:cid"];
const BALANCE: i64 = 1_000;
const TRANSFERS: i64 = 50;

/// A bank without transactions, where reading balances and writing them are separate requests.
#[derive(Default)]
struct Bank(Mutex<BTreeMap<String, i64>>);

impl Bank {
    async fn read(&self, account: &str) -> i64 {
        tokio::task::yield_now().await;
        let accounts = self.0.lock().expect("the mutex should not be poisoned");
        accounts.get(account).copied().unwrap_or(BALANCE)
    }

    async fn write(&self, balances: [(&str, i64); 2]) {
        tokio::task::yield_now().await;
        let mut accounts = self.0.lock().expect("the mutex should not be poisoned");
        accounts.extend(balances.map(|(account, balance)| (account.to_owned(), balance)));
    }

    /// Only correct while both accounts are locked.
    async fn transfer(&self, from: &str, to: &str) {
        let (paid, received) = (self.read(from).await, self.read(to).await);
        self.write([(from, paid - 1), (to, received + 1)]).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redis = Redis::find();
    let bank = Arc::new(Bank::default());
    let started = Instant::now();
    let mut tellers = Vec::new();
    // With Redis, each teller gets its own locker, as if it were a separate process. In memory,
    // they all share this one.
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
                // With `all`, this cannot deadlock with a transfer the other way.
                let keys = [from, to].map(|account| format!("lock:{account}"));
                let guard = locker.all(keys).lock().await?;
                guard.run_until_lost(bank.transfer(from, to)).await?;
                if let Err(error) = guard.unlock().await {
                    eprintln!("the money was transferred, but unlocking failed: {error}");
                }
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
