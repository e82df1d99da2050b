//! Opens connections to a server, with the [protocol](super::protocol) that it supports.
//!
//! # Timeouts
//!
//! Opening a connection takes three to five round trips, and one more if we wait for
//! replicas. It is given at least [`MIN_FIRST_CONNECT_TIMEOUT`], even if its callers
//! have less time. Slow DNS [lookups](super::lookups) do not count against that.
//!
//! An attempt can hang, for example because its first packet was lost or the credentials provider
//! is blocking. If an attempt takes much longer than the last successful one, we start another
//! concurrently and use the result of whichever finishes first. These [`extra_attempts`] are
//! rate-limited. The comparison allows for the fastest DNS lookups so far rather than the last ones,
//! which may have been made during an outage.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, ProtocolVersion, RedisConnectionInfo,
    RedisError,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::health::Health;
use crate::backend::redis::connection::login::{Login, LoginRefusals};
use crate::backend::redis::connection::looks::{Inspector, Looks};
use crate::backend::redis::connection::push::PushReceiver;
use crate::backend::redis::connection::replicas::automatic::Masters;
use crate::backend::redis::connection::replicas::{ReplicaWait, Setting};
use crate::backend::redis::dial::auth::explain_missing_colon;
use crate::backend::redis::dial::endpoint::{self, Endpoint};
use crate::backend::redis::dial::extra_attempts;
use crate::backend::redis::dial::lookups::Lookups;
use crate::backend::redis::dial::protocol::Protocols;
use crate::backend::redis::dial::scheme;
use crate::backend::redis::dial::settings::{ConnectOptions, await_provider};
use crate::backend::redis::dial::stream::Dialler;
use crate::backend::redis::dial::subscribe::Subscriber;
use crate::backend::redis::errors::class::{
    fault_of, is_login_refused, is_not_resp, is_permanent_connect_error,
};
use crate::backend::redis::errors::server_error::ServerError;
use crate::backend::redis::vetting::address::{Address, until_expired};
use crate::backend::{MIN_FIRST_CONNECT_TIMEOUT, PushListener};
use crate::error::Fault;
use crate::telemetry::throttle::Throttle;

/// The capacity of the redis-rs queue of requests waiting to be written.
///
/// The queue must never fill up. A request that had to wait for room could be overtaken by the
/// release that undoes it, which would leak the key (P10). Unused capacity takes no memory.
const MAX_QUEUED_REQUESTS: usize = Semaphore::MAX_PERMITS;
/// Concurrent requests are coalesced into writes of up to about this many bytes.
const MAX_WRITE_BYTES: usize = 64 * 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// The minimum time before a connection attempt is considered to be hanging.
const MIN_HANG_TIME: Duration = Duration::from_millis(250);
/// The delay between attempts doubles up to this limit. It can be longer if connecting usually
/// takes longer, or if all attempts have been hanging for several times this long.
const MAX_ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// The most recently assigned connection ID. IDs are unique within the process, because claims use
/// them to refer to connections.
static LAST_CONNECTION_ID: AtomicU64 = AtomicU64::new(0);

/// Opens connections to one server.
pub(crate) struct Connector {
    /// The connection settings. The endpoint may override the address.
    info: ConnectionInfo,
    pub(crate) endpoint: Arc<dyn Endpoint>,
    /// The server's name, for messages. If the server can change, this is the initial name.
    pub(crate) server: Arc<str>,
    pub(crate) listener: Arc<dyn PushListener>,
    pub(crate) options: ConnectOptions,
    pub(crate) lookups: Lookups,
    /// An attempt that takes longer than this, not counting slow lookups, is probably hanging. This
    /// is `None` until the first successful connection.
    hang_threshold: Mutex<Option<Duration>>,
    pub(super) protocols: Protocols,
    pub(super) subscriber: Subscriber,
    /// Whether the error that `fault` last converted in this outage was an answer in another protocol.
    /// A call often runs out of time during the next attempt, and its error should still name that cause.
    had_foreign_answer: AtomicBool,
    login_refusals: Arc<LoginRefusals>,
    inspector: Arc<Inspector>,
    /// The addresses and `run_id`s whose explicit grace period has been logged, for as long as one lasts.
    pub(super) reported_starts: Throttle<(Arc<str>, Option<String>)>,
    pub(super) masters: Arc<Masters>,
}

/// The address, credentials and TLS settings for one connection attempt.
pub(super) struct Target {
    server: Arc<str>,
    pub(super) dialler: Dialler,
    /// The addresses of the dialler's host.
    addresses: Vec<SocketAddr>,
    /// The time that was spent on slow DNS lookups.
    dns_delay: Duration,
    /// When the credentials were requested.
    requested_at: Instant,
}

impl Connector {
    pub(crate) fn new(
        info: ConnectionInfo,
        endpoint: Arc<dyn Endpoint>,
        listener: Arc<dyn PushListener>,
        options: ConnectOptions,
    ) -> Arc<Self> {
        let settings = info
            .tcp_settings()
            .clone()
            .set_nodelay(true)
            .set_keepalive(redis::io::tcp::socket2::TcpKeepalive::new().with_time(KEEP_ALIVE));
        let named = || endpoint::describe_server(&*endpoint, &info.addr().to_string(), info.addr());
        let login_refusals = LoginRefusals::new(options.credentials.is_some());
        let server = endpoint.current_server().unwrap_or_else(named);
        let longest_grace = until_expired(options.safety.restart_grace.unwrap_or_default(), 0);
        Arc::new_cyclic(|this: &Weak<Self>| Self {
            subscriber: Subscriber::new(Arc::clone(&server), Arc::clone(&endpoint)),
            server,
            inspector: Arc::new(Inspector {
                timeout: options.command_timeout,
                safety: options.safety,
                layout: Arc::clone(&options.layout),
                ..Inspector::default()
            }),
            masters: Arc::new(Masters::new(
                Weak::clone(this) as _,
                endpoint.monitors().is_some(),
                options.command_timeout,
                Arc::clone(&options.layout),
            )),
            info: info.set_tcp_settings(settings),
            endpoint,
            listener,
            lookups: Lookups::new(&options.resolver),
            options,
            hang_threshold: Mutex::default(),
            protocols: Protocols::default(),
            reported_starts: Throttle::every(longest_grace + Duration::from_secs(2)),
            had_foreign_answer: AtomicBool::new(false),
            login_refusals: Arc::new(login_refusals),
        })
    }

    /// Returns the name of the server currently in use, for messages.
    pub(crate) fn current_server(&self) -> Arc<str> {
        let current = self.endpoint.current_server();
        current.unwrap_or_else(|| Arc::clone(&self.server))
    }

    /// Returns `true` if the current server can be replaced by another. In that case, we only
    /// accept a server that is a master.
    pub(crate) fn can_fail_over(&self) -> bool {
        self.endpoint.current_server().is_some()
    }

    /// Returns `true` if the address came from Sentinel or a cluster, rather than from the user.
    pub(crate) fn is_announced(&self) -> bool {
        self.endpoint.announced_by().is_some()
    }

    /// Returns `true` if the connection goes to the server that should currently be used.
    pub(crate) fn is_current(&self, connection: &Connection) -> bool {
        self.endpoint.is_current(connection.server())
    }

    /// Returns the timeout for connecting, not counting slow lookups.
    pub(crate) fn timeout(&self) -> Duration {
        self.options.command_timeout.max(MIN_FIRST_CONNECT_TIMEOUT)
    }

    /// Returns how long DNS delays a connection if each lookup is as fast as it has ever been.
    pub(crate) fn shortest_dns_delay(&self) -> Duration {
        // One sentinel is enough to find the master.
        let sentinels = self.endpoint.lookups().into_iter();
        let finding = sentinels.filter_map(Lookups::shortest_delay).min();
        finding.unwrap_or_default() + self.lookups.shortest_delay().unwrap_or_default()
    }

    /// Opens a connection that is driven by the current runtime.
    pub(crate) async fn open(&self) -> Result<Connection, Fault> {
        let began = Instant::now();
        let limit = self.timeout();
        let mut pause = self
            .hang_threshold
            .lock()
            .unwrap_or(MIN_FIRST_CONNECT_TIMEOUT);
        let mut wait = pause;
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.attempt(began + limit));
        loop {
            if let Ok(Some(opened)) = timeout(wait, attempts.next()).await {
                return opened;
            }
            // Read the delay again each time, because this attempt may show that DNS has recovered.
            let is_on_time =
                self.was_reached() && began.elapsed() < pause + self.shortest_dns_delay();
            if is_on_time || !extra_attempts::may_begin(self.current_server()) {
                wait = extra_attempts::INTERVAL;
                continue;
            }
            // This attempt must not time out before the first, which a slow lookup can prolong.
            attempts.push(self.attempt(Instant::now() + limit));
            pause = pause.max(MAX_ATTEMPT_PAUSE.min(2 * pause));
            // Each hanging attempt holds a socket, and `command_timeout` can be long, so the delay
            // also grows with the elapsed time.
            pause = pause.max(began.elapsed().min(limit) / 4);
            wait = pause;
        }
    }

    /// Makes one attempt to open a connection.
    async fn attempt(&self, deadline: Instant) -> Result<Connection, Fault> {
        let began = Instant::now();
        let target = self.target(deadline).await?;
        let deadline = deadline + target.dns_delay;
        let was_reached = self.was_reached();
        let opening = self.open_and_admit(&target, deadline);
        let opened = if self.is_address_proven() {
            opening.await
        } else {
            let (address, resolved) = (target.dialler.info.addr(), &target.addresses);
            scheme::check(&target.server, address, resolved, deadline, opening).await
        };
        if !opened.as_ref().is_err_and(Fault::is_timeout) {
            self.lookups.on_response();
        }
        let mut fault = match opened {
            Ok(connection) => {
                let took = began.elapsed().saturating_sub(target.dns_delay);
                *self.hang_threshold.lock() = Some(MIN_HANG_TIME.max(3 * took));
                self.had_foreign_answer.store(false, Ordering::Relaxed);
                return Ok(connection);
            }
            Err(fault) => self.on_failure(fault, &target.server, target.dialler.info.addr()),
        };
        // The provider may lag behind the server, so a rejected login is not immediately final.
        if was_reached && self.options.credentials.is_some() && is_login_refused(&fault) {
            fault.permanent = self.login(&target).on_refusal();
        }
        if self.options.credentials.is_none()
            && let Some(reason) = fault.reason()
        {
            fault = fault.because(explain_missing_colon(reason, &target.dialler.info));
        }
        Err(fault)
    }

    /// Tells the endpoint about a failed attempt, and adds the address's origin to the fault.
    fn on_failure(&self, mut fault: Fault, server: &Arc<str>, address: &ConnectionAddr) -> Fault {
        if !fault.permanent {
            self.endpoint.on_unavailable(server);
            Address::of(server).lock().last_outage = Some(std::time::Instant::now());
        }
        fault.server = endpoint::describe_server(&*self.endpoint, server, address);
        fault
    }

    /// Opens a connection, and checks that its server is acceptable.
    async fn open_and_admit(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Connection, Fault> {
        let connection = self.open_with_best_protocol(target, deadline).await?;
        if self.can_fail_over() {
            connection.ensure_master(deadline).await?;
        }
        if self.endpoint.wants_pushes() {
            self.set_grace(&connection, deadline).await?;
        }
        self.endpoint.admit(&connection, deadline).await?;
        if connection.replicas.is_explicit() {
            connection
                .refuse_fake_wait(self.was_reached(), deadline)
                .await?;
        }
        Ok(connection)
    }

    /// Returns `true` if a connection has ever been opened.
    pub(super) fn was_reached(&self) -> bool {
        self.hang_threshold.lock().is_some()
    }

    /// Returns `true` if a wrong port or scheme has been ruled out.
    pub(super) fn is_address_proven(&self) -> bool {
        self.was_reached() || self.endpoint.is_in_connected_cluster()
    }

    fn login(&self, target: &Target) -> Login {
        Login::new(&self.login_refusals, target.requested_at)
    }

    /// Determines the address, credentials and certificates to connect with.
    async fn target(&self, deadline: Instant) -> Result<Target, Fault> {
        let requested_at = Instant::now();
        let given = self.info.redis_settings();
        let settings = self.options.with_credentials(given, &self.server, deadline);
        let info = self.info.clone().set_redis_settings(settings.await?);
        let (server, info, dns_delay) = match self.endpoint.find(deadline).await? {
            Some(found) => (found.name, info.set_addr(found.address), found.dns_delay),
            None => (info.addr().to_string().into(), info, Duration::ZERO),
        };
        let deadline = deadline + dns_delay;
        let info = self.options.map_address(&*self.endpoint, info, &server)?;
        let dialler = Dialler::new(info, &self.options.tls);
        let dialler = await_provider(dialler, &server, deadline, "no certificate in time").await?;
        let address = dialler.info.addr();
        let resolved = self.lookups.resolve(&server, address, deadline).await;
        let resolved = resolved.map_err(|fault| self.on_failure(fault, &server, address))?;
        Ok(Target {
            server,
            dialler,
            addresses: resolved.addresses,
            dns_delay: dns_delay + resolved.delay,
            requested_at,
        })
    }

    /// Opens a stream with the given settings. The inner error comes from redis-rs, and may mean
    /// that we need to try a different protocol.
    pub(super) async fn connect(
        &self,
        target: &Target,
        settings: RedisConnectionInfo,
        will_look: bool,
        deadline: Instant,
    ) -> Result<Result<Connection, RedisError>, Fault> {
        let id = LAST_CONNECTION_ID.fetch_add(1, Ordering::Relaxed) + 1;
        let server = Arc::clone(&target.server);
        let health = Arc::new(Health::new(server, id, self.login(target)));
        let mut config = AsyncConnectionConfig::new()
            .set_pipeline_buffer_size(MAX_QUEUED_REQUESTS)
            .set_write_backpressure_boundary(MAX_WRITE_BYTES);
        let speaks_resp3 = settings.protocol() != ProtocolVersion::RESP2;
        let replicas = ReplicaWait::new(match self.endpoint.wants_pushes() {
            true => Setting::new(self.options.safety.replicas, will_look, &self.masters),
            false => Setting::Off,
        });
        if speaks_resp3 {
            config = config.set_push_sender(PushReceiver {
                health: Arc::clone(&health),
                listener: Arc::clone(&self.listener),
                replicas: Arc::clone(&replicas),
            });
        }
        let connecting = target.dialler.connect(&target.addresses, settings, config);
        match timeout_at(deadline, connecting).await {
            Ok(dialled) => Ok(dialled.map(|dialled| {
                let channel = self.subscriber.choose_channel();
                let looks = Looks::new(Arc::clone(&self.inspector), will_look);
                Connection::new(dialled, health, channel, speaks_resp3, replicas, looks)
            })),
            Err(_) => Err(self.timeout_fault(&target.server)),
        }
    }

    /// Returns the fault for a connection that did not open in time.
    pub(crate) fn timeout_fault(&self, server: &Arc<str>) -> Fault {
        let text = if self.had_foreign_answer.load(Ordering::Relaxed) {
            "no connection in time, and an earlier answer was not in the Redis protocol"
        } else {
            "no connection in time"
        };
        Fault::no_reply(server, text)
    }

    /// Converts a redis-rs error during connection setup into a `Fault`.
    pub(super) fn fault(&self, mut error: RedisError) -> Fault {
        let is_outage = self.is_address_proven() && is_not_resp(&error);
        self.had_foreign_answer.store(is_outage, Ordering::Relaxed);
        let is_permanent = is_permanent_connect_error(&error) && !is_outage;
        if ServerError::parse(&error) == ServerError::NotLoggedIn {
            let text = format!("a password is needed, as in redis://:PASSWORD@HOST/ ({error})");
            error = redis::make_extension_error("NOAUTH".to_owned(), Some(text));
        }
        fault_of(is_permanent, &self.current_server(), error)
    }
}
