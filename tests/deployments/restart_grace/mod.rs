//! `Builder::restart_grace` (P15).

mod automatic;
mod held_back;
mod overlaps;
mod quorum;
mod refusals;
mod urls;
mod waiting;

use std::fmt::Debug;
use std::time::Duration;

use redlease::{Builder, Error, Lock, Locker};
use testkit::{DEADLINE, Proxy, Server};

use crate::common::waiters::{each_kind, within};

/// A grace period that outlasts the test, given that the test has just started the server.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A grace period that is short enough to wait out.
const SHORT: Duration = Duration::from_secs(2);
/// A time limit that expires during the grace period.
const MOMENT: Duration = Duration::from_millis(200);
/// An uptime, in seconds.
const YEAR: u64 = 365 * DAY.as_secs();

/// Returns a builder whose TTL is shorter than its grace period, so that a test fails if the TTL is
/// used in its place.
fn with_grace(grace: Duration) -> Builder {
    Locker::builder().restart_grace(grace).ttl(grace * 3 / 4)
}

/// Returns a proxy that makes the server appear to have been up for a year.
fn seemingly_old(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port);
    tell_uptime(&proxy, YEAR);
    proxy
}

fn tell_uptime(proxy: &Proxy, seconds: u64) {
    proxy.replace("INFO", &["ECHO", &format!("uptime_in_seconds:{seconds}")]);
}

fn tell_true_uptime(proxy: &Proxy) {
    proxy.replace("INFO", &["INFO", "server"]);
}

/// Asserts that a call failed because of the grace period, and returns the remaining seconds that
/// the error reports.
#[track_caller]
pub(crate) fn assert_in_grace<T: Debug>(outcome: Result<T, Error>) -> u64 {
    let Err(Error::Unavailable { source, .. }) = &outcome else {
        panic!("expected Error::Unavailable, got {outcome:?}");
    };
    let text = source.to_string();
    let seconds = text
        .strip_prefix("it has just started, and grants no locks for another ")
        .and_then(|rest| rest.strip_suffix("s (restart_grace)"));
    seconds.expect(&text).parse().unwrap()
}

/// Waits until `try_lock` fails because of the grace period.
async fn until_in_grace(lock: &Lock) {
    let is_grace = |error: Error| {
        let source = std::error::Error::source(&error);
        source.is_some_and(|source| source.to_string().contains("restart_grace"))
    };
    let attempts = async {
        while !lock.try_lock().await.is_err_and(is_grace) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within(DEADLINE, "try_lock reports the grace period", attempts).await;
}

/// Makes a locker reach the announced server through `link`.
fn through(builder: Builder, link: &Proxy, server: &Server) -> Builder {
    let (announced, port) = (server.port, link.port());
    let map = move |host: &str, other| {
        (
            host.to_owned(),
            if other == announced { port } else { other },
        )
    };
    builder.flush_timeout(Duration::ZERO).address_map(map)
}
