//! Sends the first attempt to acquire a lock, and tracks every request that may set a lock key.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::batch::BatchOp;
use crate::backend::redis::dial::distinct_servers::DuplicateServer;
use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::{Argument, Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::{CallProgress, ScriptCall};
use crate::backend::redis::server::in_doubt::InDoubtRequest;
use crate::backend::redis::server::reply::{Reply, holder_uuid, remaining};
use crate::backend::{Attempt, Claim, Fences};
use crate::error::Fault;
use crate::types::kind::{Demand, Kind};

// Reply codes of `acquire.lua`, `acquire_member.lua` and `shared_acquire.lua`.
const TAKEN: i64 = 0;
const GRANTED: i64 = 1;
const SECOND_NAME: i64 = 2;
const BAD_COUNTER: i64 = 3;
const GRANT_LOST: i64 = 4;

impl Server {
    pub(crate) async fn acquire_mutex(
        &self,
        claim: &Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<Attempt, Fault> {
        // Also declare the keys that only the release uses, so that a user who couldn't release the
        // lock can't acquire it either.
        let (script, keys): (_, &[_]) = match self.mode {
            ServerMode::Standalone => (Script::Acquire, &claim.key.mutex_keys()),
            ServerMode::Quorum => (Script::AcquireMember, &claim.key.quorum_keys()),
        };
        let all_arguments = [
            Argument::Text(&claim.value),
            Argument::Number(claim.ttl_millis()),
            Argument::Number(fences.first),
            Argument::Number(fences.last()),
        ];
        // Omitting an argument saves the server about as much time as one command in the script.
        let arguments = match fences.count {
            1 => &all_arguments[..3],
            _ => &all_arguments[..],
        };
        let mut deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Own;
        let connection = self.router.get(keys[0], choice, deadline).await?;
        let in_flight = connection.batches.begin();
        let mut request = self.in_doubt.begin(slice::from_ref(claim));
        let mut batch_reply = None;
        if fences.count == 1 && in_flight.is_busy {
            deadline += self.ensure_may_send(script, &connection, deadline).await?;
            request.on_send(&connection);
            let op = BatchOp::Acquire {
                floor: fences.first,
            };
            batch_reply = self.run_in_batch(&connection, claim, op, deadline).await?;
        }
        let reply = match batch_reply {
            Some(reply) => reply,
            None => {
                let call = ScriptCall::new(script, keys, arguments);
                self.send_acquire_on(connection, &mut request, call, deadline)
                    .await?
            }
        };
        let attempt = finish_attempt(&reply, request, fences, deadline);
        let attempt = attempt.await?;
        if let Attempt::NotGranted { .. } = attempt {
            self.ensure_not_a_counter(&claim.key, timeout).await?;
        }
        Ok(attempt)
    }

    pub(crate) async fn acquire_shared(
        &self,
        claim: &Arc<Claim>,
        demand: Demand,
        fences: Fences,
        timeout: Duration,
    ) -> Result<Attempt, Fault> {
        let deadline = Instant::now() + timeout;
        let keys = claim.key.shared();
        let arguments = [
            Argument::Text(&claim.value),
            Argument::Number(claim.ttl_millis()),
            Argument::Number(fences.first),
            Argument::Number(fences.count),
            Argument::Number(demand.weight),
            Argument::Number(demand.limit),
        ];
        let call = ScriptCall {
            takes_data_age: claim.kind == Kind::Reader,
            ..ScriptCall::new(Script::SharedAcquire, &keys, &arguments)
        };
        let (reply, request) = self
            .send_acquire(slice::from_ref(claim), call, timeout)
            .await?;
        if let [Value::Int(GRANT_LOST), _] = reply.items() {
            let fault = self.refuse_lost_grant(&reply.connection, claim, timeout);
            return Err(fault.await);
        }
        finish_attempt(&reply, request, fences, deadline).await
    }

    /// Calls a script that may set the keys of one or more locks of the same kind.
    ///
    /// The request stays in doubt until the caller has parsed the reply and called `mark_replied`.
    pub(in crate::backend) async fn send_acquire<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        call: ScriptCall<'_>,
        timeout: Duration,
    ) -> Result<(Reply, InDoubtRequest<'a>), Fault> {
        let deadline = Instant::now() + timeout;
        let choice = ConnectionChoice::Own;
        let connection = self.router.get(call.keys[0], choice, deadline).await?;
        let mut request = self.in_doubt.begin(claims);
        let reply = self
            .send_acquire_on(connection, &mut request, call, deadline)
            .await?;
        Ok((reply, request))
    }

    /// Like [`send_acquire`](Self::send_acquire), but uses the given connection.
    pub(super) async fn send_acquire_on(
        &self,
        connection: Arc<Connection>,
        request: &mut InDoubtRequest<'_>,
        call: ScriptCall<'_>,
        deadline: Instant,
    ) -> Result<Reply, Fault> {
        let claims = request.claims;
        let mut was_refused = false;
        let on_progress = |progress: CallProgress<'_>| {
            was_refused = matches!(progress, CallProgress::Refused);
            match progress {
                CallProgress::Sending(connection) => request.on_send(connection),
                CallProgress::Refused => request.on_refusal(),
                // The request stays in doubt until the caller has parsed the reply.
                CallProgress::Replied => {}
            }
        };
        let choice = ConnectionChoice::Own;
        let called = self.call_on(connection, choice, call, deadline, on_progress);
        match called.await {
            Ok(reply) => Ok(reply),
            Err(failure) => {
                let timeout = deadline.saturating_duration_since(Instant::now());
                let keys: Vec<_> = claims.iter().map(|claim| &claim.key).collect();
                let fault = self.explain_wrong_type(&keys, claims[0].kind, failure, timeout);
                let fault = Box::pin(fault).await;
                if was_refused && !self.in_doubt.contains_any(claims) {
                    return Err(fault.with_nothing_set());
                }
                Err(fault)
            }
        }
    }
}

/// Parses the reply to an acquire. A grant that the replicas have not confirmed stays in doubt, so
/// that it is undone if the caller gives up (P10).
async fn finish_attempt(
    reply: &Reply,
    request: InDoubtRequest<'_>,
    wanted: Fences,
    deadline: Instant,
) -> Result<Attempt, Fault> {
    let claim = &request.claims[0];
    let granted = granted_fences(reply, wanted);
    (reply.connection.replicas).set_taken(claim.key.name(), granted.is_none());
    let attempt = match granted {
        Some(fences) => Ok(Attempt::Granted {
            fences,
            deadline: reply.confirm(deadline).await?.lease_deadline(claim),
        }),
        None => parse_refusal(reply, claim),
    };
    request.mark_replied();
    attempt
}

/// Returns the fencing tokens that an attempt reserved, or `None` if the lock was not granted.
fn granted_fences(reply: &Reply, wanted: Fences) -> Option<Fences> {
    match reply.items() {
        [Value::Int(GRANTED)] => Some(wanted),
        [Value::Int(GRANTED), Value::Int(first)] => Some(wanted.granted_from(*first)),
        _ => None,
    }
}

/// Parses the reply to an attempt that was not granted.
fn parse_refusal(reply: &Reply, claim: &Claim) -> Result<Attempt, Fault> {
    match reply.items() {
        [Value::Int(TAKEN), Value::Int(ttl), holder @ ..] => Ok(Attempt::NotGranted {
            ttl: remaining(*ttl),
            holder: holder_uuid(holder),
        }),
        [Value::Int(SECOND_NAME), _] => Err(DuplicateServer::fault(reply.connection.server())),
        [Value::Int(BAD_COUNTER), _] => Err(reply.bad_counter(claim)),
        _ => Err(reply.unexpected()),
    }
}
