//! Expands a deployment URL into one URL per server, which `url.rs` then parses as usual.
//!
//! In addition to our own formats, we accept the formats of other clients where they are
//! unambiguous:
//!
//! | client | form |
//! |---|---|
//! | fred | `redis-cluster://a?node=b`, `redis-sentinel://a/DB?node=b&sentinelServiceName=MASTER` |
//! | go-redis | the `addr` option, which works like `node` |
//! | Lettuce | `redis-sentinel://a,b/DB#MASTER`, `redis-sentinel://a,b/DB?sentinelMasterId=MASTER` |
//!
//! Celery's `sentinel://a;sentinel://b` is rejected because it does not include the master's name.
//!
//! Error messages never include any part of the URL, because in a malformed URL any part could be a
//! password.

#[cfg(test)]
mod tests;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use redis::IntoConnectionInfo;

use crate::config::url_parts::{UrlParts, normalize};
use crate::error::Error;

/// The characters to percent-encode, which are all those that can be special somewhere in a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The URL formats of all deployment kinds, for use in error messages.
pub(super) const FORMS: &str = "redis+sentinel://HOST,HOST/MASTER, redis+cluster://HOST,HOST or \
                                redis+quorum://HOST,HOST,HOST";

/// The servers of a deployment, in the form that the matching `Builder` method takes. This type
/// does not implement `Debug`, because the URLs contain passwords.
pub(crate) enum ServerUrls {
    Sentinel {
        sentinels: Vec<String>,
        master: String,
    },
    Cluster(Vec<String>),
    Quorum(Vec<String>),
}

/// Parses a deployment URL. Returns `None` if the scheme is not a deployment scheme.
pub(crate) fn parse(url: &str) -> Result<Option<ServerUrls>, Error> {
    let Some(parts) = UrlParts::split(url) else {
        return Ok(None);
    };
    let Some(scheme) = Scheme::parse(parts.scheme) else {
        return Ok(None);
    };
    server_urls(&scheme, &parts).map(Some).map_err(|problem| {
        let form = scheme.kind.form();
        let problem = format!("the redis url is not usable: {problem}; write {form}");
        Error::invalid(None, problem)
    })
}

/// Returns an error message if `url` lists several servers where a single one is expected.
pub(super) fn advice_on_several_servers(url: &str) -> Option<String> {
    let parts = UrlParts::split(url)?;
    if Scheme::parse(parts.scheme).is_some() {
        let advice = "expected the url of a single server, but got the url of a whole deployment: \
                      pass it to `Locker::connect`";
        return Some(advice.to_owned());
    }
    // In `redis://a,redis://b`, the second URL is parsed as the path.
    let is_password = parts.has_misplaced_at_sign() && !parts.path.starts_with('/');
    let is_list = parts.hosts.contains([',', ';']) && !is_password;
    is_list.then(|| {
        format!("a url with several servers must name the kind of deployment: write {FORMS}")
    })
}

/// A description of what is wrong with a URL.
type Problem = &'static str;

#[derive(Clone, Copy)]
enum Kind {
    Sentinel,
    Cluster,
    Quorum,
}

impl Kind {
    fn form(self) -> &'static str {
        match self {
            Self::Sentinel => "redis+sentinel://USER:PASSWORD@HOST:PORT,HOST:PORT/MASTER/DATABASE",
            Self::Cluster => "redis+cluster://USER:PASSWORD@HOST:PORT,HOST:PORT",
            Self::Quorum => "redis+quorum://USER:PASSWORD@HOST:PORT,HOST:PORT,HOST:PORT/DATABASE",
        }
    }
}

/// The scheme of a deployment, such as `rediss+cluster`.
struct Scheme {
    /// The scheme of each server, such as `rediss`.
    server: String,
    kind: Kind,
    /// Whether the scheme uses `-` instead of `+`, as other clients do.
    is_foreign: bool,
}

impl Scheme {
    fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (server, kind) = text.split_once(['+', '-'])?;
        let kind = match kind {
            "sentinel" => Kind::Sentinel,
            "cluster" => Kind::Cluster,
            "quorum" => Kind::Quorum,
            _ => return None,
        };
        matches!(server, "redis" | "rediss" | "valkey" | "valkeys").then(|| Self {
            server: server.to_owned(),
            kind,
            is_foreign: text.contains('-'),
        })
    }

    /// Builds the URL for one server. `rest` starts with the path.
    fn url(&self, credentials: &str, host: &str, rest: &str) -> String {
        format!("{}://{credentials}@{host}/{rest}", self.server)
    }
}

/// The URL options that have not been consumed yet, each as `name=value`.
struct Query<'a>(Vec<&'a str>);

impl<'a> Query<'a> {
    /// Removes the options whose normalized name is in `names`, and returns their values.
    fn take(&mut self, names: &[&str]) -> Vec<&'a str> {
        let mut values = Vec::new();
        self.0.retain(|option| {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let is_taken = names.contains(&&*normalize(name));
            if is_taken {
                values.push(value);
            }
            !is_taken
        });
        values
    }

    /// Formats the tail of a server's URL: the path, the remaining options and the fragment.
    fn url_tail(&self, path: &str, fragment: &str) -> String {
        format!("{path}?{}{}", self.0.join("&"), fragment_suffix(fragment))
    }
}

fn server_urls(scheme: &Scheme, parts: &UrlParts<'_>) -> Result<ServerUrls, Problem> {
    check_credentials(scheme, parts)?;
    let mut query = Query(parts.query.split('&').collect());
    let nodes = query.take(&["node", "addr"]);
    let hosts = hosts(parts.hosts, &nodes)?;
    let each_server = || {
        let database = parts.path.trim_matches('/');
        check_database(database)?;
        let rest = query.url_tail(database, parts.fragment);
        let url = |host: &String| scheme.url(parts.credentials, host, &rest);
        Ok(hosts.iter().map(url).collect())
    };
    match scheme.kind {
        Kind::Sentinel => sentinel_urls(scheme, parts, &hosts, query),
        Kind::Cluster => each_server().map(ServerUrls::Cluster),
        // Processes that disagree about which servers form the quorum do not exclude each other, so
        // we only allow one way to list them.
        Kind::Quorum if !nodes.is_empty() => Err("a quorum has no option `node` or `addr`"),
        Kind::Quorum => each_server().map(ServerUrls::Quorum),
    }
}

/// Rejects ambiguous credentials.
fn check_credentials(scheme: &Scheme, parts: &UrlParts<'_>) -> Result<(), Problem> {
    let credentials = parts.credentials;
    if parts.hosts.ends_with(':') && parts.path.starts_with('/') {
        return Err("the scheme must appear only once, before all hosts");
    }
    if parts.has_misplaced_at_sign() {
        return Err(
            "in a user or a password, write / as %2F, ? as %3F, # as %23, @ as %40 and % as %25",
        );
    }
    // `a@one,b@two` could be one password and one host, or two hosts with a password each.
    let after_first_at_sign = credentials.split_once('@').unwrap_or_default().1;
    let user = credentials.split(':').next().unwrap_or_default();
    if after_first_at_sign.contains(',') || user.contains(',') {
        return Err(
            "the credentials must appear only once, before all hosts, with @ as %40 and , as %2C",
        );
    }
    // Lettuce treats a single word as the password, while fred treats it as the user name.
    if scheme.is_foreign && !credentials.is_empty() && !credentials.contains(':') {
        return Err("a password without a user must follow a colon, as in :PASSWORD@HOST");
    }
    Ok(())
}

/// Collects the hosts from the comma-separated `list` and from the `node` and `addr` options,
/// keeping their ports.
fn hosts(list: &str, nodes: &[&str]) -> Result<Vec<String>, Problem> {
    let mut hosts: Vec<_> = list.split(',').map(|host| host.trim().to_owned()).collect();
    for node in nodes {
        let node = percent_decode_str(node).decode_utf8_lossy().into_owned();
        // fred URLs usually list every node, which can repeat the URL's own host.
        if !hosts.contains(&node) {
            hosts.push(node);
        }
    }
    if hosts.iter().any(String::is_empty) {
        return Err("a host is missing");
    }
    if !hosts.iter().all(|host| is_host(host)) {
        return Err("a host is not NAME, NAME:PORT or [IPV6]:PORT");
    }
    Ok(hosts)
}

fn is_host(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    text.chars().all(is_allowed) && format!("redis://{text}").into_connection_info().is_ok()
}

fn check_database(database: &str) -> Result<(), Problem> {
    if database.is_empty() || is_number(database) {
        return Ok(());
    }
    Err("the database is not a number")
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

/// Builds the URLs for the sentinels and the master. The credentials, database and options apply to
/// the master. Only the TLS setting also applies to the sentinels.
fn sentinel_urls(
    scheme: &Scheme,
    parts: &UrlParts<'_>,
    hosts: &[String],
    mut query: Query<'_>,
) -> Result<ServerUrls, Problem> {
    let user = query.take(&["sentinelusername"]).pop().unwrap_or_default();
    let password = query.take(&["sentinelpassword"]).pop();
    let mut names = query.take(&["sentinelservicename", "sentinelmasterid"]);
    let fragment = match parts.fragment {
        "" | "insecure" => parts.fragment,
        // The fragment may be the tail of the sentinel password. We must not treat it as the
        // master's name, because that name appears in errors.
        _ if password.is_some() => return Err("in the sentinels' password, write # as %23"),
        name => {
            names.push(name);
            ""
        }
    };
    let (name, database) = master_and_database(parts.path, &names)?;
    let password = encode_fully(password.unwrap_or_default());
    let credentials = format!("{}:{password}", encode_fully(user));
    let sentinel = |host: &String| scheme.url(&credentials, host, &fragment_suffix(fragment));
    let rest = query.url_tail(database, fragment);
    Ok(ServerUrls::Sentinel {
        sentinels: hosts.iter().map(sentinel).collect(),
        master: scheme.url(parts.credentials, &encode_fully(name), &rest),
    })
}

/// Finds the master's name and the database. `names` contains any master names given outside of the
/// path.
fn master_and_database<'a>(
    path: &'a str,
    names: &[&'a str],
) -> Result<(&'a str, &'a str), Problem> {
    const NO_NAME: Problem = "the name of the master is missing";
    let path = path.trim_end_matches('/');
    let (name, database) = match names {
        // A number on its own is a database. A master with a numeric name must be followed by a
        // database.
        [] if is_number(path) => return Err(NO_NAME),
        [] => path.split_once('/').unwrap_or((path, "")),
        [name] if path.is_empty() || is_number(path) => (*name, path),
        _ => return Err("the master is named twice"),
    };
    if name.is_empty() {
        return Err(NO_NAME);
    }
    check_database(database)?;
    Ok((name, database))
}

/// Encodes a URL component so that it means the same in any other part of a URL. `+` is not treated
/// as a space.
fn encode_fully(text: &str) -> String {
    let bytes: Vec<u8> = percent_decode_str(text).collect();
    percent_encode(&bytes, RESERVED).to_string()
}

/// Prepends `#` to a non-empty fragment. With TLS, redis-rs rejects a URL that ends in a bare `#`.
fn fragment_suffix(fragment: &str) -> String {
    match fragment {
        "" => String::new(),
        _ => format!("#{fragment}"),
    }
}
