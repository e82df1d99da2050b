//! The settings used to open connections.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::{ConnectionInfo, RedisConnectionInfo};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use crate::backend::redis::dial::endpoint::{AddressMap, Endpoint};
use crate::backend::redis::vetting::layout::KnownLayout;
use crate::config::credentials::Credentials;
use crate::config::provider::Provider;
use crate::config::safety::Safety;
use crate::config::tls::Tls;
use crate::error::{Cause, Fault};
use crate::util::dns::Resolver;

/// The settings shared by all of a locker's connections.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    /// The timeout for a command. Opening a connection may take longer.
    pub(crate) command_timeout: Duration,
    /// Provides the credentials. If set, the credentials in the URL are not used.
    pub(crate) credentials: Option<Provider<Credentials>>,
    pub(crate) tls: Arc<Tls>,
    /// Applied to addresses announced by a cluster or by Sentinel.
    pub(crate) address_map: Option<AddressMap>,
    pub(crate) resolver: Resolver,
    pub(crate) safety: Safety,
    pub(crate) layout: Arc<KnownLayout>,
    /// The watchdog's runtime, which starts later than the backend.
    pub(crate) watchdog: Arc<OnceLock<Handle>>,
}

impl ConnectOptions {
    #[cfg(test)]
    pub(crate) fn for_tests(command_timeout: Duration, resolver: Resolver) -> Self {
        use crate::config::tls::Certificates;

        Self {
            command_timeout,
            credentials: None,
            tls: Arc::new(Tls::new(&Certificates::default()).unwrap()),
            address_map: None,
            resolver,
            safety: Safety::default(),
            layout: Arc::default(),
            watchdog: Arc::default(),
        }
    }

    /// Returns a copy of the given settings with the current credentials.
    pub(super) async fn with_credentials(
        &self,
        given: &RedisConnectionInfo,
        server: &Arc<str>,
        deadline: Instant,
    ) -> Result<RedisConnectionInfo, Fault> {
        let Some(provider) = &self.credentials else {
            return Ok(given.clone());
        };
        let credentials =
            await_provider(provider.get(), server, deadline, "no credentials in time");
        let credentials = credentials.await?;
        let settings = given.clone().set_password(&credentials.password);
        // redis-rs can replace a user name but not remove it. `default` is equivalent to no name.
        let default = given.username().map(|_| "default");
        Ok(match credentials.user.as_deref().or(default) {
            Some(name) => settings.set_username(name),
            None => settings,
        })
    }

    /// Applies the address map if the address was announced.
    pub(super) fn map_address(
        &self,
        endpoint: &dyn Endpoint,
        info: ConnectionInfo,
        server: &Arc<str>,
    ) -> Result<ConnectionInfo, Fault> {
        let map = self.address_map.as_ref();
        let Some(map) = map.filter(|_| endpoint.announced_by().is_some()) else {
            return Ok(info);
        };
        let mapped = map.apply(info.addr()).map(|address| info.set_addr(address));
        mapped.ok_or_else(|| Fault::no_reply(server, "the address map panicked"))
    }
}

/// Waits for a user-supplied provider, such as the credentials provider. If the deadline passes
/// first, fails with `timeout_message`.
pub(super) async fn await_provider<T>(
    provided: impl Future<Output = Result<T, Cause>>,
    server: &Arc<str>,
    deadline: Instant,
    timeout_message: &'static str,
) -> Result<T, Fault> {
    match timeout_at(deadline, provided).await {
        Ok(provided) => provided.map_err(|cause| Fault {
            permanent: false,
            server: Arc::clone(server),
            cause,
        }),
        Err(_) => Err(Fault::no_reply(server, timeout_message)),
    }
}
