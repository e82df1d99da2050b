//! `blocking::Builder` and its settings. The methods that create the locker are in `locker.rs`.

use std::time::Duration;

use crate::config::credentials::Credentials;
use crate::locker::builder;

/// A builder for creating a blocking [`Locker`](crate::blocking::Locker) with custom settings.
///
/// It has the same settings and defaults as the async [`Builder`](crate::Builder).
///
/// # Examples
///
/// ```no_run
/// # fn main() -> Result<(), redlease::Error> {
/// let locker = redlease::blocking::Locker::builder()
///     .owner("billing")
///     .ttl(std::time::Duration::from_secs(30))
///     .connect("redis://127.0.0.1/")?;
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
#[must_use = "a builder does nothing until it connects"]
pub struct Builder(pub(super) builder::Builder);

impl Builder {
    /// Sets the owner label, which tells operators who holds a lock.
    ///
    /// See [`Builder::owner`](crate::Builder::owner) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().owner("billing");
    /// ```
    pub fn owner(self, label: impl Into<String>) -> Self {
        Self(self.0.owner(label))
    }

    /// Sets a prefix that is prepended to every key.
    ///
    /// See [`Builder::prefix`](crate::Builder::prefix) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().prefix("app:");
    /// ```
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Self(self.0.prefix(prefix))
    }

    /// Sets the timeout for a single Redis command.
    ///
    /// See [`Builder::command_timeout`](crate::Builder::command_timeout) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().command_timeout(Duration::from_secs(2));
    /// ```
    pub fn command_timeout(self, timeout: Duration) -> Self {
        Self(self.0.command_timeout(timeout))
    }

    /// Sets how long to wait for pending releases when the locker's last handle is dropped.
    ///
    /// See [`Builder::flush_timeout`](crate::Builder::flush_timeout) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().flush_timeout(Duration::ZERO);
    /// ```
    pub fn flush_timeout(self, timeout: Duration) -> Self {
        Self(self.0.flush_timeout(timeout))
    }

    /// Sets the certificate authorities (CAs) to trust, in PEM format.
    ///
    /// See [`Builder::root_certificates`](crate::Builder::root_certificates) for details.
    ///
    /// ```no_run
    /// let pem = std::fs::read("ca.pem")?;
    /// let builder = redlease::blocking::Locker::builder().root_certificates(pem);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn root_certificates(self, pem: impl Into<Vec<u8>>) -> Self {
        Self(self.0.root_certificates(pem))
    }

    /// Sets the client certificate and private key for mutual TLS, in PEM format.
    ///
    /// See [`Builder::client_certificate`](crate::Builder::client_certificate) for details.
    ///
    /// ```no_run
    /// let (certificate, key) = (std::fs::read("client.pem")?, std::fs::read("client.key")?);
    /// let builder = redlease::blocking::Locker::builder().client_certificate(certificate, key);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn client_certificate(
        self,
        certificate_pem: impl Into<Vec<u8>>,
        key_pem: impl Into<Vec<u8>>,
    ) -> Self {
        Self(self.0.client_certificate(certificate_pem, key_pem))
    }

    /// Sets a function that provides the client certificate and private key for each new
    /// connection.
    ///
    /// The function is allowed to block. See
    /// [`Builder::client_certificate_from`](crate::Builder::client_certificate_from) for details.
    ///
    /// ```no_run
    /// # use std::fs::read;
    /// let builder = redlease::blocking::Locker::builder().client_certificate_from(|| async {
    ///     Ok::<_, std::io::Error>((read("client.pem")?, read("client.key")?))
    /// });
    /// ```
    #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn client_certificate_from<F, R, E>(self, provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<(Vec<u8>, Vec<u8>), E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        Self(self.0.client_certificate_from(provider))
    }

    /// Sets the name to expect in a server's certificate when connecting to an IP address.
    ///
    /// See [`Builder::certificate_name`](crate::Builder::certificate_name) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().certificate_name("redis.example");
    /// ```
    #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
    #[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))))]
    pub fn certificate_name(self, name: impl Into<String>) -> Self {
        Self(self.0.certificate_name(name))
    }

    /// Sets a function that translates the addresses announced by a cluster or by sentinels.
    ///
    /// See [`Builder::address_map`](crate::Builder::address_map) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder()
    ///     .address_map(|_host, port| ("redis.example".to_owned(), port));
    /// ```
    pub fn address_map(
        self,
        map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static,
    ) -> Self {
        Self(self.0.address_map(map))
    }

    /// Sets a function that provides the credentials for each new connection.
    ///
    /// The function is allowed to block. See [`Builder::credentials`](crate::Builder::credentials)
    /// for details.
    ///
    /// ```
    /// # fn new_token() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// let builder = redlease::blocking::Locker::builder()
    ///     .credentials(|| async { new_token().map(redlease::Credentials::new) });
    /// ```
    pub fn credentials<F, R, E>(self, provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        Self(self.0.credentials(provider))
    }

    /// Sets how many replicas must confirm each lock, so that locks survive a failover.
    ///
    /// See [`Builder::wait_for_replicas`](crate::Builder::wait_for_replicas) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().wait_for_replicas(1);
    /// ```
    pub fn wait_for_replicas(self, count: u32) -> Self {
        Self(self.0.wait_for_replicas(count))
    }

    /// Sets how long a lock's fencing counter is kept in Redis after it was last used.
    ///
    /// See [`Builder::fencing_counter_ttl`](crate::Builder::fencing_counter_ttl) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder()
    ///     .fencing_counter_ttl(Duration::from_secs(24 * 60 * 60));
    /// ```
    pub fn fencing_counter_ttl(self, ttl: Duration) -> Self {
        Self(self.0.fencing_counter_ttl(ttl))
    }

    /// Avoids acquiring locks on a server until it has been running for `longest_ttl`.
    ///
    /// See [`Builder::restart_grace`](crate::Builder::restart_grace) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().restart_grace(Duration::from_secs(10));
    /// ```
    pub fn restart_grace(self, longest_ttl: Duration) -> Self {
        Self(self.0.restart_grace(longest_ttl))
    }

    /// Accepts a server whose `maxmemory-policy` is `volatile-ttl`, `volatile-random` or
    /// `allkeys-random`.
    ///
    /// See [`Builder::allow_eviction`](crate::Builder::allow_eviction) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().allow_eviction(true);
    /// ```
    pub fn allow_eviction(self, allow: bool) -> Self {
        Self(self.0.allow_eviction(allow))
    }

    /// Sets the default TTL for this locker's locks.
    ///
    /// See [`Builder::ttl`](crate::Builder::ttl) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().ttl(std::time::Duration::from_secs(30));
    /// ```
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// Sets the default interval at which the watchdog renews leases.
    ///
    /// See [`Builder::renew_every`](crate::Builder::renew_every) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().renew_every(Duration::from_secs(1));
    /// ```
    pub fn renew_every(self, interval: Duration) -> Self {
        Self(self.0.renew_every(interval))
    }

    /// Sets the default limit on how long a guard can be held.
    ///
    /// See [`Builder::max_hold`](crate::Builder::max_hold) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().max_hold(Duration::from_secs(3600));
    /// ```
    pub fn max_hold(self, limit: Duration) -> Self {
        Self(self.0.max_hold(limit))
    }

    /// Sets whether the watchdog renews leases by default.
    ///
    /// See [`Builder::auto_renew`](crate::Builder::auto_renew) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().auto_renew(false);
    /// ```
    pub fn auto_renew(self, renew: bool) -> Self {
        Self(self.0.auto_renew(renew))
    }

    /// Sets the default for how long a lock can be handed directly between this locker's waiters.
    ///
    /// See [`Builder::handover_for`](crate::Builder::handover_for) for details.
    ///
    /// ```
    /// let builder = redlease::blocking::Locker::builder().handover_for(std::time::Duration::ZERO);
    /// ```
    pub fn handover_for(self, window: Duration) -> Self {
        Self(self.0.handover_for(window))
    }

    /// Sets the default for how long an acquire keeps retrying while Redis is unreachable.
    ///
    /// See [`Builder::outage_limit`](crate::Builder::outage_limit) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().outage_limit(Duration::from_secs(2));
    /// ```
    pub fn outage_limit(self, limit: Duration) -> Self {
        Self(self.0.outage_limit(limit))
    }

    /// Sets the default for how long `lock` and `run_checked` wait for a lock that is taken.
    ///
    /// See [`Builder::wait_limit`](crate::Builder::wait_limit) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().wait_limit(Duration::from_secs(5));
    /// ```
    pub fn wait_limit(self, limit: Duration) -> Self {
        Self(self.0.wait_limit(limit))
    }

    /// Sets the default minimum time for which a lock stays taken.
    ///
    /// See [`Builder::hold_at_least`](crate::Builder::hold_at_least) for details.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let builder = redlease::blocking::Locker::builder().hold_at_least(Duration::from_secs(60));
    /// ```
    pub fn hold_at_least(self, time: Duration) -> Self {
        Self(self.0.hold_at_least(time))
    }
}
