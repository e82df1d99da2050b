//! Tells the starts of servers apart if they hide their `run_id`.
//!
//! Most systems give the Lua interpreter another address at each start. Redis 8.12 hides that address, so
//! we leave a *mark* in its script cache instead: a script that only this process knows. Older servers get
//! none, because they may never evict it, and Redis 6 copies it to new replicas.
//!
//! Both are only hints. `SCRIPT FLUSH` changes them too, and so does the eviction of a mark.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::failure::Failure;

/// Something that normally differs between two starts of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartHint {
    /// The address of the Lua interpreter.
    Interpreter(String),
    /// The number of a mark. Each process counts them for each address, from a random start.
    Mark(u64),
}

/// Returns `true` if an identifier has neither an address nor an ID in it, as in `table: <opaque>`.
pub(crate) fn is_blank(identifier: &str) -> bool {
    !identifier.contains(|c: char| c.is_ascii_digit())
}

impl Connection {
    /// Returns the server's hint, or `None` if it does not run our scripts.
    ///
    /// If the last mark is missing, this leaves the next one. Connections that find it missing at the same
    /// time agree on the next, so each start of the server only gets one.
    pub(crate) async fn start_hint(&self, deadline: Instant) -> Option<StartHint> {
        let last = self.looks.last_mark.load(Ordering::Relaxed);
        let (interpreter, has_mark) = (self.interpreter(deadline), self.has_mark(last, deadline));
        match tokio::join!(interpreter, has_mark) {
            (Some(address), _) if !is_blank(&address) => Some(StartHint::Interpreter(address)),
            (Some(_), Some(true)) => Some(StartHint::Mark(last)),
            (Some(_), Some(false)) => {
                let leave = redis::cmd("EVAL").arg(mark(last + 1)).arg(0).take();
                self.request(&leave, deadline).await.ok()?;
                self.looks.last_mark.fetch_max(last + 1, Ordering::Relaxed);
                Some(StartHint::Mark(last + 1))
            }
            _ => None,
        }
    }

    /// Asks whether the server has the `hint` of another connection. This leaves no mark, or an old master
    /// would get that of its successor.
    pub(crate) async fn has_hint(&self, hint: &StartHint, deadline: Instant) -> Option<bool> {
        match hint {
            StartHint::Interpreter(address) => Some(self.interpreter(deadline).await? == *address),
            StartHint::Mark(number) => self.has_mark(*number, deadline).await,
        }
    }

    async fn interpreter(&self, deadline: Instant) -> Option<String> {
        let mut eval = redis::cmd("EVAL");
        let reply = self.request(eval.arg("return tostring(redis)").arg(0), deadline);
        redis::from_redis_value(reply.await.ok()?).ok()
    }

    async fn has_mark(&self, number: u64, deadline: Instant) -> Option<bool> {
        let mut find = redis::cmd("EVALSHA");
        find.arg(redis::Script::new(&mark(number)).get_hash())
            .arg(0);
        match self.send(&find, deadline).await {
            Ok(_) => Some(true),
            Err(Failure::NoScript(_)) => Some(false),
            Err(_) => None,
        }
    }
}

fn mark(number: u64) -> String {
    format!("return 1 -- redlease {number}")
}
