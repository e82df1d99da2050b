//! Detects a URL with the wrong scheme: TLS for a plaintext server, or vice versa.
//!
//! A TLS server closes the connection when it receives plaintext. A plaintext server treats a TLS
//! handshake as the start of a line, and waits for the rest. Both look like an outage, but retrying
//! will never help.
//!
//! If we have never reached a server, we therefore also probe it with the other protocol on a
//! separate connection. Only a reply counts as proof of a wrong scheme. A server that we have
//! reached before is not probed, because its scheme is known to be right (P13).

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redis::{ConnectionAddr, ErrorKind, RedisError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::backend::redis::errors::class::is_protocol_mismatch;
use crate::error::{Fault, RefusalReason};

/// The scheme is checked if connecting takes longer than this or half the timeout, whichever is
/// shorter.
const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_millis(500);
/// The header of a 257-byte TLS record, followed by the header of a 16 MB `ClientHello`.
const OVERSIZED_HELLO: [u8; 9] = [0x16, 3, 1, 1, 1, 1, 0xff, 0xff, 0xff];
/// The number of bytes needed to complete that record.
const PADDING: usize = 253;
/// The first byte of a TLS alert.
const ALERT: u8 = 0x15;

const SPEAKS_TLS: &str =
    "the server speaks TLS: should the url begin with rediss:// rather than redis://?";
const SPEAKS_PLAIN_TEXT: &str = "the server answers in plain text, without TLS: should the url \
                                 begin with redis:// rather than rediss://?";
const NOT_REDIS: &str = "the server does not answer as Redis does: is it the right port?";

/// Waits for a connection attempt to a server that has never been reached. If the attempt fails or
/// hangs because the scheme is wrong, returns a fault that suggests the right one.
pub(crate) async fn check<T>(
    server: &Arc<str>,
    address: &ConnectionAddr,
    resolved: &[SocketAddr],
    deadline: Instant,
    opening: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    let now = Instant::now();
    let mistake_if_slow = async {
        sleep_until(now + SLOW_CONNECT_THRESHOLD.min((deadline - now) / 2)).await;
        match detect_wrong_scheme(address, resolved).await {
            Some(mistake) => mistake,
            None => pending().await,
        }
    };
    let fault = tokio::select! {
        biased;
        opened = opening => match opened {
            Err(fault) if is_protocol_mismatch(&fault) => fault,
            opened => return opened,
        },
        mistake = mistake_if_slow => return Err(refusal(server, mistake, "no answer".to_owned())),
    };
    match timeout_at(deadline, detect_wrong_scheme(address, resolved)).await {
        Ok(Some(mistake)) => Err(refusal(server, mistake, fault.cause.to_string())),
        _ if fault.permanent => Err(refusal(server, NOT_REDIS, fault.cause.to_string())),
        _ => Err(fault),
    }
}

/// Probes with the other protocol. If the reply proves that the URL is wrong, returns a description
/// of the mistake.
async fn detect_wrong_scheme(
    address: &ConnectionAddr,
    resolved: &[SocketAddr],
) -> Option<&'static str> {
    match address {
        ConnectionAddr::Tcp(..) => {
            let reply = first_bytes_of_reply(resolved, &bad_handshake())
                .await
                .ok()?;
            (reply == [ALERT, 3]).then_some(SPEAKS_TLS)
        }
        ConnectionAddr::TcpTls { .. } => {
            let reply = first_bytes_of_reply(resolved, b"PING\r\n").await.ok()?;
            // Accept an error as well as `PONG`, since the server may require a password or have
            // too many clients.
            matches!(&reply, b"+P" | b"-N" | b"-D" | b"-E").then_some(SPEAKS_PLAIN_TEXT)
        }
        _ => None,
    }
}

/// Builds a request that both kinds of server reject immediately. A TLS server sends an alert, and
/// a plaintext server reports an unknown command. The request contains no zero bytes, because Redis
/// would not see a line ending after one.
fn bad_handshake() -> Vec<u8> {
    [&OVERSIZED_HELLO[..], &[b' '; PADDING - 2], b"\r\n"].concat()
}

/// Sends a request over a new connection, and returns the first two bytes of the reply.
async fn first_bytes_of_reply(addresses: &[SocketAddr], request: &[u8]) -> io::Result<[u8; 2]> {
    let mut stream = TcpStream::connect(addresses).await?;
    stream.write_all(request).await?;
    let mut reply = [0; 2];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

/// Creates the fault for a mistake in the URL. `symptom` describes how connecting failed.
fn refusal(server: &Arc<str>, mistake: &'static str, symptom: String) -> Fault {
    let error = RedisError::from((ErrorKind::InvalidClientConfig, mistake, symptom));
    Fault::permanent(server, error).because(RefusalReason::WrongUrl)
}
