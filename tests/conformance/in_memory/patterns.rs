//! Runs the recipes in `docs/patterns.md`. The page also has its own test of an ordinary leader, and
//! `handlers/` runs the recipes for request handlers.

#![expect(
    clippy::future_not_send,
    reason = "a recipe is only `Send` if its caller's closure is"
)]

const PAGE: &str = include_str!("../../../docs/patterns.md");

#[test]
fn the_tested_recipes_are_the_ones_in_the_guide() {
    for recipe in [
        include_str!("../../guide/serve_as_leader.rs"),
        include_str!("../../guide/lead.rs"),
        include_str!("../../guide/lead_and_renew.rs"),
        include_str!("../../guide/take_over.rs"),
        include_str!("../../guide/fill_cache.rs"),
        include_str!("../../guide/revalidate.rs"),
        include_str!("../../guide/run_if_due.rs"),
        include_str!("../../guide/any_gpu.rs"),
        include_str!("../../guide/partition_worker.rs"),
    ] {
        assert!(
            PAGE.contains(recipe),
            "copy the recipe from docs/patterns.md to tests/guide: {recipe}"
        );
    }
}

mod leader {
    use std::sync::Arc;
    use std::time::Duration;

    use redlease::{Campaign, CancellationToken, Error, InMemory, Term};
    use tokio::time::sleep;

    include!("../../guide/serve_as_leader.rs");
    include!("../../guide/lead.rs");

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn steps_that_never_wait_stop_with_the_term() -> Result<(), Error> {
        let campaign = Arc::new(InMemory::new().locker().mutex("lock:leader").campaign());
        let step = async |term: &Term| {
            assert!(!term.has_ended());
            campaign.step_down();
        };
        let service = serve(campaign.clone(), CancellationToken::new(), step);
        tokio::time::timeout(SECOND, service)
            .await
            .unwrap_or(Ok(()))
    }

    #[tokio::test(start_paused = true)]
    async fn the_work_resumes_after_a_long_outage() {
        let store = InMemory::new();
        let campaign = Arc::new(store.locker().mutex("lock:leader").campaign());
        let (stepped, mut steps) = tokio::sync::watch::channel(());
        let step = async move |_: &Term| {
            stepped.send_replace(());
            sleep(SECOND).await;
        };
        tokio::spawn(serve(campaign, CancellationToken::new(), step));
        for is_available in [true, false, true] {
            store.set_available(is_available);
            sleep(60 * SECOND).await;
            steps.mark_unchanged();
            sleep(5 * SECOND).await;
            assert_eq!(steps.has_changed().unwrap(), is_available);
        }
    }
}

mod leader_that_renews_its_own_term {
    use std::sync::Arc;
    use std::time::Duration;

    use redlease::{Campaign, CancellationToken, Error, InMemory, Term};
    use tokio::time::sleep;

    include!("../../guide/serve_as_leader.rs");
    include!("../../guide/lead_and_renew.rs");

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_hangs_is_replaced_and_the_next_stops_gracefully() -> Result<(), Error> {
        let store = InMemory::new();
        let mut watch = store.locker().mutex("lock:leader").watch();
        let mut next_leader = async || loop {
            if let Some(leader) = watch.changed().await?.holders.pop() {
                return Ok::<_, Error>(leader.owner);
            }
        };
        let start = |address, step_time| {
            let locker = store.locker();
            let lock = locker.mutex("lock:leader").owner(address).auto_renew(false);
            let (campaign, stop) = (Arc::new(lock.campaign()), CancellationToken::new());
            let step = async move |_: &Term| sleep(step_time).await;
            let service = tokio::spawn(serve(campaign.clone(), stop.clone(), step));
            (locker, campaign, stop, service)
        };

        let _hangs = start("10.0.0.1:80", 3600 * SECOND);
        assert_eq!(next_leader().await?.as_deref(), Some("10.0.0.1:80"));
        let (locker, campaign, stop, service) = start("10.0.0.2:80", SECOND);
        assert_eq!(next_leader().await?.as_deref(), Some("10.0.0.2:80"));
        sleep(60 * SECOND).await;
        assert!(campaign.is_leader());

        // On SIGTERM, stop the work first. Closing the locker then lets the next candidate take over immediately.
        stop.cancel();
        service.await.expect("the service should not panic")?;
        locker.close(SECOND).await?;
        assert!(!campaign.is_leader());
        assert_eq!(next_leader().await?.as_deref(), Some("10.0.0.1:80"));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn steps_that_never_wait_stop_with_the_term() -> Result<(), Error> {
        let campaign = Arc::new(
            InMemory::new()
                .locker()
                .mutex("lock:leader")
                .auto_renew(false)
                .campaign(),
        );
        let step = async |term: &Term| {
            assert!(!term.has_ended());
            campaign.step_down();
        };
        let service = serve(campaign.clone(), CancellationToken::new(), step);
        tokio::time::timeout(SECOND, service)
            .await
            .unwrap_or(Ok(()))
    }

    #[tokio::test(start_paused = true)]
    async fn the_work_resumes_after_a_long_outage() {
        let store = InMemory::new();
        let campaign = Arc::new(
            store
                .locker()
                .mutex("lock:leader")
                .auto_renew(false)
                .campaign(),
        );
        tokio::spawn(serve(
            campaign.clone(),
            CancellationToken::new(),
            async |_| sleep(SECOND).await,
        ));
        for is_available in [true, false, true] {
            store.set_available(is_available);
            sleep(60 * SECOND).await;
            assert_eq!(campaign.is_leader(), is_available);
        }
    }
}

mod hourly {
    use std::time::Duration;

    use redlease::{Error, InMemory, Locker};
    use tokio::time::sleep;

    include!("../../guide/run_if_due.rs");

    #[tokio::test(start_paused = true)]
    async fn three_hosts_run_it_once_an_hour() -> Result<(), Error> {
        let store = InMemory::new();
        // The hosts' clocks are up to 20 minutes apart.
        let hosts = [0, 90, 1200].map(|ahead| (store.locker(), ahead));
        let mut runs = Vec::new();
        for now in (0..6 * HOUR - 1200).step_by(300) {
            for (locker, ahead) in &hosts {
                run_if_due(locker, now + ahead, async |hour| runs.push(hour)).await?;
            }
            sleep(Duration::from_secs(300)).await;
        }
        assert_eq!(runs, [0, 1, 2, 3, 4, 5]);
        Ok(())
    }
}

mod any_resource {
    use redlease::{Error, InMemory, LockGuard, Locker};
    use tokio::task::JoinSet;

    include!("../../guide/any_gpu.rs");

    #[tokio::test(start_paused = true)]
    async fn the_ninth_caller_gets_the_one_that_becomes_free() -> Result<(), Error> {
        let store = InMemory::new();
        let mut held = std::collections::BTreeMap::new();
        for _ in 0..8 {
            let (gpu, guard) = any_gpu(store.locker()).await?;
            assert!(held.insert(gpu, guard).is_none());
        }
        let ninth = tokio::spawn(any_gpu(store.locker()));
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert!(!ninth.is_finished());
        held.remove(&5);
        assert_eq!(ninth.await.unwrap()?.0, 5);
        Ok(())
    }
}

mod partitions {
    use std::time::Duration;

    use redlease::{Error, InMemory, Locker};
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    include!("../../guide/partition_worker.rs");

    #[tokio::test(start_paused = true)]
    async fn two_workers_take_over_from_the_third_and_survive_an_outage() -> Result<(), Error> {
        let store = InMemory::new();
        let workers = ["a", "b", "c"].map(|name| tokio::spawn(worker(store.locker(), name)));
        sleep(Duration::from_secs(5)).await;
        workers[0].abort();
        sleep(Duration::from_secs(5)).await;
        store.set_available(false);
        sleep(Duration::from_secs(60)).await;
        store.set_available(true);
        sleep(Duration::from_secs(5)).await;

        let mut owners = Vec::new();
        for partition in 0..PARTITIONS {
            let holder = store
                .locker()
                .mutex(format!("lock:partition:{partition}"))
                .holder()
                .await?;
            owners.extend(holder.and_then(|holder| holder.owner));
        }
        owners.sort();
        assert_eq!(owners.concat(), "bbbbcccc");
        Ok(())
    }
}
