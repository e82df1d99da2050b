//! Connection settings: URLs, credentials and TLS.

pub(crate) mod credentials;
pub(crate) mod deployment_url;
mod duration;
mod mangled_options;
pub(crate) mod provider;
pub(crate) mod safety;
pub(crate) mod tls;
pub(crate) mod url;
mod url_options;
mod url_parts;
pub(crate) mod url_typos;
