//! Turns the one URL of a whole deployment into a URL for each of its servers, which `url.rs` then
//! parses like any other.
//!
//! Besides our own forms, those of other clients are read where they have only one meaning:
//!
//! | client | form |
//! |---|---|
//! | fred | `redis-cluster://a?node=b`, `redis-sentinel://a/DB?node=b&sentinelServiceName=MASTER` |
//! | go-redis | the option `addr`, which is like `node` |
//! | Lettuce | `redis-sentinel://a,b/DB#MASTER`, `redis-sentinel://a,b/DB?sentinelMasterId=MASTER` |
//!
//! Celery's `sentinel://a;sentinel://b` does not name the master, and is refused.
//!
//! No message quotes any part of the URL: if the URL is malformed, any part can be a password.

#[cfg(test)]
mod tests;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use redis::IntoConnectionInfo;

use crate::config::url_parts::{UrlParts, normalize};
use crate::error::Error;

/// The characters to percent-encode: all that may have a meaning in some part of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The forms of all deployments, for messages.
pub(super) const FORMS: &str = "redis+sentinel://HOST,HOST/MASTER, redis+cluster://HOST,HOST or \
                                redis+quorum://HOST,HOST,HOST";

/// The servers of a deployment, as the arguments of the `Builder`'s method for that deployment. There
/// is no `Debug`, because the URLs contain passwords.
pub(crate) enum ServerUrls {
    Sentinel {
        sentinels: Vec<String>,
        master: String,
    },
    Cluster(Vec<String>),
    Quorum(Vec<String>),
}

/// Parses the URL of a deployment. Returns `None` if the scheme is not that of a deployment.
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

/// The advice for a URL that names several servers where one is expected. `None` for any other URL.
pub(super) fn advice_on_several_servers(url: &str) -> Option<String> {
    let parts = UrlParts::split(url)?;
    if Scheme::parse(parts.scheme).is_some() {
        let advice = "the url of a whole deployment cannot stand for one of its servers: pass it to \
                      `Locker::connect`";
        return Some(advice.to_owned());
    }
    // In `redis://a,redis://b`, the second URL is read as the path.
    let is_password = parts.has_misplaced_at_sign() && !parts.path.starts_with('/');
    let is_list = parts.hosts.contains([',', ';']) && !is_password;
    is_list.then(|| format!("the url of several servers says what they are: write {FORMS}"))
}

/// What is wrong with a URL.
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
    /// Whether the scheme has a `-`, as in other clients, in place of the `+`.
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

    /// Puts the URL of one server together. `rest` begins with the path.
    fn url(&self, credentials: &str, host: &str, rest: &str) -> String {
        format!("{}://{credentials}@{host}/{rest}", self.server)
    }
}

/// The options of a URL that were not read yet, each as `name=value`.
struct Query<'a>(Vec<&'a str>);

impl<'a> Query<'a> {
    /// Removes the options that have one of these normalized names, and returns their values.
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

    /// Formats the end of a server's URL: the path, the options that are left, and the fragment.
    fn after(&self, path: &str, fragment: &str) -> String {
        format!("{path}?{}{}", self.0.join("&"), with_number_sign(fragment))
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
        let rest = query.after(database, parts.fragment);
        let url = |host: &String| scheme.url(parts.credentials, host, &rest);
        Ok(hosts.iter().map(url).collect())
    };
    match scheme.kind {
        Kind::Sentinel => sentinel_urls(scheme, parts, &hosts, query),
        Kind::Cluster => each_server().map(ServerUrls::Cluster),
        // Processes that disagree about the servers of a quorum do not exclude each other. So there
        // is one way to list them.
        Kind::Quorum if !nodes.is_empty() => Err("a quorum has no option `node` or `addr`"),
        Kind::Quorum => each_server().map(ServerUrls::Quorum),
    }
}

/// Refuses credentials that can be read in more than one way.
fn check_credentials(scheme: &Scheme, parts: &UrlParts<'_>) -> Result<(), Problem> {
    let credentials = parts.credentials;
    if parts.hosts.ends_with(':') && parts.path.starts_with('/') {
        return Err("the scheme stands once, before all hosts");
    }
    if parts.has_misplaced_at_sign() {
        return Err("in a user or a password, / is %2F, ? is %3F, # is %23, @ is %40 and % is %25");
    }
    // `a@one,b@two` can be a password and one host, or two hosts with a password each.
    let after_first_at_sign = credentials.split_once('@').unwrap_or_default().1;
    let user = credentials.split(':').next().unwrap_or_default();
    if after_first_at_sign.contains(',') || user.contains(',') {
        return Err("the credentials stand once, before all hosts, with @ as %40 and , as %2C");
    }
    // Lettuce takes a single word for the password, and fred for the user.
    if scheme.is_foreign && !credentials.is_empty() && !credentials.contains(':') {
        return Err("a password without a user follows a colon, as in :PASSWORD@HOST");
    }
    Ok(())
}

/// Collects the hosts from the comma-separated `list` and from the options `node` and `addr`. Each host
/// keeps its port, if it has one.
fn hosts(list: &str, nodes: &[&str]) -> Result<Vec<String>, Problem> {
    let mut hosts: Vec<_> = list.split(',').map(|host| host.trim().to_owned()).collect();
    for node in nodes {
        let node = percent_decode_str(node).decode_utf8_lossy().into_owned();
        // URLs for fred usually list all nodes, so the URL's host may appear again.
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

/// Makes the URLs of the sentinels and of the master. The credentials, the database and the options
/// belong to the master. The sentinels share only its TLS setting.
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
        // The fragment may be the end of that password. Errors show the master's name, so the fragment
        // must not be taken for the name.
        _ if password.is_some() => return Err("in the password of the sentinels, # is %23"),
        name => {
            names.push(name);
            ""
        }
    };
    let (name, database) = master_and_database(parts.path, &names)?;
    let password = encode_fully(password.unwrap_or_default());
    let credentials = format!("{}:{password}", encode_fully(user));
    let sentinel = |host: &String| scheme.url(&credentials, host, &with_number_sign(fragment));
    let rest = query.after(database, fragment);
    Ok(ServerUrls::Sentinel {
        sentinels: hosts.iter().map(sentinel).collect(),
        master: scheme.url(parts.credentials, &encode_fully(name), &rest),
    })
}

/// Finds the master's name and the database. `names` are those that the URL has outside of its path.
fn master_and_database<'a>(
    path: &'a str,
    names: &[&'a str],
) -> Result<(&'a str, &'a str), Problem> {
    const NO_NAME: Problem = "the name of the master is missing";
    let path = path.trim_end_matches('/');
    let (name, database) = match names {
        // A number alone is a database. A master with such a name needs a database after it.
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

/// Encodes a part of a URL so that it means the same in any other part. A `+` is not a space.
fn encode_fully(text: &str) -> String {
    let bytes: Vec<u8> = percent_decode_str(text).collect();
    percent_encode(&bytes, RESERVED).to_string()
}

/// A fragment with its `#`. With TLS, redis-rs refuses a `#` that nothing follows.
fn with_number_sign(fragment: &str) -> String {
    match fragment {
        "" => String::new(),
        _ => format!("#{fragment}"),
    }
}
