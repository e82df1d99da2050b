//! Calls scripts on the server that has their keys.
//!
//! The ways to call differ in what happens when there is no reply: [`Server::call`] tries again,
//! [`Server::call_unrepeated`] leaves that to its caller, and [`Server::call_at_most_once`] also makes
//! sure beforehand that the connection works.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::batch::{BatchOp, Caller, is_refusal};
use crate::backend::redis::connection::error_class::{
    are_apart, is_about_a_key, is_about_slots, is_from_no_master, is_login_refused,
};
use crate::backend::redis::connection::failure::{Failure, Redirection};
use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::{Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::acl::name_refused_keys;
use crate::backend::redis::server::reply::Reply;
use crate::error::Fault;
use crate::util::clock::Moment;

/// How many connections are tried: this runtime's, another runtime's, and a new one.
pub(super) const MAX_CONNECTIONS_TRIED: u32 = 3;
/// How many redirections are followed in a row. Servers that learn of a change at different times
/// can redirect to each other.
const MAX_REDIRECTIONS: u32 = 4;
/// The time that a wait for a new login leaves to the requests that follow. If those time out, they break the
/// connection, which cannot be opened again while the provider of credentials is down.
const TIME_AFTER_LOGIN: Duration = Duration::from_millis(100);

/// A call of a script.
#[derive(Clone, Copy)]
pub(in crate::backend) struct ScriptCall<'a> {
    pub(super) script: Script,
    /// The first is the lock key; all are on the same server.
    pub(super) keys: &'a [&'a str],
    pub(super) arguments: &'a [Argument<'a>],
    /// Whether the server is asked to notify us of changes of the keys.
    pub(super) listens: bool,
    /// Whether the caller can replace the call by others with fewer keys. That is needed while a slot
    /// moves: a cluster refuses scripts with several keys then, unless one server has all of them.
    pub(super) has_substitute: bool,
    /// Whether the script takes the age of the server's data, after the other arguments. The age depends
    /// on the connection.
    pub(super) takes_data_age: bool,
}

impl<'a> ScriptCall<'a> {
    /// A call without a substitute, and without notifications of changes.
    pub(in crate::backend) fn new(
        script: Script,
        keys: &'a [&'a str],
        arguments: &'a [Argument<'a>],
    ) -> Self {
        Self {
            script,
            keys,
            arguments,
            listens: false,
            has_substitute: false,
            takes_data_age: false,
        }
    }
}

/// What has happened to one attempt of a call. If nothing follows `Sending`, the script may yet run.
#[derive(Clone, Copy)]
pub(super) enum CallProgress<'a> {
    /// The script is about to be sent over this connection.
    Sending(&'a Arc<Connection>),
    /// The server did not run the script, because it cannot serve the keys.
    Refused,
    /// The script has run.
    Replied,
}

/// How a cluster has led a call to its server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// The server has the slot of the keys, as far as is known.
    Direct,
    /// The slot is moving to the server, which takes the call only after `ASKING`.
    Asking,
}

impl Route {
    fn after(redirection: &Redirection) -> Self {
        if redirection.is_ask {
            Self::Asking
        } else {
            Self::Direct
        }
    }
}

impl Server {
    /// Calls a script that may run twice. If the connection turns out to be broken, as after the server
    /// has closed it for being idle, the call is repeated over another one (P13).
    pub(in crate::backend) async fn call(
        &self,
        script: Script,
        keys: &[&str],
        arguments: &[Argument<'_>],
        timeout: Duration,
    ) -> Result<Reply, Failure> {
        let call = ScriptCall::new(script, keys, arguments);
        self.call_with(call, timeout, |_| ()).await
    }

    /// Like [`call`](Self::call), but takes all options of a call, and reports its progress.
    pub(super) async fn call_with(
        &self,
        call: ScriptCall<'_>,
        timeout: Duration,
        on_progress: impl Fn(CallProgress<'_>) + Send + Sync,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Any { timeout };
        let mut tries_left = MAX_CONNECTIONS_TRIED;
        loop {
            tries_left -= 1;
            let connection = self.router.get(call.keys[0], choice, deadline).await?;
            let used = Arc::clone(&connection);
            let called = self.call_over(used, choice, call, deadline, &on_progress);
            match called.await {
                Err(Failure::Fault(_)) if tries_left > 0 && connection.is_broken() => {}
                outcome => return outcome,
            }
        }
    }

    /// Calls a script that is not called again if there is no reply: the reply to the second call would
    /// not say what the first one did.
    pub(super) async fn call_unrepeated(
        &self,
        call: ScriptCall<'_>,
        timeout: Duration,
    ) -> Result<Reply, Fault> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Any { timeout };
        let connection = self.router.get(call.keys[0], choice, deadline).await?;
        let called = self.call_over(connection, choice, call, deadline, |_| ());
        Ok(called.await?)
    }

    /// Calls a script that must not run twice. It is called again only if the server replied that it
    /// did not run.
    ///
    /// First makes sure that the connection works, unless it had a reply within `max_idle`: if it broke
    /// before the reply, it would be unknown whether the script ran.
    pub(in crate::backend) async fn call_at_most_once(
        &self,
        call: ScriptCall<'_>,
        max_idle: Duration,
        timeout: Duration,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Any { timeout };
        let was_not_run = |fault: &Fault| is_from_no_master(fault) || is_login_refused(fault);
        let mut tries_left = MAX_CONNECTIONS_TRIED;
        loop {
            tries_left -= 1;
            let mut connection = self.router.get(call.keys[0], choice, deadline).await?;
            // The first ping outlasts a replacement by C8, and both leave half of the time.
            for ping_timeout in [timeout / 3, timeout / 6] {
                let give_up_at = Instant::now() + ping_timeout;
                if connection.ensure_alive(max_idle, give_up_at).await.is_ok() {
                    break;
                }
                connection = self.router.get(call.keys[0], choice, deadline).await?;
            }
            let called = self.call_over(connection, choice, call, deadline, |_| ());
            match called.await {
                Err(Failure::Fault(fault)) if tries_left > 0 && was_not_run(&fault) => {}
                outcome => return outcome,
            }
        }
    }

    /// Calls a script over a connection, or over another if the server does not have the keys.
    pub(super) async fn call_over(
        &self,
        mut connection: Arc<Connection>,
        choice: ConnectionChoice,
        call: ScriptCall<'_>,
        mut deadline: Instant,
        mut on_progress: impl FnMut(CallProgress<'_>) + Send,
    ) -> Result<Reply, Failure> {
        let mut route = Route::Direct;
        let mut redirections = 0;
        let mut has_logged_in_again = false;
        let mut extra_time = Duration::ZERO;
        loop {
            if self.is_held_back(call.script) {
                let time = self.time_for_failover(call.script);
                (deadline, extra_time) = (deadline + time, extra_time + time);
                Box::pin(self.router.wait_for_failover(deadline)).await?;
                connection = self.router.get(call.keys[0], choice, deadline).await?;
            }
            self.ensure_may_send(call.script, &connection)?;
            on_progress(CallProgress::Sending(&connection));
            // P3: the lease counts from here, before the connection has the request.
            let sent = self.clock.now();
            let failure = match self.send(&connection, call, sent, route, deadline).await {
                Ok(value) => {
                    on_progress(CallProgress::Replied);
                    return Ok(Reply {
                        connection,
                        sent,
                        extra_time,
                        value,
                    });
                }
                Err(failure) => failure,
            };
            if let Failure::Fault(fault) = &failure
                && !has_logged_in_again
                && connection.health.set_outdated_by(fault)
            {
                has_logged_in_again = true;
                let key = call.keys[0];
                let rest = deadline.saturating_duration_since(Instant::now());
                let limit = deadline - TIME_AFTER_LOGIN.min(rest / 2);
                let next = self.router.replacement_of(&connection, key, choice, limit);
                match Box::pin(next).await {
                    // The server checks the keys before it runs a script, so any call can be repeated.
                    Some(next) if is_about_a_key(fault) => {
                        on_progress(CallProgress::Refused);
                        (connection, route) = (next, Route::Direct);
                        continue;
                    }
                    // The script has run in part. A caller that may repeat it does so after a break.
                    Some(_) => connection.health.set_broken("its user lacks a permission"),
                    None => {}
                }
            }
            // Rare steps are boxed, so that they do not enlarge the future of every request.
            match failure {
                // Retries would fail until the slot has moved.
                Failure::NotNow(fault) if call.has_substitute && are_apart(&fault) => {
                    return Err(Failure::Fault(Fault {
                        permanent: true,
                        ..fault
                    }));
                }
                Failure::Redirected(ref to, _) if redirections < MAX_REDIRECTIONS => {
                    on_progress(CallProgress::Refused);
                    redirections += 1;
                    route = Route::after(to);
                    let key = call.keys[0];
                    let next = self.router.follow(key, to, &connection, choice, deadline);
                    connection = Box::pin(next).await?;
                }
                Failure::Redirected(..) | Failure::NotNow(_) => {
                    on_progress(CallProgress::Refused);
                    if !Box::pin(self.router.wait_to_retry(deadline)).await {
                        return Err(failure);
                    }
                    redirections = 0;
                    route = Route::Direct;
                    connection = self.router.get(call.keys[0], choice, deadline).await?;
                }
                _ => {
                    if let Failure::Fault(fault) = &failure {
                        self.learn_of_slots(&connection, call.keys, fault)?;
                    }
                    let explained = name_refused_keys(&connection, call.keys, failure, deadline);
                    return Err(Box::pin(explained).await);
                }
            }
        }
    }

    /// Acquires or releases a mutex in a batch. Returns `None` if nothing was done, and the caller has to
    /// send its own script (R4).
    pub(super) async fn run_in_batch(
        &self,
        connection: &Arc<Connection>,
        claim: &Arc<Claim>,
        op: BatchOp,
        deadline: Instant,
    ) -> Result<Option<Reply>, Fault> {
        // A server without RESP3 is probably a proxy, which may spread keys although the check on
        // connecting could not find that out.
        if self.has_slots() || !connection.speaks_resp3 || self.is_held_back(Script::Batch) {
            return Ok(None);
        }
        // P3: the lease counts from here.
        let sent = self.clock.now();
        let (sender, reply) = oneshot::channel();
        let caller = Caller {
            claim: Arc::clone(claim),
            op,
            mode: self.mode,
            scripts: Arc::clone(&self.scripts),
            deadline,
            reply: sender,
        };
        // An acquire may run twice, so it is also sent again if the batch may have run (R4).
        let may_run_twice = op != BatchOp::Release;
        match connection.batches.call(caller, reply).await {
            Ok(Value::Nil) => Ok(None),
            Ok(value) => Ok(Some(Reply {
                connection: Arc::clone(connection),
                sent,
                extra_time: Duration::ZERO,
                value,
            })),
            Err(fault) if is_refusal(&fault) || (may_run_twice && fault.is_error_reply()) => {
                if is_about_slots(&fault) {
                    self.has_slots.store(true, Ordering::Relaxed);
                }
                Ok(None)
            }
            Err(fault) => {
                // A proxy may reject all scripts with so many keys, and the retry would be collected again.
                if fault.is_error_reply() {
                    claim.set_failed_in_batch();
                }
                Err(fault)
            }
        }
    }

    /// Sends a call by its digest, and with its text if the server does not know the digest. `sent` is
    /// the present moment.
    async fn send(
        &self,
        connection: &Connection,
        call: ScriptCall<'_>,
        sent: Moment,
        route: Route,
        deadline: Instant,
    ) -> Result<Value, Failure> {
        let mut data_age = None;
        if call.takes_data_age {
            data_age = Some(connection.data_age(deadline).await?);
        }
        let send = async |mut command: Cmd| {
            command.arg(data_age.as_ref());
            let prefix = if route == Route::Asking {
                // The server cannot be asked for a notification as well: that command, too, has to come
                // right before the call.
                Some(redis::cmd("ASKING"))
            } else if call.listens && connection.tracks {
                Some(redis::cmd("CLIENT").arg("CACHING").arg("YES").take())
            } else {
                None
            };
            connection.send_after(prefix, command, deadline).await
        };
        let code = self.scripts.get(call.script);
        let channel = &connection.channel;
        let by_digest = || code.by_digest(call.keys, call.arguments, channel);
        let mut outcome = send(by_digest()).await;
        if matches!(outcome, Err(Failure::NoScript(_))) {
            let now = self.clock.now();
            let is_first = connection.sent_in_full.begin(call.script, sent, now);
            if !is_first {
                // Another caller has sent the text meanwhile.
                outcome = send(by_digest()).await;
            }
        }
        if matches!(outcome, Err(Failure::NoScript(_))) {
            outcome = send(code.in_full(call.keys, call.arguments, channel)).await;
        }
        if outcome.is_ok() {
            connection.health.login.on_script_run();
        }
        outcome
    }
}
