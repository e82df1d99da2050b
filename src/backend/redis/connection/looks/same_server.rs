//! Asks whether two connections reach the same server. `vetting/identity.rs` weighs the evidence.

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::vetting::identity::{Hint, Sameness};

/// Returns `true` if an identifier has neither an address nor an ID in it, as in `table: <opaque>`.
pub(crate) fn is_blank(identifier: &str) -> bool {
    !identifier.contains(|c: char| c.is_ascii_digit())
}

impl Connection {
    /// Returns whether an `old` connection goes to the same server, if there is proof either way. This sends
    /// nothing on `old`, whose server may have hung.
    pub(crate) async fn is_same_server(&self, old: &Self, deadline: Instant) -> Option<bool> {
        match self.facts().identity.compare(&old.facts().identity) {
            Sameness::Proven(true) => Some(true),
            // The proxies in front of one database may each report their own `run_id`.
            Sameness::Proven(false) => self.reaches_channel_of(old, deadline).await.or(Some(false)),
            _ => self.reaches_channel_of(old, deadline).await,
        }
    }

    /// Returns whether this server has a subscriber on the channel of `other`. Returns `None` if `other` has
    /// not subscribed, or if `PUBLISH` does not tell.
    pub(crate) async fn reaches_channel_of(&self, other: &Self, deadline: Instant) -> Option<bool> {
        let channel = other.receives_grants.then_some(&other.channel)?;
        let publish = async |channel: &str| {
            let command = redis::cmd("PUBLISH").arg(channel).arg("").take();
            redis::from_redis_value::<u64>(self.send(&command, deadline).await.ok()?).ok()
        };
        // A monitor with `PSUBSCRIBE *` is a receiver on any server, and also of a channel that is unused.
        match tokio::join!(publish(channel), publish("redlease:unused")) {
            (Some(0), _) => Some(false),
            (receivers, monitors) => (receivers? > monitors?).then_some(true),
        }
    }

    /// Returns whether the server of an `old` connection now has this one's hint. That server gets no mark,
    /// or an old master would get the same as its successor.
    pub(crate) async fn has_same_hint(&self, old: &Self, deadline: Instant) -> Option<bool> {
        let hint = match self.facts().identity.hint.clone() {
            Some(hint) => hint,
            None => self.hint(deadline).await?,
        };
        match hint {
            Hint::Interpreter(address) => Some(old.interpreter(deadline).await? == address),
            Hint::Mark(number) => old.has_mark(number, deadline).await,
        }
    }

    /// Returns the server's hint, or `None` if it does not run our scripts.
    ///
    /// Connections that find the last mark missing at the same time agree on the next, so each start of the
    /// server only gets one.
    pub(super) async fn hint(&self, deadline: Instant) -> Option<Hint> {
        let last = self.address.lock().last_mark;
        match tokio::join!(self.interpreter(deadline), self.has_mark(last, deadline)) {
            (Some(address), _) if !is_blank(&address) => Some(Hint::Interpreter(address)),
            (Some(_), Some(true)) => Some(Hint::Mark(last)),
            (Some(_), Some(false)) => {
                let leave = redis::cmd("EVAL").arg(mark(last + 1)).arg(0).take();
                self.request(&leave, deadline).await.ok()?;
                let mut address = self.address.lock();
                address.last_mark = address.last_mark.max(last + 1);
                Some(Hint::Mark(last + 1))
            }
            _ => None,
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
