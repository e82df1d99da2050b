//! Runs the guide's failover for a master without sentinels.

use std::assert_matches;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, Locker};
use testkit::{DEADLINE, Proxy, Replicated, Server, cli_program, eventually};

use crate::common::waiters::each_kind;
use crate::common::watching::DAY;

/// Runs the command that swaps the roles of the two servers.
fn run_documented_swap(old: &Server, new: &Server) {
    let page = include_str!("../../../docs/one_address.md");
    let (_, section) = page
        .split_once("### Failing over without Sentinel")
        .unwrap();
    let (_, rest) = section.split_once("```sh\n").unwrap();
    let (script, _) = rest.split_once("```").unwrap();
    let script = script
        .replace("redis-cli", cli_program())
        .replace("-h OLD", &format!("-p {}", old.port))
        .replace("IP PORT", &format!("127.0.0.1 {}", new.port));
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn p1_the_documented_swap_keeps_every_lease_and_the_old_master_grants_nothing() {
    let set = Replicated::start(2);
    let [old, new, other] = &set.servers[..] else {
        unreachable!()
    };
    // `FAILOVER` came with the write pause, in Redis 6.2.
    if !old.can_pause_writes() {
        return;
    }
    let address = Proxy::in_front_of(old.port);
    let builder = Locker::builder().ttl(DAY).outage_limit(DEADLINE);
    let holder = builder.clone().connect(address.url()).await.unwrap();
    let locks = each_kind(&holder);
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    let _mutex = holder.mutex("swapped").lock().await.unwrap();
    // The address never moves for this locker.
    let stranded = Locker::connect(old.url()).await.unwrap();

    run_documented_swap(old, new);
    eventually("the servers have swapped their roles", || {
        new.is_master() && old.is_replicating()
    })
    .await;
    let free = stranded
        .mutex("free")
        .outage_limit(Duration::from_millis(300));
    assert_matches!(free.try_lock().await, Err(Error::Unavailable { .. }));

    address.redirect_to(new.port);
    other.replicate(new);
    for guard in &guards {
        guard.renew().await.unwrap();
    }
    let rival = builder.connect(address.url()).await.unwrap();
    assert!(rival.mutex("swapped").try_lock().await.unwrap().is_none());
    assert!(rival.mutex("free").try_lock().await.unwrap().is_some());
}
