//! Negotiates the protocol of a new connection.
//!
//! Over RESP2, a holder notices a restart later than its rivals on RESP3 expect, so we only use it on proof
//! that RESP3 is not available:
//!
//! - The URL asks for it.
//! - The server refuses `HELLO` with a message that we recognize. We remember that for
//!   [`RETRY_AFTER`], or until it answers a RESP2 connection with an error.
//! - `HELLO` fails in another way, and then fails again on a RESP2 connection that has just worked.
//! - The server closes two connections in a row while we are enabling pushes. The second one
//!   subscribes one step at a time. See [`Publish`].
//!
//! The last two can still be a coincidence, so their connection is provisional, and neither counts once
//! RESP3 has worked. Any other failure is an outage.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::ProtocolVersion;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::push::MissingPush;
use crate::backend::redis::dial::auth::say_hello;
use crate::backend::redis::dial::connector::{Connector, Target};
use crate::backend::redis::dial::subscribe::{Publish, SubscribeOutcome};
use crate::backend::redis::errors::class::{Resp3Refusal, is_protocol_mismatch};
use crate::backend::redis::errors::server_error::ServerError;
use crate::error::Fault;
use crate::telemetry::throttle::Throttle;

/// How long to wait before trying again what a server has refused, in case it has been upgraded.
pub(super) const RETRY_AFTER: Duration = Duration::from_hours(1);

/// What a connector knows about the protocols at its address.
#[derive(Default)]
pub(super) struct Protocols {
    has_accepted_hello: AtomicBool,
    /// Whether a RESP3 connection has got through its whole setup.
    has_completed_setup: AtomicBool,
    /// Until this time, the server is assumed not to support RESP3.
    resp2_until: Mutex<Option<Instant>>,
    /// Whether any connection has stayed open during its first look.
    pub(super) has_survived_look: AtomicBool,
    /// Until this time, the server is assumed to close a connection that looks.
    pub(super) hangs_up_until: Mutex<Option<Instant>>,
    /// Throttles the warning that the server does not support user names.
    pub(super) user_warning: Throttle,
}

/// The reason a RESP3 connection could not be opened.
enum Resp3Error {
    /// The server is known not to offer RESP3, for this reason.
    Refused(&'static str),
    /// `HELLO` got an unknown error, or the connection was closed.
    HelloFailed(Fault),
    /// The connection was closed later in its setup.
    HungUp(Fault),
    /// The failure was unrelated to the protocol.
    Fault(Fault),
}

impl From<Fault> for Resp3Error {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl Connector {
    /// Opens a connection with the best protocol that the server supports.
    pub(super) async fn open_with_best_protocol(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Connection, Fault> {
        use Resp3Error::{HelloFailed, HungUp, Refused};

        let settings = target.dialler.info.redis_settings();
        let resp2 = || self.open_resp2(target, deadline);
        if settings.protocol() == ProtocolVersion::RESP2 {
            return Ok(self.fall_back_to(resp2().await?, "the url asks for RESP2"));
        }
        if *self.protocols.resp2_until.lock() > Some(Instant::now()) {
            match resp2().await {
                // The server may require RESP3 by now, as Envoy can.
                Err(fault) if fault.is_error_reply() => *self.protocols.resp2_until.lock() = None,
                opened => return opened,
            }
        }
        let known = &self.protocols;
        let provisional = |mut connection: Connection, why| {
            connection.is_provisional = true;
            Ok(self.fall_back_to(connection, why))
        };
        let mut outcome = self.open_resp3(target, Publish::Pipelined, deadline).await;
        let may_lack_hello = || !known.has_accepted_hello.load(Ordering::Relaxed);
        if matches!(outcome, Err(HelloFailed(_))) && may_lack_hello() {
            let mut connection = resp2().await?;
            if !say_hello(&connection, settings, deadline).await? && may_lack_hello() {
                if connection.is_broken() {
                    connection = resp2().await?;
                }
                return provisional(connection, "the server does not accept HELLO");
            }
            known.has_accepted_hello.store(true, Ordering::Relaxed);
        }
        let has_hung_up = matches!(outcome, Err(HungUp(_)));
        if let Err(HelloFailed(_) | HungUp(_)) = outcome {
            let retry = self.open_resp3(target, Publish::IfConfirmed, deadline);
            outcome = retry.await;
        }
        match outcome {
            Ok(connection) => {
                known.has_accepted_hello.store(true, Ordering::Relaxed);
                known.has_completed_setup.store(true, Ordering::Relaxed);
                known.has_survived_look.store(true, Ordering::Relaxed);
                Ok(connection)
            }
            Err(Refused(why)) => {
                let connection = resp2().await?;
                *self.protocols.resp2_until.lock() = Some(Instant::now() + RETRY_AFTER);
                Ok(self.fall_back_to(connection, why))
            }
            Err(HungUp(_)) if has_hung_up && !known.has_completed_setup.load(Ordering::Relaxed) => {
                let why = "the server closes RESP3 connections during their setup";
                provisional(resp2().await?, why)
            }
            Err(HelloFailed(fault) | HungUp(fault) | Resp3Error::Fault(fault)) => Err(fault),
        }
    }

    /// Tells the operator what a RESP2 connection lacks, and returns it.
    fn fall_back_to(&self, connection: Connection, cause: &'static str) -> Connection {
        self.subscriber.warn(MissingPush::All, cause);
        connection
    }

    async fn open_resp3(
        &self,
        target: &Target,
        publish: Publish,
        deadline: Instant,
    ) -> Result<Connection, Resp3Error> {
        const UNSUPPORTED: &str = "the server does not support RESP3";
        loop {
            let settings = target.dialler.info.redis_settings().clone();
            let (has_password, db) = (settings.password().is_some(), settings.db());
            // redis-rs would send `SELECT` and `CLIENT SETINFO` along with `HELLO`, and report a hang-up
            // on any of them in the same way, even if `HELLO` has got an error that explains it.
            let settings = settings.set_db(0).set_skip_set_lib_name();
            let connected = self.connect(target, settings, true, deadline).await?;
            let mut connection = connected.map_err(|error| match Resp3Refusal::of(&error) {
                Some(Resp3Refusal::Known) => Resp3Error::Refused(UNSUPPORTED),
                Some(Resp3Refusal::Forbidden) => Resp3Error::Refused(
                    "RESP3 needs the permission +hello for the default user, even if that user is off",
                ),
                Some(Resp3Refusal::Other) => Resp3Error::HelloFailed(self.fault(error)),
                // The server ignored the password in `HELLO`. Older versions of Envoy only accept
                // `AUTH` until the client has logged in.
                None if has_password && ServerError::parse(&error) == ServerError::NotLoggedIn => {
                    Resp3Error::Refused(UNSUPPORTED)
                }
                None => self.fault(error).into(),
            })?;
            if !self.endpoint.wants_pushes() {
                return Ok(connection);
            }
            let enabling = self
                .subscriber
                .enable_pushes(&mut connection, db, publish, deadline);
            match enabling.await {
                // Reconnect, this time without subscribing.
                Ok(SubscribeOutcome::Dropped) => {}
                Ok(_) => return Ok(connection),
                Err(fault) if is_protocol_mismatch(&fault) => {
                    return Err(Resp3Error::HungUp(fault));
                }
                Err(fault) => return Err(fault.into()),
            }
        }
    }
}
