//! Sends heartbeats, the requests that add a waiter to the queue in Redis and keep its place there.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::heartbeats::{GroupSender, Heartbeat};
use crate::backend::redis::router::ConnectionChoice;
use crate::backend::redis::script::{self, Argument, Script};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::in_doubt::InDoubtRequest;
use crate::backend::redis::server::reply::{Patience, Reply, holder_uuid, remaining};
use crate::backend::{Claim, Fences, HeartbeatReply, InheritedPlace, PushSupport, QueuePosition};
use crate::error::Fault;
use crate::types::kind::{Demand, Kind};
use crate::types::options::whole_millis;

// Reply codes of `enqueue.lua` and `shared_enqueue.lua`.
const WAITING: i64 = 0;
const GRANTED_NOW: i64 = 1;
const GRANTED_EARLIER: i64 = 2;
const BAD_COUNTER: i64 = 3;
const GRANT_LOST: i64 = 4;

impl Server {
    /// Adds the claim to the queue, or keeps its place if it is already there.
    pub(crate) async fn enqueue(
        &self,
        claim: &Arc<Claim>,
        place: Option<&InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> Result<HeartbeatReply, Fault> {
        let deadline = Instant::now() + timeout;
        let family = script::family(claim.kind);
        let keys = &claim.key.shared()[..family.keys];
        let choice = ConnectionChoice::Own;
        let mut connection = self.router.get(keys[0], choice, deadline).await?;
        let mut request = self.in_doubt.begin(slice::from_ref(claim));
        let heartbeat = Heartbeat::begin(&connection, claim);
        if let Some(heartbeat) = &heartbeat
            && heartbeat.is_crowded
            && claim.has_waited()
        {
            let grouped = self.enqueue_in_group(heartbeat, connection, &mut request, deadline);
            if let Some(reply) = grouped.await? {
                return self
                    .finish_heartbeat(&reply, request, fences, timeout, deadline)
                    .await;
            }
            // The master may have changed in the meantime.
            connection = self.router.get(keys[0], choice, deadline).await?;
        }
        let mut arguments = self.heartbeat_arguments(claim, fences);
        let behind = place.map_or_else(String::new, |place| place.behind.join("\n"));
        let takes_data_age = matches!(claim.kind, Kind::Reader | Kind::Writer);
        match place {
            Some(place) => arguments.extend([
                Argument::Number(place.since.elapsed().as_micros() as u64),
                Argument::Text(&place.predecessor),
                Argument::Text(&behind),
            ]),
            // The age of the data is appended, and has a fixed position.
            None if takes_data_age => arguments.extend([""; 3].map(Argument::Text)),
            None => {}
        }
        let call = ScriptCall {
            // Waiters for a shared lock don't need change notifications.
            wants_tracking: claim.kind == Kind::Mutex,
            takes_data_age,
            ..ScriptCall::new(family.enqueue, keys, &arguments)
        };
        let reply = self
            .send_acquire_on(connection, &mut request, call, deadline)
            .await?;
        self.finish_heartbeat(&reply, request, fences, timeout, deadline)
            .await
    }

    /// Sends a heartbeat as part of a group. Returns `None` if it has to be sent on its own (H2).
    async fn enqueue_in_group(
        &self,
        heartbeat: &Heartbeat,
        connection: Arc<Connection>,
        request: &mut InDoubtRequest<'_>,
        deadline: Instant,
    ) -> Result<Option<Reply>, Fault> {
        let claim = &request.claims[0];
        let delay = self.ensure_may_send(Script::SharedHeartbeats, &connection, deadline);
        let deadline = deadline + delay.await?;
        let data_age = (claim.kind == Kind::Reader).then(|| connection.data_age());
        let router = self.router.clone();
        let sender = GroupSender {
            scripts: Arc::clone(&self.scripts),
            clock: self.clock.clone(),
            data_age,
            is_failing_over: Box::new(move || router.failover_time_left().is_some()),
        };
        request.on_send(&connection);
        let Some((value, sent)) = heartbeat.send_in_group(claim, sender, deadline).await? else {
            request.on_refusal();
            return Ok(None);
        };
        Ok(Some(Reply {
            connection,
            sent,
            extra_time: Duration::ZERO,
            patience: Patience::Deadline,
            value,
            early_wait: None.into(),
        }))
    }

    /// Parses the reply to a heartbeat, and waits for the replicas if it grants the lock (P14).
    async fn finish_heartbeat(
        &self,
        reply: &Reply,
        request: InDoubtRequest<'_>,
        fences: Fences,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Fault> {
        let (claim, connection) = (&request.claims[0], &reply.connection);
        // A lock that came from a release is probably taken again by the time we ask for it next.
        let is_busy = matches!(reply.items(), [Value::Int(WAITING | GRANTED_EARLIER), ..]);
        connection.replicas.set_taken(claim.key.name(), is_busy);
        let outcome = match reply.items() {
            [
                Value::Int(granted @ (GRANTED_NOW | GRANTED_EARLIER)),
                Value::Int(first),
            ] => {
                let confirmed = reply.confirm(deadline).await?;
                // If the grant was published to this same connection, its message should have
                // arrived before this reply.
                let is_same_connection =
                    claim.pushes.replace_grant_connection(0) == connection.id();
                let was_published = *granted == GRANTED_EARLIER && connection.receives_grants;
                Ok(HeartbeatReply::Granted {
                    fences: fences.granted_from(*first),
                    deadline: confirmed.lease_deadline(claim),
                    by_release: was_published && is_same_connection,
                })
            }
            [
                Value::Int(WAITING),
                Value::Int(is_first),
                Value::Int(ttl),
                Value::Int(arrived),
                Value::Int(now),
                last_items @ ..,
            ] => {
                if claim.kind == Kind::Mutex {
                    self.ensure_not_a_counter(&claim.key, timeout).await?;
                }
                claim.pushes.replace_grant_connection(connection.id());
                let (first, first_arrival) = (*is_first == 1, arrived.unsigned_abs());
                // The server's clock may have been set back since the first waiter arrived.
                let waited = now.unsigned_abs().saturating_sub(first_arrival);
                Ok(HeartbeatReply::Waiting(QueuePosition {
                    first,
                    first_arrival,
                    wait_ahead: Duration::from_micros(if first { 0 } else { waited }),
                    ttl: remaining(*ttl),
                    holder: holder_uuid(last_items),
                    queue_length: match last_items {
                        [Value::Int(length)] => Some(length.unsigned_abs()),
                        _ => None,
                    },
                    push_support: self.push_support(connection, claim.kind),
                }))
            }
            [Value::Int(BAD_COUNTER), _] => Err(reply.bad_counter(claim)),
            [Value::Int(GRANT_LOST), _] => {
                let fault = self.refuse_lost_grant(connection, claim, timeout);
                return Err(fault.await);
            }
            _ => return Err(reply.unexpected()),
        };
        request.mark_replied();
        outcome
    }

    fn heartbeat_arguments<'a>(&self, claim: &'a Claim, fences: Fences) -> Vec<Argument<'a>> {
        let mut arguments = vec![
            Argument::Text(&claim.value),
            Argument::Number(fences.first),
            Argument::Number(whole_millis(claim.waiter_ttl())),
            Argument::Number(claim.ttl_millis()),
            Argument::Number(fences.count),
            // This timestamp is taken before sending, so it is earlier than the time at which the
            // server handles the heartbeat.
            Argument::Number(self.clock.now().nanos()),
        ];
        if let Some(Demand { weight, limit }) = claim.kind.demand() {
            arguments.extend([weight, limit].map(Argument::Number));
        }
        arguments.push(Argument::Channel);
        arguments
    }

    /// Returns the notifications that a waiter can rely on if its last heartbeat used this
    /// connection.
    fn push_support(&self, connection: &Connection, kind: Kind) -> PushSupport {
        // The disconnect may have been reported before the claim recorded this connection's ID, in
        // which case the waiter missed it and must not rely on pushes (P11).
        let is_broken = connection.is_broken();
        if is_broken || !connection.receives_grants || self.missing_pushes.are_unreliable() {
            return PushSupport::Nothing;
        }
        // Grants are the only notifications that shared locks use.
        if connection.has_tracking || kind != Kind::Mutex {
            PushSupport::All
        } else {
            PushSupport::Grants
        }
    }
}
