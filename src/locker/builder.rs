//! `Builder`: the settings of a locker. The methods that make the locker are in `mod.rs` and `start.rs`.

use std::time::Duration;

use crate::backend::redis::pool::endpoint::AddressMap;
use crate::config::credentials::Credentials;
use crate::config::provider::Provider;
use crate::config::tls::Certificates;
use crate::error::Error;
use crate::types::kind::Kind;
use crate::types::options::{COUNTER_TTL, MAX_DURATION, MIN_COUNTER_TTL, MIN_TTL, Options};
use crate::types::value::Owner;
use crate::watchdog::Settings;

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
use crate::config::tls::ClientCertificate;

const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_RESTART_GRACE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Builds a [`Locker`](crate::Locker).
///
/// # Defaults
///
/// | setting | default | meaning |
/// |---|---|---|
/// | [`owner`](Self::owner) | `host/pid` | the label in the key, for people |
/// | [`prefix`](Self::prefix) | none | put before every key |
/// | [`command_timeout`](Self::command_timeout) | 1 s | how long one command to Redis may take |
/// | [`flush_timeout`](Self::flush_timeout) | 1 s | how long the drop of the last handle waits for releases |
/// | [`fencing_counter_ttl`](Self::fencing_counter_ttl) | 1 h | how long Redis remembers the last fencing token of a lock |
/// | [`restart_grace`](Self::restart_grace) | none | how long a server that has restarted grants no locks |
/// | [`wait_for_replicas`](Self::wait_for_replicas) | 0 | how many replicas must have a lock before it counts |
/// | `root_certificates` | the system's | the authorities that servers are trusted by, with [TLS](crate::guide::deployments#tls) |
/// | `client_certificate`, `client_certificate_from` | none | how this client identifies itself, with TLS |
/// | `certificate_name` | the host | the name in the certificate of a server that is reached at an IP address, with TLS |
/// | [`credentials`](Self::credentials) | none | a function that returns them; otherwise they are in the URL |
/// | [`address_map`](Self::address_map) | none | at which addresses the servers are reached that a cluster or sentinels announce |
///
/// The other settings are the options of [`Lock`](crate::Lock#options), with the same names and the
/// same defaults. A value that is set here applies to each lock of the locker that does not set its
/// own. The values are checked when the locker is made.
///
/// # Connecting
///
/// `connect`, `connect_client`, `quorum`, `sentinel` and `cluster` wait until Redis can be used.
/// Each has a `_lazily` form, which does no I/O and needs no runtime: the first acquire connects.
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
///     .ttl(Duration::from_secs(30)) // of each lock that sets no other
///     .connect("redis://127.0.0.1/")
///     .await?;
/// # Ok(()) }
/// ```
///
/// Lazily, for each kind of deployment:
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
    /// Checked when the locker is made.
    settings: Settings,
}

impl Default for Builder {
    fn default() -> Self {
        let settings = Settings {
            owner: Owner::of_this_process(),
            prefix: String::new(),
            command_timeout: Duration::from_secs(1),
            flush_timeout: Duration::from_secs(1),
            credentials: None,
            certificates: Certificates::default(),
            address_map: None,
            counter_ttl: COUNTER_TTL,
            options: Options::default(),
        };
        Self { settings }
    }
}

impl Builder {
    /// Sets the owner label, which `redis-cli GET key` and [`Lock::holder`](crate::Lock::holder)
    /// show.
    ///
    /// 1 to 256 bytes without control characters. Defaults to `host/pid` of this process.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let lock = redlease::Locker::builder().owner("billing").in_memory()?.mutex("lock:invoice:42");
    /// let _guard = lock.lock().await?;
    /// let holder = lock.holder().await?.expect("it is held");
    /// assert_eq!(holder.owner.as_deref(), Some("billing"));
    /// # Ok(()) }
    /// ```
    pub fn owner(mut self, label: impl Into<String>) -> Self {
        self.settings.owner = Owner::new(label.into());
        self
    }

    /// Sets a prefix for every key, which keeps locks apart from your data. Defaults to none.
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

    /// Sets how long one command to Redis may take.
    ///
    /// Opening a connection takes several round trips, so it may take 5 seconds even if this is
    /// shorter.
    ///
    /// A command also gets more time if the server is not the cause of the delay: after a pause of this
    /// process, and behind other commands whose replies keep coming (up to 5 seconds more).
    ///
    /// A command that takes longer is retried if possible. A renewal may take at most a third of the
    /// rest of the lease. From 1 ms to 24 hours; defaults to 1 second.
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

    /// Sets how long to wait for pending releases when a locker's last handle is dropped, or the process
    /// exits before that.
    ///
    /// Zero disables the wait. At most 24 hours; defaults to 1 second.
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

    /// Sets a function that provides the credentials whenever a connection is opened, in place of
    /// those in the URL or the client: for passwords that change and for tokens that expire, such
    /// as those of IAM.
    ///
    /// The function may take as long as opening a connection: see
    /// [`command_timeout`](Self::command_timeout). If it fails, panics or takes longer, that counts as
    /// an outage: it is called again after a short pause, leases are renewed over the open connections,
    /// and if the outage lasts, acquires fail with [`Error::Unavailable`], whose source is the function's
    /// error. If getting a token takes long, fetch it in advance.
    ///
    /// If the server rejects the user or password, acquires fail with [`Error::Refused`]. If that server
    /// has accepted the locker before, the function first gets 3 seconds to return the next credentials.
    /// A connection is replaced when it loses its login.
    ///
    /// The future is polled on a separate thread, so it may block. It runs within the runtime of the
    /// connection: the caller's or the watchdog's, which has I/O and time enabled. An open connection
    /// is not authenticated again: if the server closes it when its token expires, the next one is opened
    /// with a new token, and no lease is lost. A connection whose user loses a permission that a lock needs is
    /// replaced, too, at most once a second.
    ///
    /// All servers of a quorum or a cluster get the same credentials. With sentinels, the function
    /// provides the master's credentials; a sentinel's are in its URL.
    ///
    /// None by default: the credentials are in the URL or the client.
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
    /// [Porting](crate::guide::porting#connecting) has an example with a fixed password.
    pub fn credentials<F, R, E>(mut self, provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.settings.credentials = Some(Provider::new(provider));
        self
    }

    /// Sets a function that maps the addresses that a cluster or sentinels announce to those at
    /// which this process reaches the servers: for clusters behind an address translation, in
    /// containers, or with certificates that contain only a name.
    ///
    /// It gets the host and the port whenever a connection is opened, and must not block. Addresses
    /// that are in the URLs are used as they are.
    ///
    /// None by default: servers are reached at the addresses that are announced.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// // The servers share a name, and have a port each.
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

    /// Makes locks survive a failover: a lock counts as acquired or renewed only when `count` replicas
    /// of its master have confirmed that, by `WAIT`.
    ///
    /// With `count` equal to the number of replicas of each master, no failover or partition gives a
    /// lock to two holders. [Promise P14](crate::guide::promises) has the assumptions, and says what a
    /// smaller count gives. Processes with and without this setting can share locks, but only the
    /// locks of the former are protected.
    ///
    /// The price of waiting for all replicas: no lock is granted or renewed while any server is down, nor after a
    /// failover until the former master is a replica, which takes Sentinel about 10 s. So [the
    /// guide](crate::guide::deployments#failovers-and-restarts) waits for one of two.
    ///
    /// Waiting costs a second round trip, and one to the replicas, for each acquisition and renewal. The
    /// same goes for `adopt`, `into_lease`, `downgrade`, `commit`, and a release that leaves the lock taken
    /// (`unlock_after`, `hold_at_least`). A commit also counts as a change of the lock's key, which the
    /// watchdog and watches then read again.
    ///
    /// Replicas have a quarter of [`command_timeout`](Self::command_timeout) to confirm, and at most
    /// 1 s. While too few of them do, the master counts as unavailable:
    ///
    /// * An acquisition is repeated for [`outage_limit`](crate::Lock::outage_limit). Then it returns
    ///   [`Error::Unavailable`], whose source says "only 1 of 2 replicas confirmed". Others find the lock
    ///   taken for up to about 3 s. After that, the call releases the key, and asks again when the replicas
    ///   confirm.
    /// * A renewal is repeated within the lease. The lock is lost if the lease ends first.
    /// * A `commit` returns [`Error::Unavailable`]. It has run, but a failover may undo it.
    /// * Each request can wait behind the unanswered `WAIT`s of others, and then for its own. So a call
    ///   can exceed its time limit, by about 1 s with the default timeout.
    ///
    /// Defaults to 0, which waits for nothing. In memory, it has no effect.
    ///
    /// # Errors
    ///
    /// Connecting fails with [`Error::Refused`] if the user, the server or a proxy does not allow `WAIT`,
    /// but not if there are too few replicas. Over a quorum, it fails with [`Error::Invalid`].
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
        self.settings.options.replicas = count;
        self
    }

    /// Sets how long the counter of the fencing tokens of a lock stays in Redis after its last use.
    ///
    /// It is a small key beside the lock's: [how much memory the counters
    /// take](crate::guide::data#memory). When it has expired, the next token is taken from the clock
    /// of the client. So two acquisitions that are further apart than this get their tokens in order
    /// if the clocks of their clients differ by less than this.
    ///
    /// From 5 minutes to 100 years; defaults to 1 hour. All processes that share locks should set the
    /// same. In memory, it has no effect.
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

    /// Takes no lock from a server until it has been up for `longest_ttl`, so that a restart that loses
    /// data does not give a lock to two holders ([P15](crate::guide::promises)).
    ///
    /// `longest_ttl` is the longest [TTL](crate::Lock::ttl) of any process that shares the locks, and
    /// each of these processes has to set it. A longer TTL of this locker, of one of its locks, or of a
    /// lease that it adopts is [`Error::Invalid`]. The default TTL is 10 seconds.
    ///
    /// The grace follows every start of a server: also the first, and one with all data. It lasts up to
    /// 1 % and 2 seconds longer than `longest_ttl`, because Redis counts its uptime in whole seconds.
    /// Meanwhile:
    ///
    /// * Connecting, renewing and releasing work as usual. A holder whose key has survived keeps its lock.
    /// * [`lock`](crate::Lock::lock) waits, and that time does not count towards
    ///   [`outage_limit`](crate::Lock::outage_limit). [`try_lock`](crate::Lock::try_lock) fails at once
    ///   with [`Error::Unavailable`], whose source says how long the grace still lasts. A call with a time
    ///   limit fails in the same way if the limit ends first.
    /// * No lease moves to another process. [`into_lease`](crate::LockGuard::into_lease) waits if the
    ///   grace ends before the lease does; otherwise it fails at once, and releases the lock.
    ///   [`adopt`](crate::Locker::adopt) waits for the end of the grace. By then, a lease from before the
    ///   restart has expired.
    /// * The other masters of a cluster grant their locks, and the other servers of a quorum vote.
    /// * A master of a cluster that is demoted can keep callers waiting until its grace ends.
    ///
    /// The grace protects guards. A lock that stays taken without one, by
    /// [`hold_at_least`](crate::Lock::hold_at_least) or [`unlock_after`](crate::LockGuard::unlock_after),
    /// is free after the grace if the restart has lost its key.
    ///
    /// Each new connection sends one `INFO`. Connecting fails with [`Error::Refused`] if the user, the server
    /// or a proxy does not allow that, if the reply has no uptime, or if a proxy spreads the keys over several
    /// servers. In a quorum, such a server counts as down.
    ///
    /// From 10 ms to 365 days; none by default. In memory, only the TTLs are checked.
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
        self.settings.options.restart_grace = Some(longest_ttl);
        self
    }

    /// Sets the TTL of each lock that does not set its own; see [`Lock::ttl`](crate::Lock::ttl).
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

    /// Sets how often the watchdog renews the lease of each lock that does not set this itself; see
    /// [`Lock::renew_every`](crate::Lock::renew_every).
    ///
    /// The interval must fit the TTL of every lock, including those that set their own TTL.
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

    /// Sets how long a guard can be held, for each lock that does not set this itself; see
    /// [`Lock::max_hold`](crate::Lock::max_hold).
    ///
    /// A lock can set another limit, such as 100 years, but cannot remove it.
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

    /// Sets whether the watchdog renews the lease of each lock that does not set this itself; see
    /// [`Lock::auto_renew`](crate::Lock::auto_renew).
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

    /// Sets how long this process passes a lock on among its own waiters, for each lock that does
    /// not set this itself; see [`Lock::handover_for`](crate::Lock::handover_for).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::Locker::builder().handover_for(Duration::ZERO); // always ask Redis
    /// ```
    pub fn handover_for(mut self, window: Duration) -> Self {
        self.settings.options.handover_for = window;
        self
    }

    /// Sets how long an acquire retries while Redis is unreachable, for each lock that does not set
    /// this itself; see [`Lock::outage_limit`](crate::Lock::outage_limit).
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

    /// Sets how long `lock` and `run` wait while others hold the lock, for each lock that does not set this
    /// itself; see [`Lock::wait_limit`](crate::Lock::wait_limit).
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

    /// Sets how long a lock stays taken at least, for each lock that does not set this itself; see
    /// [`Lock::hold_at_least`](crate::Lock::hold_at_least).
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

    /// Checks the settings, and returns them.
    pub(crate) fn check(self) -> Result<Settings, Error> {
        let settings = self.settings;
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
            return refuse("restart_grace must be from 10ms to 365 days");
        }
        settings.options.check(None, Kind::Mutex)?;
        settings.owner.check()?;
        Ok(settings)
    }
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
impl Builder {
    /// Sets the certificate authorities (CAs) to trust, as PEM, instead of the system's. Needs a `rediss://`
    /// URL, or a client with TLS.
    ///
    /// The PEM can contain several certificates. By default, the system's authorities are trusted, or
    /// Mozilla's with the feature `tls-webpki-roots`. With
    /// [`connect_client`](Self::connect_client), this replaces the client's authorities, and its client
    /// certificate as well.
    ///
    /// A server is trusted if its certificate is valid now, was issued by one of the authorities, and
    /// contains the host of the URL. If the host is an IP address, the certificate must contain it as an
    /// IP address. If a certificate is rejected later, a held lock is lost at its deadline, not earlier.
    /// New authorities of the system are found without a restart.
    ///
    /// For a file that is not PEM, the error says how to convert it.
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

    /// Sets the certificate by which this client identifies itself, and its private key, as PEM.
    /// Needs a `rediss://` URL, or a client with TLS.
    ///
    /// The key must not be encrypted. Intermediate certificates may follow the client's own.
    ///
    /// None by default, which a server with `tls-auth-clients yes` rejects:
    /// [`Error::Refused`](crate::Error::Refused). With
    /// [`connect_client`](Self::connect_client), this replaces the client's certificate, and its
    /// authorities as well.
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

    /// Sets the name that the certificate of a server must contain if the server is reached at an
    /// IP address: for servers of a cluster, and masters, that are announced by address while their
    /// certificates contain a name.
    ///
    /// A server that is reached by a name must still have that name in its certificate. By default,
    /// the certificate must contain the IP address.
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

    /// Sets a function that provides the certificate by which this client identifies itself, and
    /// its private key, whenever a connection is opened: for certificates that are renewed while
    /// the program runs. Both are PEM, as for [`client_certificate`](Self::client_certificate).
    ///
    /// As with [`credentials`](Self::credentials), the function is called on a separate thread, so
    /// it may read files, and it may take as long as opening a connection. If it fails, or returns a
    /// certificate and a key that do not belong together because only one of them is new, that counts as
    /// an outage: it is called again after a short pause. An open connection keeps its certificate.
    ///
    /// None by default.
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
