//! Asks for the holders of a lock, and classifies the errors.

use std::io;
use std::time::Duration;

use redlease::redis::RedisError;
use redlease::{Error, Holders, Lock};
use tokio::time::{Instant, sleep};

/// How much longer to keep asking for the holders after a DNS lookup was late.
const TIME_FOR_DNS: Duration = Duration::from_secs(9);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the holders of a lock whose locker has not connected yet. A single query times out long
/// before a slow DNS lookup is answered, but the locker keeps connecting in the background.
pub(crate) async fn first_holders(lock: &Lock) -> Result<Holders, Error> {
    let mut holders = lock.holders().await;
    if holders.as_ref().is_err_and(is_late_lookup) {
        let deadline = Instant::now() + TIME_FOR_DNS;
        while matches!(holders, Err(Error::Unavailable { .. })) && Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
            holders = lock.holders().await;
        }
    }
    holders
}

/// Returns whether `error` means that a DNS lookup has not been answered yet. The library reports
/// this as an I/O error of kind `HostUnreachable`.
fn is_late_lookup(error: &Error) -> bool {
    unavailable_kind(error) == Some(io::ErrorKind::HostUnreachable)
}

/// Returns whether `error` means that a single server, or the lookup of its name, is late.
pub(crate) fn is_timeout(error: &Error) -> bool {
    is_late_lookup(error) || unavailable_kind(error) == Some(io::ErrorKind::TimedOut)
}

fn unavailable_kind(error: &Error) -> Option<io::ErrorKind> {
    let Error::Unavailable { source, .. } = error else {
        return None;
    };
    source.downcast_ref().map(io::Error::kind)
}

/// Returns whether `error` means that the key holds the wrong type of data. Redis reports this as
/// `WRONGTYPE`, and the library as an I/O error of kind `InvalidInput`.
pub(crate) fn is_wrong_type(error: &Error) -> bool {
    let Error::Refused { source, .. } = error else {
        return false;
    };
    let answer = source.downcast_ref::<RedisError>();
    let explanation = source.downcast_ref::<io::Error>();
    answer.is_some_and(|answer| answer.code() == Some("WRONGTYPE"))
        || explanation.is_some_and(|explanation| explanation.kind() == io::ErrorKind::InvalidInput)
}
