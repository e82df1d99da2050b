//! Tests when a connector starts an extra attempt, after earlier connections had slow lookups.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redis::IntoConnectionInfo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{Instant, advance, pause, resume, sleep, timeout};

use crate::backend::redis::dial::connector::Connector;
use crate::backend::redis::dial::endpoint::FixedEndpoint;
use crate::backend::redis::dial::extra_attempts;
use crate::backend::redis::dial::settings::ConnectOptions;
use crate::backend::tests::NoopListener;
use crate::util::dns::Resolver;

/// Connecting takes real time, so a slow lookup has to be far longer than that on a busy machine.
const SLOW: Duration = Duration::from_secs(600);
const PROMPT: Duration = Duration::ZERO;

/// Starts a server that replies to everything with `PONG`, which is enough to connect with RESP2.
async fn start_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                while let Ok(1..) = client.read(&mut [0; 1024]).await {
                    let _ = client.write_all(b"+PONG\r\n").await;
                }
            });
        }
    });
    address
}

/// Opens a connection with each of the `earlier` lookup times. Then tries to connect to a silent
/// server for `time`, with lookups that take `now`, and returns how many lookups were started.
async fn lookups_after(earlier: &[Duration], now: Duration, time: Duration) -> usize {
    let server = start_server().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap();
    // When the lookups of an earlier connection are answered, and the number of later lookups.
    let state = Arc::new(std::sync::Mutex::new((None, 0)));
    let shared = Arc::clone(&state);
    let resolver = Resolver::new(move |_, _| {
        let (answered_at, count) = &mut *shared.lock().unwrap();
        *count += usize::from(answered_at.is_none());
        let (delay, address) =
            answered_at.map_or((now, silent), |at| (at - Instant::now(), server));
        async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            Ok(vec![address])
        }
    });
    // With both options set, a RESP2 connection asks the server nothing.
    let mut options = ConnectOptions::for_tests(10 * SLOW, resolver);
    options.safety.restart_grace = Some(Duration::ZERO);
    options.safety.replicas = Some(0);
    let url = format!("redis://a.test:{}/?protocol=resp2", server.port());
    let info = url.into_connection_info().unwrap();
    let connector = Connector::new(
        info,
        Arc::new(FixedEndpoint),
        Arc::new(NoopListener),
        options,
    );
    for &delay in earlier {
        state.lock().unwrap().0 = Some(Instant::now() + delay);
        // Use up the extra attempt, so that the attempt with the slow lookup is the one to succeed.
        extra_attempts::may_begin(connector.current_server());
        let skip_lookup = async {
            pause();
            advance(delay).await;
            resume();
        };
        let (opened, ()) = tokio::join!(biased; connector.open(), skip_lookup);
        opened.unwrap();
    }
    // The rate limit for extra attempts uses the system clock.
    sleep(2 * extra_attempts::INTERVAL).await;
    state.lock().unwrap().0 = None;
    pause();
    assert!(timeout(time, connector.open()).await.is_err());
    resume();
    state.lock().unwrap().1
}

#[tokio::test]
async fn p13_a_past_dns_outage_does_not_delay_extra_attempts() {
    for earlier in [&[PROMPT, SLOW][..], &[SLOW]] {
        let lookups = lookups_after(earlier, PROMPT, SLOW / 2).await;
        assert!(lookups > 1, "{earlier:?}");
    }
}

#[tokio::test]
async fn dns_that_has_always_been_slow_causes_no_extra_attempts() {
    // One attempt repeats its lookup once.
    assert_eq!(lookups_after(&[SLOW], SLOW, SLOW / 2).await, 2);
}
