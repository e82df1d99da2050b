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

/// The state that a call carries from one attempt to the next.
struct CallState<'a> {
    call: ScriptCall<'a>,
    choice: ConnectionChoice,
    /// The connection for the next attempt.
    connection: Arc<Connection>,
    route: Route,
    deadline: Instant,
    /// How far failovers have extended the deadline.
    extra_time: Duration,
    /// The number of redirections since the last pause.
    redirections: u32,
    has_logged_in_again: bool,
}

impl<'a> CallState<'a> {
    fn new(
        call: ScriptCall<'a>,
        choice: ConnectionChoice,
        connection: Arc<Connection>,
        deadline: Instant,
    ) -> Self {
        Self {
            call,
            choice,
            connection,
            route: Route::Direct,
            deadline,
            extra_time: Duration::ZERO,
            redirections: 0,
            has_logged_in_again: false,
        }
    }

    /// The key that decides which server receives the call.
    fn key(&self) -> &'a str {
        self.call.keys[0]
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

    /// Calls a script on `connection`, or on another connection if the server does not run it and
    /// there is a way to recover.
    pub(super) async fn call_over(
        &self,
        connection: Arc<Connection>,
        choice: ConnectionChoice,
        call: ScriptCall<'_>,
        deadline: Instant,
        mut on_progress: impl FnMut(CallProgress<'_>) + Send,
    ) -> Result<Reply, Failure> {
        let mut state = CallState::new(call, choice, connection, deadline);
        // Rare steps are boxed, so that they do not enlarge the future of every request.
        loop {
            if self.is_held_back(state.call.script) {
                Box::pin(self.wait_for_new_master(&mut state)).await?;
            }
            let connection = &state.connection;
            self.ensure_may_send(state.call.script, connection)?;
            on_progress(CallProgress::Sending(connection));
            // P3: the lease counts from here, before the connection has the request.
            let sent = self.clock.now();
            let sending = self.send(connection, state.call, sent, state.route, state.deadline);
            let failure = match sending.await {
                Ok(value) => {
                    on_progress(CallProgress::Replied);
                    return Ok(Reply {
                        connection: state.connection,
                        sent,
                        extra_time: state.extra_time,
                        value,
                    });
                }
                Err(failure) => failure,
            };
            let on_refused = || on_progress(CallProgress::Refused);
            Box::pin(self.recover(&mut state, failure, on_refused)).await?;
        }
    }

    /// Waits for the current failover to finish, and switches to a connection to the master.
    async fn wait_for_new_master(&self, state: &mut CallState<'_>) -> Result<(), Fault> {
        let time = self.time_for_failover(state.call.script);
        state.deadline += time;
        state.extra_time += time;
        self.router.wait_for_failover(state.deadline).await?;
        let next = self.router.get(state.key(), state.choice, state.deadline);
        state.connection = next.await?;
        Ok(())
    }

    /// Prepares `state` for another attempt, or returns the error that the call fails with. Calls
    /// `on_refused` first if it is going to retry, because the script is then known not to have run.
    async fn recover(
        &self,
        state: &mut CallState<'_>,
        failure: Failure,
        on_refused: impl FnOnce() + Send,
    ) -> Result<(), Failure> {
        if let Failure::Fault(fault) = &failure
            && let Some(next) = self.log_in_again(state, fault).await
        {
            on_refused();
            (state.connection, state.route) = (next, Route::Direct);
            return Ok(());
        }
        match failure {
            // Retries would fail until the slot has moved.
            Failure::NotNow(fault) if state.call.has_substitute && are_apart(&fault) => {
                Err(Failure::Fault(Fault {
                    permanent: true,
                    ..fault
                }))
            }
            Failure::Redirected(to, _) if state.redirections < MAX_REDIRECTIONS => {
                on_refused();
                self.follow_redirection(state, &to).await
            }
            Failure::Redirected(..) | Failure::NotNow(_) => {
                on_refused();
                self.back_off(state, failure).await
            }
            _ => Err(self.explain(state, failure).await),
        }
    }

    /// Waits for a connection with fresh credentials if `fault` is a missing permission, at most
    /// once per call. Returns that connection if the script can safely be sent again.
    async fn log_in_again(
        &self,
        state: &mut CallState<'_>,
        fault: &Fault,
    ) -> Option<Arc<Connection>> {
        if state.has_logged_in_again || !state.connection.health.set_outdated_by(fault) {
            return None;
        }
        state.has_logged_in_again = true;
        let time_left = state.deadline.saturating_duration_since(Instant::now());
        let limit = state.deadline - TIME_AFTER_LOGIN.min(time_left / 2);
        let (old, key) = (&state.connection, state.key());
        let next = self.router.replacement_of(old, key, state.choice, limit);
        let next = next.await?;
        // The server checks the keys before it runs a script, so any call can be repeated.
        if is_about_a_key(fault) {
            return Some(next);
        }
        // Part of the script has run. Callers that may repeat it do so if the connection is broken.
        old.health.set_broken("its user lacks a permission");
        None
    }

    /// Switches to the cluster node named in a `MOVED` or `ASK` reply.
    async fn follow_redirection(
        &self,
        state: &mut CallState<'_>,
        to: &Redirection,
    ) -> Result<(), Failure> {
        state.redirections += 1;
        state.route = Route::after(to);
        let (key, from) = (state.key(), &state.connection);
        let (choice, deadline) = (state.choice, state.deadline);
        state.connection = self.router.follow(key, to, from, choice, deadline).await?;
        Ok(())
    }

    /// Pauses while a cluster cannot serve the keys, then looks up their node again. Returns
    /// `failure` if there is no time left for a retry.
    async fn back_off(&self, state: &mut CallState<'_>, failure: Failure) -> Result<(), Failure> {
        if !self.router.wait_to_retry(state.deadline).await {
            return Err(failure);
        }
        state.redirections = 0;
        state.route = Route::Direct;
        let next = self.router.get(state.key(), state.choice, state.deadline);
        state.connection = next.await?;
        Ok(())
    }

    /// Adds the likely cause to a failure that is not retried, and records whether it shows that
    /// the server assigns keys to slots.
    async fn explain(&self, state: &CallState<'_>, failure: Failure) -> Failure {
        let (connection, keys) = (&state.connection, state.call.keys);
        if let Failure::Fault(fault) = &failure
            && let Err(refusal) = self.learn_of_slots(connection, keys, fault)
        {
            return refusal.into();
        }
        name_refused_keys(connection, keys, failure, state.deadline).await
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
