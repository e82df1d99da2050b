//! Parses the URL of a single server.
//!
//! redis-rs silently ignores URL options that it does not know. We reject such an option if
//! [`option_conflict`] or [`mangled_option`] finds a problem with it, and log a warning otherwise.
//!
//! An unescaped `/`, `?` or `#` in a password ends the part of the URL that redis-rs reads
//! credentials from. The start of the password is then parsed as the port, and the rest as an
//! option. To avoid leaking passwords, messages never include options, and only include the host
//! after checking that the credentials were not misread.

use redis::{ConnectionInfo, IntoConnectionInfo, ProtocolVersion};

use crate::config::deployment_url::{FORMS, advice_on_several_servers};
use crate::config::mangled_options::mangled_option;
use crate::config::safety::Setting;
use crate::config::tls::{self, Certificates};
use crate::config::url_options::option_conflict;
use crate::config::url_parts::ends_credentials;
use crate::config::url_typos::is_mistyped;
use crate::error::Error;
use crate::telemetry::events::event;

const FORM: &str = "the redis url is not usable: write redis://USER:PASSWORD@HOST:PORT/DATABASE, \
                    rediss://… for TLS, or unix:///PATH; in the user and the password, write / as \
                    %2F, ? as %3F, # as %23, @ as %40 and % as %25";

const SOCKET_FORM: &str = "the redis url is not usable: write unix:///PATH or \
                           unix:///PATH?pass=PASSWORD, adding &user=USER and &db=DATABASE if \
                           needed; in the user and the password, write & as %26, # as %23, + as \
                           %2B and % as %25";

const MISTYPED: &str = "the redis url has an option or a password in its host or path: write \
                        redis://USER:PASSWORD@HOST:PORT/DATABASE or \
                        unix:///PATH?user=USER&pass=PASSWORD";

/// Parses a URL into connection settings.
pub(crate) fn parse(url: &str, certificates: &Certificates) -> Result<ConnectionInfo, Error> {
    if let Some(advice) = advice_on_several_servers(url) {
        return refuse(&advice);
    }
    let Some(parsed) = redis::parse_redis_url(url) else {
        return refuse(&advice_on_malformed(url));
    };
    if has_tls(url) {
        tls::ensure_compiled_in()?;
    }
    if has_misread_credentials(url) {
        return refuse(&advice_on_malformed(url));
    }
    // If the option is repeated, the last one wins, as in redis-rs.
    let protocols = parsed.query_pairs().filter(|(name, _)| name == "protocol");
    let protocol = match protocols.last().as_ref().map(|(_, version)| &**version) {
        None | Some("3" | "resp3") => ProtocolVersion::RESP3,
        Some("2" | "resp2") => ProtocolVersion::RESP2,
        Some(_) => return refuse("the protocol in a redis url must be resp2 or resp3"),
    };
    // Discard the redis-rs error, because it may include part of the URL.
    let Ok(info) = url.into_connection_info() else {
        return refuse(&advice_on_malformed(url));
    };
    let ignored = ignored_options(url);
    for (name, value) in &ignored {
        if let Some(problem) = option_conflict(name, value, &info, certificates) {
            return refuse(&problem);
        }
        // An option that repeats the password can contain any character.
        if info.redis_settings().password() != Some(value)
            && let Some(problem) = mangled_option(name, value)
        {
            return refuse(&problem);
        }
    }
    let info = complete(info, protocol, certificates)?;
    if !ignored.is_empty() {
        report_ignored_options(info.addr().to_string());
    }
    Ok(info)
}

/// Returns the error message for a string that redis-rs rejects or misreads.
fn advice_on_malformed(url: &str) -> String {
    let scheme = url.split(':').next().unwrap_or_default();
    match redis::parse_redis_url(&format!("{scheme}://host")) {
        Some(url) if url.scheme().ends_with("unix") => SOCKET_FORM.to_owned(),
        Some(_) => FORM.to_owned(),
        None => format!(
            "a redis url begins with redis://, rediss:// (for TLS) or unix://; for several \
             servers, use {FORMS}"
        ),
    }
}

/// Completes the connection settings by applying the protocol and the certificates, and by setting
/// an empty password if there is a user name without one.
///
/// Fails if a typo has moved a secret into the address.
pub(crate) fn complete(
    info: ConnectionInfo,
    protocol: ProtocolVersion,
    certificates: &Certificates,
) -> Result<ConnectionInfo, Error> {
    if is_mistyped(info.addr()) {
        return refuse(MISTYPED);
    }
    let info = certificates.apply(info)?;
    let mut settings = info.redis_settings().clone().set_protocol(protocol);
    let user = settings.username().unwrap_or_default();
    // Without a password, redis-rs would ignore the user name and log in as the default user.
    if !matches!(user, "" | "default") && settings.password().is_none() {
        settings = settings.set_password("");
    }
    Ok(info.set_redis_settings(settings))
}

/// Returns `true` if the URL's scheme uses TLS.
pub(crate) fn has_tls(url: &str) -> bool {
    redis::parse_redis_url(url).is_some_and(|url| matches!(url.scheme(), "rediss" | "valkeys"))
}

/// Returns `true` if the URL has an explicit port.
pub(crate) fn has_port(url: &str) -> bool {
    redis::parse_redis_url(url).is_some_and(|url| url.port().is_some())
}

/// Returns `true` if an unescaped `/`, `?` or `#` has caused some of the credentials to be parsed
/// as another part of the URL.
fn has_misread_credentials(url: &str) -> bool {
    let Some(url) = redis::parse_redis_url(url) else {
        return false;
    };
    let query = url.query().unwrap_or_default();
    let fragment = url.fragment().unwrap_or_default();
    if url.scheme().ends_with("unix") {
        // In a Unix socket URL, the user name and password are passed as options.
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        return has_credentials || (query.contains("pass=") && !fragment.is_empty());
    }
    url.host_str().unwrap_or_default().contains('%')
        || url.path().contains('@')
        || fragment.contains('@')
        || query.split('&').any(ends_credentials)
}

/// Returns the names and values of the options that have no effect. The fragment is treated as an
/// option.
fn ignored_options(url: &str) -> Vec<(String, String)> {
    let Some(parsed) = redis::parse_redis_url(url) else {
        return Vec::new();
    };
    let is_socket = parsed.scheme().ends_with("unix");
    let has_effect = |name: &str| {
        name == "protocol"
            || Setting::named(name).is_some()
            || (is_socket && matches!(name, "db" | "user" | "pass"))
    };
    let mut options: Vec<_> = parsed.query_pairs().into_owned().collect();
    options.retain(|(name, _)| !has_effect(name));
    match parsed.fragment().unwrap_or_default() {
        "" => {}
        "insecure" if has_tls(url) => {}
        number if number.bytes().all(|byte| byte.is_ascii_digit()) => {
            options.push(("db".to_owned(), number.to_owned()));
        }
        other => options.push((other.to_owned(), String::new())),
    }
    options
}

fn report_ignored_options(server: String) {
    event!(
        warn,
        "url_options_ignored",
        server,
        "the redis url has options that redlease does not know: they have no effect"
    );
}

fn refuse<T>(problem: &str) -> Result<T, Error> {
    Err(Error::invalid(None, problem))
}
