//! Parses the sentinel URLs and the master's name or URL.

use std::sync::Arc;

use percent_encoding::percent_decode_str;
use redis::{ConnectionAddr, ConnectionInfo, ProtocolVersion};

use crate::config::url::has_port;
use crate::config::url_typos::contains_option;
use crate::error::Error;

/// The default port for a sentinel.
const SENTINEL_PORT: u16 = 26379;

/// The sentinels and the master to query them for.
pub(crate) struct Deployment {
    pub(super) sentinels: Vec<ConnectionInfo>,
    pub(super) master: Arc<str>,
    /// The settings for connecting to the master, except for the address, which the sentinels
    /// provide.
    pub(super) template: ConnectionInfo,
}

impl Deployment {
    /// Validates the sentinel URLs and the master's name or URL.
    ///
    /// `parse` converts a URL into connection settings. If `master` is a plain name, connections to
    /// the master use no credentials from a URL, and use TLS if all sentinels do.
    pub(crate) fn new(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: &str,
        parse: impl Fn(&str) -> Result<ConnectionInfo, Error>,
    ) -> Result<Self, Error> {
        let mut sentinels = Vec::new();
        for url in urls {
            let url = url.as_ref();
            let info = sentinel_settings(url, parse(url)?)?;
            let name = info.addr().to_string();
            let is_this = |other: &ConnectionInfo| other.addr().to_string() == name;
            if sentinels.iter().any(is_this) {
                return refuse(format!("the sentinel {name} is named twice"));
            }
            sentinels.push(info);
        }
        if sentinels.is_empty() {
            return refuse("at least one sentinel is needed");
        }
        let (master, template) = if master.contains("://") {
            parse_master_url(master, parse)?
        } else if master.contains(['@', '/']) {
            // Do not include the text in the error, because it may contain a password.
            return refuse(
                "a master with credentials or a database must be given as a url, such as \
                 redis://user:password@mymaster/1",
            );
        } else {
            // A provider's password must not be sent in the clear if every URL asks for TLS.
            let has_tls = |it: &ConnectionInfo| matches!(it.addr(), ConnectionAddr::TcpTls { .. });
            let url = if sentinels.iter().all(has_tls) {
                "rediss://master/"
            } else {
                "redis://master/"
            };
            (master.to_owned(), parse(url)?)
        };
        let is_forbidden = |c: char| c == '@' || c.is_whitespace() || c.is_control();
        if master.is_empty() || master.contains(is_forbidden) {
            // Do not include the text in the error, because it may be a misplaced secret.
            return refuse(
                "that is not the name of a master: it is empty, or has an @, spaces or control \
                 characters",
            );
        }
        if contains_option(&master) {
            return refuse(
                "the name of the master has an option in it: options follow a ? in a url, as in \
                 redis+sentinel://:PASSWORD@HOST/MASTER?sentinel_password=PASSWORD",
            );
        }
        Ok(Self {
            sentinels,
            master: master.into(),
            template,
        })
    }
}

/// Returns the master's name and the settings for connecting to it.
fn parse_master_url(
    url: &str,
    parse: impl Fn(&str) -> Result<ConnectionInfo, Error>,
) -> Result<(String, ConnectionInfo), Error> {
    // Unlike a real host, a master name can be percent-encoded.
    if let Some(mut parsed) = redis::parse_redis_url(url)
        && let Some(name) = parsed.host_str().filter(|host| host.contains('%'))
        && let Ok(name) = percent_decode_str(name).decode_utf8().map(String::from)
        && parsed.port().is_none()
        && parsed.set_host(Some("master")).is_ok()
    {
        return Ok((name, parse(parsed.as_str())?));
    }
    let template = parse(url)?;
    Ok((master_name_in(url, &template)?, template))
}

/// Extracts the master's name, which takes the place of the host in its URL.
fn master_name_in(url: &str, info: &ConnectionInfo) -> Result<String, Error> {
    match info.addr() {
        _ if has_port(url) => refuse(
            "the master's url must have the master's name in place of the host, and no port: the \
             sentinels provide its address",
        ),
        ConnectionAddr::Tcp(name, _) | ConnectionAddr::TcpTls { host: name, .. } => {
            Ok(name.clone())
        }
        _ => refuse("the master's url must have the master's name in place of the host"),
    }
}

/// Returns the settings for connecting to a sentinel. We always use RESP2, because a sentinel may
/// not support RESP3 and we do not need it here.
fn sentinel_settings(url: &str, mut info: ConnectionInfo) -> Result<ConnectionInfo, Error> {
    if info.redis_settings().db() != 0 {
        let name = info.addr();
        let problem =
            format!("the sentinel {name} has no databases: set the database in the master's url");
        return refuse(problem);
    }
    if !has_port(url) {
        let mut address = info.addr().clone();
        if let ConnectionAddr::Tcp(_, port) | ConnectionAddr::TcpTls { port, .. } = &mut address {
            *port = SENTINEL_PORT;
        }
        info = info.set_addr(address);
    }
    let settings = info.redis_settings().clone();
    let settings = settings
        .set_protocol(ProtocolVersion::RESP2)
        .set_skip_set_lib_name();
    Ok(info.set_redis_settings(settings))
}

fn refuse<T>(problem: impl Into<String>) -> Result<T, Error> {
    Err(Error::invalid(None, problem))
}
