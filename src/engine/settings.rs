//! The settings that a `Builder` passes to a locker.

use std::time::Duration;

use crate::backend::MIN_FIRST_CONNECT_TIMEOUT;
use crate::backend::redis::dial::endpoint::AddressMap;
use crate::config::credentials::Credentials;
use crate::config::provider::Provider;
use crate::config::safety::Safety;
use crate::config::tls::Certificates;
use crate::types::options::Options;
use crate::types::value::Owner;
use crate::util::dns::Resolver;

/// The settings of a locker.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) owner: Owner,
    pub(crate) prefix: String,
    pub(crate) command_timeout: Duration,
    pub(crate) flush_timeout: Duration,
    pub(crate) credentials: Option<Provider<Credentials>>,
    pub(crate) certificates: Certificates,
    pub(crate) address_map: Option<AddressMap>,
    pub(crate) resolver: Resolver,
    pub(crate) counter_ttl: Duration,
    pub(crate) safety: Safety,
    /// The default options for this locker's locks.
    pub(crate) options: Options,
}

impl Settings {
    /// Returns the timeout for connecting.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.command_timeout.max(MIN_FIRST_CONNECT_TIMEOUT)
    }
}
