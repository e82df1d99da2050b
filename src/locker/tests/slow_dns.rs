//! Tests connecting with slow DNS, on paused time. The servers accept connections but never reply,
//! like a frozen Redis. `tests/deployments/addresses/slow_dns.rs` has the tests with real servers.

use std::iter;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::sleep;

use crate::locker::*;
use crate::util::dns::Resolver;

const URLS: [&str; 4] = [
    "redis://a.test/",
    "redis+sentinel://a.test,b.test/mymaster",
    "redis+cluster://a.test,b.test",
    "redis+quorum://a.test,b.test,c.test",
];
const SECOND: Duration = Duration::from_secs(1);
/// How long the C library takes if the first name server is down.
const SLOW: Duration = Duration::from_millis(5010);
const NEVER: Duration = Duration::from_secs(3600);

struct FrozenServer(TcpListener);

impl FrozenServer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    fn connections(&self) -> usize {
        iter::from_fn(|| self.0.accept().ok()).count()
    }

    /// Returns a builder for which every name resolves to this server after `time`.
    fn resolved_after(&self, time: Duration) -> Builder {
        with_answers(vec![(time, self.address())]).0
    }
}

/// Returns a builder whose lookups get these delays and addresses in turn, repeating the last. Also
/// returns the number of lookups.
fn with_answers(answers: Vec<(Duration, SocketAddr)>) -> (Builder, Arc<AtomicUsize>) {
    let lookups = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&lookups);
    let mut builder = Locker::builder();
    builder.settings.resolver = Resolver::new(move |_, _| {
        let number = count.fetch_add(1, Ordering::Relaxed);
        let (delay, address) = answers[number.min(answers.len() - 1)];
        async move {
            sleep(delay).await;
            Ok(vec![address])
        }
    });
    (builder, lookups)
}

/// Returns after how many whole seconds a call fails, and whether its error names DNS.
async fn failure<T: fmt::Debug>(call: impl Future<Output = Result<T, Error>>) -> (u64, bool) {
    let began = Instant::now();
    match call.await {
        Err(Error::Unavailable { source, .. }) => (
            began.elapsed().as_secs(),
            source.to_string().contains("DNS lookup"),
        ),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_gets_its_full_time_after_a_slow_lookup_and_then_takes_the_blame() {
    for url in URLS {
        let server = FrozenServer::start();
        let builder = server.resolved_after(SLOW);
        assert_eq!(
            failure(builder.clone().connect(url)).await,
            (10, false),
            "{url}"
        );
        assert!(server.connections() > 0, "{url}");

        let lock = builder.connect_lazily(url).unwrap().mutex("k");
        for _ in 0..3 {
            assert_eq!(failure(lock.lock()).await, (10, false), "{url}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_keep_their_time_limits_and_name_dns_while_it_is_down() {
    for url in URLS {
        let builder = FrozenServer::start().resolved_after(NEVER);
        assert_eq!(
            failure(builder.clone().connect(url)).await,
            (10, true),
            "{url}"
        );

        let lock = builder.connect_lazily(url).unwrap().mutex("k");
        assert_eq!(
            failure(lock.try_lock_for(2 * SECOND)).await,
            (2, true),
            "{url}"
        );
        for _ in 0..3 {
            assert_eq!(failure(lock.lock()).await, (10, true), "{url}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_prompt_lookup_does_not_extend_the_time_for_connecting() {
    for url in URLS {
        let server = FrozenServer::start();
        let builder = server.resolved_after(SECOND / 10);
        assert_eq!(failure(builder.connect(url)).await, (5, false), "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_command_timeout_extends_the_time_for_connecting() {
    for url in URLS {
        let server = FrozenServer::start();
        let builder = server.resolved_after(SECOND / 10);
        let connecting = builder.command_timeout(23 * SECOND).connect(url);
        assert_eq!(failure(connecting).await, (23, false), "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_prompt_lookup_is_not_repeated_and_an_ip_address_needs_none() {
    let server = FrozenServer::start();
    let (builder, lookups) = with_answers(vec![(SECOND / 10, server.address())]);
    for url in [URLS[0], &format!("redis://{}/", server.address())] {
        failure(builder.clone().connect(url)).await;
        assert_eq!(lookups.load(Ordering::Relaxed), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_that_moves_while_a_lookup_is_pending_leads_to_the_new_server() {
    let [old, new] = [(); 2].map(|()| FrozenServer::start());
    let (builder, _) = with_answers(vec![(SLOW, old.address()), (Duration::ZERO, new.address())]);
    assert_eq!(failure(builder.connect(URLS[0])).await, (6, false));
    assert_eq!(old.connections(), 0);
    assert!(new.connections() > 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_locker_does_not_get_the_answer_to_an_earlier_lookup() {
    let old = FrozenServer::start();
    let (builder, _) = with_answers(vec![(SLOW, old.address()), (NEVER, old.address())]);
    let later = async {
        sleep(2 * SECOND).await;
        failure(builder.clone().connect(URLS[0])).await
    };
    let failures = tokio::join!(failure(builder.clone().connect(URLS[0])), later);
    assert_eq!(failures, ((10, false), (10, true)));
}

#[tokio::test(start_paused = true)]
async fn lockers_from_one_builder_count_their_own_slow_lookups() {
    let builder = FrozenServer::start().resolved_after(NEVER);
    let idle = builder.clone().connect_lazily(URLS[0]).unwrap();
    failure(builder.connect(URLS[0])).await;
    assert_eq!(idle.handle.settings.resolver.slow_lookups(), 0);
}

#[tokio::test(start_paused = true)]
async fn one_name_that_hangs_does_not_take_the_blame_for_frozen_servers() {
    let server = FrozenServer::start();
    let hosts = format!("a.test,{}", server.address());
    for url in [
        format!("redis+sentinel://{hosts}/mymaster"),
        format!("redis+cluster://{hosts}"),
    ] {
        let locker = server.resolved_after(NEVER).connect_lazily(&url).unwrap();
        let lock = locker.mutex("k");
        assert_eq!(
            failure(lock.try_lock_for(3 * SECOND)).await,
            (3, false),
            "{url}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_refused_connection_does_not_hide_that_dns_is_down() {
    let closed = SocketAddr::from(([127, 0, 0, 1], 1));
    let (builder, _) = with_answers(vec![(Duration::ZERO, closed), (NEVER, closed)]);
    let lock = builder.connect_lazily(URLS[0]).unwrap().mutex("k");
    assert_eq!(failure(lock.try_lock_for(4 * SECOND)).await, (4, true));
}
