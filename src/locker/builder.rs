//! `Builder` and its settings. The methods that create the locker are in `mod.rs` and `start.rs`.

use std::time::Duration;

use crate::backend::redis::dial::endpoint::AddressMap;
use crate::config::credentials::Credentials;
use crate::config::provider::Provider;
use crate::config::safety::Safety;
use crate::config::tls::Certificates;
use crate::engine::Settings;
use crate::error::Error;
use crate::types::kind::Kind;
use crate::types::options::{
    COMMAND_TIMEOUT, COUNTER_TTL, FLUSH_TIMEOUT, MAX_DURATION, MIN_COUNTER_TTL, MIN_TTL, Options,
};
use crate::types::value::Owner;
use crate::util::dns::Resolver;

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
use crate::config::tls::ClientCertificate;

const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_RESTART_GRACE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A builder for creating a [`Locker`](crate::Locker) with custom settings.
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example() -> Result<(), redlease::Error> {
/// let locker = redlease::Locker::builder()
///     .owner("billing")
///     .prefix("lock:")
///     .ttl(Duration::from_secs(30)) // the default for this locker's locks
///     .connect("redis://127.0.0.1/")
///     .await?;
/// # Ok(()) }
/// ```
///
/// # Defaults
///
/// | setting | default | meaning |
/// |---|---|---|
/// | [`owner`](Self::owner) | `host/pid` | a human-readable label that is stored with each lock |
/// | [`prefix`](Self::prefix) | none | a string that is prepended to every key |
/// | [`command_timeout`](Self::command_timeout) | 1 s | the timeout for a single Redis command |
/// | [`flush_timeout`](Self::flush_timeout) | 1 s | how long dropping the last handle waits for pending releases |
/// | [`fencing_counter_ttl`](Self::fencing_counter_ttl) | 1 h | how long Redis remembers a lock's latest fencing token |
/// | [`restart_grace`](Self::restart_grace) | 2 s, best effort | how long to wait before acquiring locks on a restarted server |
/// | [`wait_for_replicas`](Self::wait_for_replicas) | one if there is one, best effort | how many replicas must confirm a lock before it is considered held |
/// | [`allow_eviction`](Self::allow_eviction) | `false` | whether to accept a server whose policy evicts held locks |
/// | `root_certificates` | the system's | the certificate authorities to trust for [TLS](crate::guide::deployments#tls) |
/// | `client_certificate`, `client_certificate_from` | none | the client certificate for mutual TLS |
/// | `certificate_name` | the host | the name to expect in the TLS certificate when connecting to an IP address |
/// | [`credentials`](Self::credentials) | none | a function that provides credentials, instead of taking them from the URL |
/// | [`address_map`](Self::address_map) | none | a function that translates the addresses announced by a cluster or by sentinels |
///
/// The remaining methods set defaults for the [`Lock` options](crate::Lock#options) of the same
/// name, and have the same default values. A value set here applies to every lock created by the
/// locker, unless the lock overrides it. All settings are validated when the locker is created.
///
/// # Connecting
///
/// The `connect`, `connect_client`, `quorum`, `sentinel` and `cluster` methods wait until Redis is
/// ready to use. Each of them has a `_lazily` variant that performs no I/O and does not need a
/// runtime. A lazy locker connects the first time you acquire a lock.
///
/// Creating a lazy locker for each kind of deployment:
///
/// ```
/// use redlease::{Locker, redis};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let one = Locker::builder().connect_lazily("redis://127.0.0.1/")?;
/// let client = redis::Client::open("redis://127.0.0.1/")?;
/// let one = Locker::builder().connect_client_lazily(client)?;
/// let quorum = Locker::builder().quorum_lazily(["redis://a/", "redis://b/", "redis://c/"])?;
/// let master = Locker::builder().sentinel_lazily(["redis://a/", "redis://b/"], "mymaster")?;
/// let cluster = Locker::builder().cluster_lazily(["redis://a/", "redis://b/"])?;
/// # drop((one, quorum, master, cluster));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it connects"]
pub struct Builder {
    /// Not validated until the locker is created.
    pub(super) settings: Settings,
}

impl Default for Builder {
    fn default() -> Self {
        let settings = Settings {
            owner: Owner::of_this_process(),
            prefix: String::new(),
            command_timeout: COMMAND_TIMEOUT,
            flush_timeout: FLUSH_TIMEOUT,
            credentials: None,
            certificates: Certificates::default(),
            address_map: None,
            resolver: Resolver::default(),
            counter_ttl: COUNTER_TTL,
            safety: Safety::default(),
            options: Options::default(),
        };
        Self { settings }
    }
}

impl Builder {
    /// Sets the owner label, which tells operators who holds a lock.
    ///
    /// The label appears in the output of `redis-cli GET key` and is returned by
    /// [`Lock::holder`](crate::Lock::holder). It must be 1 to 256 bytes long and must not contain
    /// control characters.
    ///
    /// The default is `host/pid`, the host name and ID of the current process.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder().owner("billing").in_memory()?;
    /// let lock = locker.mutex("lock:invoice:42");
    /// let _guard = lock.lock().await?;
    /// let holder = lock.holder().await?.expect("the lock is held");
    /// assert_eq!(holder.owner.as_deref(), Some("billing"));
    /// # Ok(()) }
    /// ```
    pub fn owner(mut self, label: impl Into<String>) -> Self {
        self.settings.owner = Owner::new(label.into());
        self
    }

    /// Sets a prefix that is prepended to every key.
    ///
    /// Use this to keep locks separate from your application's data. By default, there is no
    /// prefix. Changing it [renames every
    /// lock](crate::guide::maintenance#what-depends-on-a-locks-server-and-name).
    ///
    /// # Examples
    ///
    /// ```
    /// let locker = redlease::Locker::builder().prefix("app:").in_memory()?;
    /// assert_eq!(locker.mutex("invoice:42").key(), "app:invoice:42");
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.settings.prefix = prefix.into();
        self
    }

    /// Sets the timeout for a single Redis command.
    ///
    /// Choose a timeout that is longer than your usual round trip. A command that times out is
    /// retried when possible. A held lease [survives slower
    /// replies](crate::guide::failures#redis-is-slow), but your own calls do not. On a quorum, the
    /// timeout for acquiring a lock is capped at a quarter of its TTL.
    ///
    /// If you raise the timeout because of a slow link to a Sentinel deployment,
    /// [also wait for replicas](crate::guide::failures#a-failover-on-a-slow-link).
    ///
    /// Opening a connection is allowed 5 seconds even if this timeout is shorter. A command also
    /// gets extra time after the process has been paused, and up to 5 seconds more while it is
    /// queued behind commands whose replies are still arriving.
    ///
    /// The timeout must be between 1 ms and 24 hours. The default is 1 second.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().command_timeout(Duration::from_millis(300));
    /// ```
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.settings.command_timeout = timeout;
        self
    }

    /// Sets how long to wait for pending releases when the locker's last handle is dropped.
    ///
    /// The same timeout applies if the process exits while a handle still exists, except with
    /// `std::process::exit` on Windows, which does not wait. A timeout of zero disables the wait.
    /// The wait is shorter right after
    /// [losing a lock in an outage](crate::guide::shutting_down#exiting-after-losing-a-lock-in-an-outage).
    ///
    /// The timeout must be at most 24 hours. The default is 1 second.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().flush_timeout(Duration::ZERO); // never wait
    /// ```
    pub fn flush_timeout(mut self, timeout: Duration) -> Self {
        self.settings.flush_timeout = timeout;
        self
    }

    /// Sets a function that provides the credentials for each new connection.
    ///
    /// Use this for passwords that are rotated and for tokens that expire, such as IAM tokens. The
    /// credentials it returns replace any that are set in the URL or on the client, which are used
    /// by default.
    ///
    /// The returned future is polled on a separate thread, so it is allowed to block. It runs in
    /// the context of the runtime that owns the connection. This is either the caller's runtime or
    /// the watchdog's, which has I/O and time enabled.
    ///
    /// Open connections are not reauthenticated. If the server closes or logs out a connection when
    /// its token expires, the locker reconnects with a new token, and keeps its leases if that
    /// succeeds before they expire.
    ///
    /// All servers in a quorum or a cluster receive the same credentials. With Sentinel, the
    /// function provides the credentials for the master, and each sentinel's credentials come from
    /// its URL.
    ///
    /// # Failures
    ///
    /// The function has the same time limit as opening a connection (see
    /// [`command_timeout`](Self::command_timeout)), so if fetching a token is slow, fetch it in
    /// advance.
    ///
    /// If the function returns an error, panics or times out, the locker treats this as an outage.
    /// It calls the function again after a short delay. If the problem persists, acquires that need
    /// a new connection fail with [`Error::Unavailable`], with the function's error as the source.
    /// Open connections stay in use, but only until they break or stall, after which [leases may be
    /// lost](crate::guide::failures#new-connections-cannot-be-opened).
    ///
    /// If the server rejects the user name or password, acquires fail with [`Error::Refused`]. If
    /// that server has accepted this locker before, the function is first given 3 seconds to return
    /// updated credentials.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use redlease::{Credentials, Locker};
    ///
    /// # async fn new_token() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = Locker::builder()
    ///     .credentials(|| async {
    ///         let token = new_token().await?;
    ///         Ok::<_, std::io::Error>(Credentials::new(token).user("billing"))
    ///     })
    ///     .connect("redis://127.0.0.1/")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The [porting guide](crate::guide::porting#connecting) has an example that uses a fixed
    /// password.
    pub fn credentials<F, R, E>(mut self, provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.settings.credentials = Some(Provider::new(provider));
        self
    }

    /// Sets a function that translates the addresses announced by a cluster or by sentinels.
    ///
    /// Use this when your process cannot use the announced addresses directly, for example because
    /// the servers are behind NAT, run in containers, or have certificates that only contain a host
    /// name.
    ///
    /// The function is called with the announced host and port each time a connection is opened,
    /// and returns the address to connect to. It must not block. It is not applied to the addresses
    /// in the URLs that you provide.
    ///
    /// By default, the announced addresses are used unchanged.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// // All servers share one host name, and each has its own port.
    /// let locker = redlease::Locker::builder()
    ///     .address_map(|_host, port| ("redis.example".to_owned(), port))
    ///     .cluster(["redis://redis.example:10000/"])
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn address_map(
        mut self,
        map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static,
    ) -> Self {
        self.settings.address_map = Some(AddressMap::new(map));
        self
    }

    /// Sets how many replicas must confirm each lock, so that locks survive a failover.
    ///
    /// By default, a locker waits for one replica if its master has one, and continues without it
    /// while it can verify that the server is still the master. That prevents a second holder in
    /// [most failovers](crate::guide::production#what-the-defaults-do), but is no guarantee.
    ///
    /// With a `count` above zero, a lock is only considered acquired or renewed once that many
    /// replicas have confirmed the write through `WAIT`. Zero never waits for a replica. The setting
    /// has no effect on an in-memory locker.
    ///
    /// If `count` equals the number of replicas of each master, no failover or partition can give a
    /// lock to two holders. See [promise P14](crate::guide::promises) for the assumptions behind
    /// this, and for what a smaller count guarantees. Use this setting in every process, because
    /// one without it can hold a lock at the same time as one with it.
    ///
    /// # Cost
    ///
    /// Waiting for all replicas reduces availability. No lock can be acquired or renewed while any
    /// server is down, or after a failover until the old master has rejoined as a replica, which
    /// takes about 10 s with Sentinel. For this reason, prefer [waiting for one of two
    /// replicas](crate::guide::production#waiting-for-replicas).
    ///
    /// Each acquire and renewal also takes a round trip from the master to its
    /// replicas. The same applies to `adopt`, `into_lease`, `downgrade`, `commit`,
    /// and releases that leave the lock taken (`unlock_after` and `hold_at_least`).
    ///
    /// # When replicas do not confirm
    ///
    /// Replicas must confirm within a quarter of [`command_timeout`](Self::command_timeout), which
    /// gives them 250 ms by default, and at most 1 s. As long as fewer than `count` do, the master is
    /// treated as unavailable:
    ///
    /// * An acquire is retried for up to [`outage_limit`](crate::Lock::outage_limit). It then fails
    ///   with [`Error::Unavailable`], with a source such as "only 1 of 2 replicas confirmed". Other
    ///   callers see the lock as taken for up to about 3 s.
    /// * A renewal is retried for as long as the lease lasts. If the lease expires first, the lock
    ///   is lost, and its key can remain for one more TTL.
    /// * A `commit` fails with [`Error::Unavailable`]. Its commands have run, but a failover may
    ///   undo them.
    /// * A call can exceed its time limit, by about 1 s with the default timeout.
    ///
    /// # Errors
    ///
    /// With a `count` above zero, connecting fails with [`Error::Refused`] if `WAIT` is not allowed
    /// by the user's ACL, the server or a proxy, or if a proxy is found to fake its reply. Having
    /// too few replicas does not make connecting fail. Such a count cannot be used with a quorum,
    /// where connecting fails with [`Error::Invalid`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder()
    ///     .wait_for_replicas(1)
    ///     .cluster(["redis://redis-a/"])
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn wait_for_replicas(mut self, count: u32) -> Self {
        self.settings.safety.replicas = Some(count);
        self
    }

    /// Sets how long a lock's fencing counter is kept in Redis after it was last used.
    ///
    /// The counter is a small key stored alongside the lock. The guide explains [how much memory
    /// the counters use](crate::guide::data#memory).
    ///
    /// Once a counter has expired, the next token is derived from the time, so the order of the
    /// tokens [depends on the clocks](crate::guide::promises#p8-fencing).
    ///
    /// The TTL must be between 5 minutes and 100 years. The default is 1 hour. All processes that
    /// share locks should use the same value. The setting has no effect on an in-memory locker.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().fencing_counter_ttl(Duration::from_secs(5 * 60));
    /// ```
    pub fn fencing_counter_ttl(mut self, ttl: Duration) -> Self {
        self.settings.counter_ttl = ttl;
        self
    }

    /// Avoids acquiring locks on a server until it has been running for `longest_ttl`.
    ///
    /// This grace period prevents a restart that loses data from giving a lock to two holders (see
    /// [promise P15](crate::guide::promises)). Without this setting, a locker only [waits for 2
    /// seconds](crate::guide::production#what-the-defaults-do), which is enough for holders that
    /// can reach the server to notice their loss. [`Duration::ZERO`] turns that off too, which is
    /// useful [in tests](crate::guide::testing#with-a-real-redis), and is the only value that turns
    /// off the short wait for a promoted replica. What follows applies to values above zero.
    ///
    /// Set `longest_ttl` to the longest [TTL](crate::Lock::ttl) used by any process that shares the
    /// locks, and enable the setting in all of those processes. The default TTL is 10 seconds.
    /// Using a longer TTL than `longest_ttl` for this locker, for one of its locks, or in a lease
    /// that it adopts fails with [`Error::Invalid`]. `longest_ttl` must be between 10 ms and 365
    /// days. On an in-memory locker, the only effect of this setting is that TTLs are checked
    /// against it.
    ///
    /// The grace period only protects locks that have a guard. If a lock is kept taken by
    /// [`hold_at_least`](crate::Lock::hold_at_least) or
    /// [`unlock_after`](crate::LockGuard::unlock_after) and the restart loses its key, the lock
    /// becomes free when the grace period ends.
    ///
    /// # During the grace period
    ///
    /// The grace period applies every time a server starts, including its first start and restarts
    /// that preserve all data. Because Redis reports its uptime in whole seconds, the period can
    /// last up to 1% plus 2 seconds longer than `longest_ttl`. During that time:
    ///
    /// * Connecting, renewing and releasing work as usual. A holder whose key survived the restart
    ///   keeps its lock.
    /// * [`lock`](crate::Lock::lock) waits, and the wait does not count towards
    ///   [`outage_limit`](crate::Lock::outage_limit). [`try_lock`](crate::Lock::try_lock) fails
    ///   immediately with [`Error::Unavailable`], whose source says how much of the grace period
    ///   remains. A call with a timeout fails with the same error if the timeout expires first.
    /// * Leases cannot be transferred to another process.
    ///   [`into_lease`](crate::LockGuard::into_lease) waits if the lease will outlast the grace
    ///   period. Otherwise, it fails immediately and releases the lock.
    ///   [`adopt`](crate::Locker::adopt) waits until the grace period ends, by which time any lease
    ///   from before the restart has expired.
    /// * The other masters in a cluster keep granting their locks, and the other servers in a
    ///   quorum keep voting.
    ///
    /// # Errors
    ///
    /// The locker sends one `INFO` command on each new connection to read the uptime. Connecting
    /// fails with [`Error::Refused`] if `INFO` is not allowed by the user's ACL, the server or a
    /// proxy, if the reply does not include the uptime, or if a proxy shards keys across several
    /// servers. In a quorum, such a server is treated as down.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder()
    ///     .restart_grace(Duration::from_secs(10)) // no lock has a longer TTL
    ///     .connect("redis://127.0.0.1/")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn restart_grace(mut self, longest_ttl: Duration) -> Self {
        self.settings.safety.restart_grace = Some(longest_ttl);
        self
    }

    /// Accepts a server whose `maxmemory-policy` is neither `noeviction` nor based on LRU, LFU or LRM.
    ///
    /// Once its memory is full, such a server evicts locks however recently they were renewed, which
    /// gives them two holders. By default, connecting to it and acquiring from it therefore fail with
    /// [`Error::Refused`]. Only allow it if an overlap is harmless. See [Sharing a
    /// server](crate::guide::production#sharing-a-server).
    ///
    /// # Examples
    ///
    /// ```
    /// let builder = redlease::Locker::builder().allow_eviction(true);
    /// ```
    pub fn allow_eviction(mut self, allow: bool) -> Self {
        self.settings.safety.allows_eviction = Some(allow);
        self
    }

    /// Sets the default TTL for this locker's locks.
    ///
    /// See [`Lock::ttl`](crate::Lock::ttl) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let locker = redlease::Locker::builder().ttl(Duration::from_secs(30)).in_memory()?;
    /// let nightly = locker.mutex("lock:nightly"); // 30 s
    /// let short = locker.mutex("lock:short").ttl(Duration::from_secs(2));
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.options.ttl = ttl;
        self
    }

    /// Sets the default interval at which the watchdog renews leases.
    ///
    /// The interval must be valid for the TTL of every lock, including locks that override the TTL.
    /// See [`Lock::renew_every`](crate::Lock::renew_every) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().renew_every(Duration::from_secs(1));
    /// ```
    pub fn renew_every(mut self, interval: Duration) -> Self {
        self.settings.options.renew_every = Some(interval);
        self
    }

    /// Sets the default limit on how long a guard can be held.
    ///
    /// An individual lock cannot remove this limit, but it can override it with another value, such
    /// as 100 years. See [`Lock::max_hold`](crate::Lock::max_hold) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().max_hold(Duration::from_secs(3600));
    /// ```
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.settings.options.max_hold = Some(limit);
        self
    }

    /// Sets whether the watchdog renews leases by default.
    ///
    /// See [`Lock::auto_renew`](crate::Lock::auto_renew) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// let builder = redlease::Locker::builder().auto_renew(false); // call `renew()` instead
    /// ```
    pub fn auto_renew(mut self, renew: bool) -> Self {
        self.settings.options.auto_renew = renew;
        self
    }

    /// Sets the default for how long a lock can be handed directly between this locker's waiters.
    ///
    /// See [`Lock::handover_for`](crate::Lock::handover_for) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// // Always go through Redis.
    /// let builder = redlease::Locker::builder().handover_for(Duration::ZERO);
    /// ```
    pub fn handover_for(mut self, window: Duration) -> Self {
        self.settings.options.handover_for = window;
        self
    }

    /// Sets the default for how long an acquire keeps retrying while Redis is unreachable.
    ///
    /// See [`Lock::outage_limit`](crate::Lock::outage_limit) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().outage_limit(Duration::from_secs(2));
    /// ```
    pub fn outage_limit(mut self, limit: Duration) -> Self {
        self.settings.options.outage_limit = limit;
        self
    }

    /// Sets the default for how long `lock` and `run` wait for a lock that is taken.
    ///
    /// See [`Lock::wait_limit`](crate::Lock::wait_limit) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let locker = redlease::Locker::builder().wait_limit(Duration::from_secs(5)).in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn wait_limit(mut self, limit: Duration) -> Self {
        self.settings.options.wait_limit = Some(limit);
        self
    }

    /// Sets the default minimum time for which a lock stays taken.
    ///
    /// See [`Lock::hold_at_least`](crate::Lock::hold_at_least) for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let jobs = redlease::Locker::builder().hold_at_least(Duration::from_secs(60)).in_memory()?;
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn hold_at_least(mut self, time: Duration) -> Self {
        self.settings.options.hold_at_least = Some(time);
        self
    }

    /// Validates the settings and returns them.
    pub(crate) fn check(self) -> Result<Settings, Error> {
        let mut settings = self.settings;
        settings.options.restart_grace = settings
            .safety
            .restart_grace
            .filter(|grace| !grace.is_zero());
        let refuse = |problem: &str| Err(Error::invalid(None, problem));
        if settings.command_timeout < Duration::from_millis(1) {
            return refuse("command_timeout must be at least 1ms");
        }
        if settings.command_timeout > MAX_TIMEOUT {
            return refuse("command_timeout must be at most 24 hours");
        }
        if settings.flush_timeout > MAX_TIMEOUT {
            return refuse("flush_timeout must be at most 24 hours");
        }
        if !(MIN_COUNTER_TTL..=MAX_DURATION).contains(&settings.counter_ttl) {
            return refuse("fencing_counter_ttl must be from 5 minutes to 100 years");
        }
        if let Some(grace) = settings.options.restart_grace
            && !(MIN_TTL..=MAX_RESTART_GRACE).contains(&grace)
        {
            return refuse("restart_grace must be from 10ms to 365 days, or zero");
        }
        settings.options.check(None, Kind::Mutex)?;
        settings.owner.check()?;
        Ok(settings)
    }
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
impl Builder {
    /// Sets the certificate authorities (CAs) to trust, in PEM format.
    ///
    /// The PEM data can contain several certificates. They replace the default CAs, which are the
    /// system's, or Mozilla's if the `tls-webpki-roots` feature is enabled. When the system's CAs
    /// are used, newly installed ones are picked up without a restart. If the data is not in PEM
    /// format, the error explains how to convert it.
    ///
    /// This setting requires a `rediss://` URL or a client that uses TLS. With
    /// [`connect_client`](Self::connect_client), it replaces both the client's CAs and its client
    /// certificate.
    ///
    /// A server is trusted if its certificate is currently valid, was issued by one of the CAs, and
    /// matches the host in the URL. If the host is an IP address, the certificate must list it as
    /// an IP address. If a certificate starts being rejected while you hold a lock, the lock is not
    /// lost until its lease expires.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let locker = redlease::Locker::builder()
    ///     .root_certificates(std::fs::read("ca.pem")?)
    ///     .connect("rediss://redis.internal:6380/")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.settings.certificates.roots = Some(pem.into());
        self
    }

    /// Sets the client certificate and private key for mutual TLS, in PEM format.
    ///
    /// The key must not be encrypted. The client's certificate may be followed by intermediate
    /// certificates.
    ///
    /// This setting requires a `rediss://` URL or a client that uses TLS. With
    /// [`connect_client`](Self::connect_client), it replaces both the client's certificate and its
    /// CAs.
    ///
    /// By default, no client certificate is sent, so connecting to a server configured with
    /// `tls-auth-clients yes` fails with [`Error::Refused`](crate::Error::Refused).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let locker = redlease::Locker::builder()
    ///     .client_certificate(std::fs::read("client.pem")?, std::fs::read("client.key")?)
    ///     .connect("rediss://redis.internal:6380/")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn client_certificate(
        mut self,
        certificate_pem: impl Into<Vec<u8>>,
        key_pem: impl Into<Vec<u8>>,
    ) -> Self {
        let identity = (certificate_pem.into(), key_pem.into());
        self.settings.certificates.client = Some(ClientCertificate::Fixed(identity));
        self
    }

    /// Sets the name to expect in a server's certificate when connecting to an IP address.
    ///
    /// Use this when a cluster or sentinels announce servers by IP address, but the servers'
    /// certificates contain a host name. By default, the certificate must contain the IP address.
    ///
    /// This setting does not affect servers that are reached by host name. Their certificates must
    /// still contain that host name.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder()
    ///     .certificate_name("redis.example")
    ///     .cluster(["rediss://redis.example:10000/"])
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn certificate_name(mut self, name: impl Into<String>) -> Self {
        self.settings.certificates.server_name = Some(name.into());
        self
    }

    /// Sets a function that provides the client certificate and private key for each new
    /// connection.
    ///
    /// Use this for certificates that are rotated while your program is running. Both values must
    /// be in PEM format, as described for [`client_certificate`](Self::client_certificate).
    /// Connections that are already open keep their certificate. By default, no client certificate
    /// is sent.
    ///
    /// As with [`credentials`](Self::credentials), the function runs on a separate thread, so it
    /// can read files, and it has the same time limit as opening a connection. If it fails, the
    /// locker treats this as an outage and calls it again after a short delay. The same happens if
    /// the certificate and key do not match, for example because only one of the two files has been
    /// updated so far.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// use std::fs::read;
    ///
    /// let locker = redlease::Locker::builder()
    ///     .client_certificate_from(|| async {
    ///         Ok::<_, std::io::Error>((read("client.pem")?, read("client.key")?))
    ///     })
    ///     .connect("rediss://redis.internal:6380/")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn client_certificate_from<F, R, E>(mut self, provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<(Vec<u8>, Vec<u8>), E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let provider = Provider::new(provider);
        self.settings.certificates.client = Some(ClientCertificate::Provided(provider));
        self
    }
}
