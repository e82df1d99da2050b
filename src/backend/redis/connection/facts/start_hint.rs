//! Tells the starts of servers apart if they hide their `run_id`.
//!
//! Most systems give the Lua interpreter another address at each start. Redis 8.12 hides that address, so
//! we leave a *mark* in its script cache instead: a script that only this process knows. Older servers get
//! none, because they may never evict it, and Redis 6 copies it to new replicas.
//!
//! Both are only hints. `SCRIPT FLUSH` changes them too, and so does the eviction of a mark.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::OptionFuture;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::failure::Failure;

/// Something that normally differs between two starts of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartHint {
    /// The address of the Lua interpreter.
    Interpreter(String),
    /// The text of a script in the server's cache.
    Mark(String),
}

/// The marks that this process leaves at one address.
pub(crate) struct Marks {
    id: Uuid,
    /// The number of the last one, or 0 before the first.
    last: AtomicU64,
}

impl Marks {
    fn script(&self, number: u64) -> String {
        format!("return 1 -- redlease {} {number}", self.id)
    }
}

impl Default for Marks {
    fn default() -> Self {
        let (id, last) = (Uuid::new_v4(), AtomicU64::new(0));
        Self { id, last }
    }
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
        let marks = &self.looks.marks;
        let last = marks.last.load(Ordering::Relaxed);
        let mark = marks.script(last);
        let is_marked = OptionFuture::from((last > 0).then(|| self.has_mark(&mark, deadline)));
        let (address, is_marked) = tokio::join!(self.interpreter(deadline), is_marked);
        if !is_blank(address.as_ref()?) {
            return address.map(StartHint::Interpreter);
        }
        if is_marked.unwrap_or(Some(false))? {
            return Some(StartHint::Mark(mark));
        }
        let next = marks.script(last + 1);
        let leave = redis::cmd("EVAL").arg(&next).arg(0).take();
        self.request(&leave, deadline).await.ok()?;
        marks.last.fetch_max(last + 1, Ordering::Relaxed);
        Some(StartHint::Mark(next))
    }

    /// Asks whether the server has the `hint` of another connection. This leaves no mark, or an old master
    /// would get that of its successor.
    pub(crate) async fn has_hint(&self, hint: &StartHint, deadline: Instant) -> Option<bool> {
        match hint {
            StartHint::Interpreter(address) => Some(self.interpreter(deadline).await? == *address),
            StartHint::Mark(mark) => self.has_mark(mark, deadline).await,
        }
    }

    async fn interpreter(&self, deadline: Instant) -> Option<String> {
        let mut eval = redis::cmd("EVAL");
        let reply = self.request(eval.arg("return tostring(redis)").arg(0), deadline);
        redis::from_redis_value(reply.await.ok()?).ok()
    }

    async fn has_mark(&self, mark: &str, deadline: Instant) -> Option<bool> {
        let mut find = redis::cmd("EVALSHA");
        find.arg(redis::Script::new(mark).get_hash()).arg(0);
        match self.send(&find, deadline).await {
            Ok(_) => Some(true),
            Err(Failure::NoScript(_)) => Some(false),
            Err(_) => None,
        }
    }
}
