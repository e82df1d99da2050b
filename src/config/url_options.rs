//! Checks the URL options that redis-rs ignores.
//!
//! Other clients use options to set the server, the database, the credentials and TLS. If we
//! ignored one of these, we could end up locking in the wrong place, as the wrong user, or without
//! TLS. Such options must therefore agree with the rest of the URL.

use redis::{ConnectionAddr, ConnectionInfo};

use crate::config::deployment_url::FORMS;
use crate::config::tls::Certificates;
use crate::config::url_parts::normalize;

/// What an option configures, as guessed from its name.
#[derive(Clone, Copy)]
enum Subject {
    Server,
    Database,
    User,
    Password,
    Tls,
    Other,
}

/// The keywords that determine an option's subject. The first match wins, so `ssl_check_hostname`
/// is about TLS, and `node_timeout` is not about a server.
const WORDS: [(&str, Subject); 17] = [
    ("addr", Subject::Server),
    ("ssl", Subject::Tls),
    ("tls", Subject::Tls),
    ("timeout", Subject::Other),
    ("transport", Subject::Other),
    ("nodelay", Subject::Other),
    ("database", Subject::Database),
    ("db", Subject::Database),
    ("endpoint", Subject::Server),
    ("host", Subject::Server),
    ("master", Subject::Server),
    ("node", Subject::Server),
    ("path", Subject::Server),
    ("port", Subject::Server),
    ("seed", Subject::Server),
    ("server", Subject::Server),
    ("unix", Subject::Server),
];

/// Prefixes of option names that other clients match case-insensitively, so the name may have no
/// visible word boundaries. Each prefix matches all of the [`WORDS`] that it contains.
const SPELLINGS: [&str; 17] = [
    "clusternodes",
    "dbindex",
    "defaultdatabase",
    "defaultdb",
    "enablessl",
    "enabletls",
    "hostname",
    "redisdatabase",
    "redisdb",
    "redishost",
    "redisport",
    "ssl",
    "startupnodes",
    "tls",
    "unixsocketpath",
    "usessl",
    "usetls",
];

/// Values of a TLS option that allow plaintext connections.
const PLAIN_TEXT: [&str; 10] = [
    "0",
    "allow",
    "cert_none",
    "disable",
    "disabled",
    "false",
    "no",
    "none",
    "off",
    "prefer",
];

/// Common locations of the system's default CA certificates.
const SYSTEM_ROOTS: [&str; 7] = [
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-certificates.crt",
];

const CREDENTIALS: &str = "to set the user and the password in a redis url, write \
                           redis://USER:PASSWORD@HOST:PORT/ or \
                           unix:///PATH?user=USER&pass=PASSWORD";

const DATABASE: &str = "to set the database in a redis url, write redis://HOST:PORT/DATABASE, \
                        redis+sentinel://HOST/MASTER/DATABASE or unix:///PATH?db=DATABASE";

const TLS: &str = "to enable TLS in a redis url, use the scheme rediss://, rediss+sentinel://, \
                   rediss+cluster:// or rediss+quorum://";

/// Returns an error message if the option contradicts the connection settings.
pub(super) fn option_conflict(
    name: &str,
    value: &str,
    info: &ConnectionInfo,
    certificates: &Certificates,
) -> Option<String> {
    let subject = subject_of(name);
    let name = normalize(name);
    let settings = info.redis_settings();
    // A boolean flag such as `standby=true` does not identify a server or a database.
    let is_switch = matches!(&*value.to_ascii_lowercase(), "true" | "false");
    let (agrees, problem) = match subject {
        Subject::Server => (
            is_switch || is_part_of(info.addr(), value),
            format!(
                "to set the server in a redis url, write redis://HOST:PORT/ or unix:///PATH; for \
                 several servers, write {FORMS}"
            ),
        ),
        Subject::Database => (
            is_switch || value.parse() == Ok(settings.db()),
            DATABASE.to_owned(),
        ),
        Subject::User => (
            value == settings.username().unwrap_or("default"),
            CREDENTIALS.to_owned(),
        ),
        Subject::Password => (Some(value) == settings.password(), CREDENTIALS.to_owned()),
        Subject::Tls => {
            return tls_option_conflict(&name, value, info.addr(), certificates).map(str::to_owned);
        }
        Subject::Other => return None,
    };
    (!agrees && !value.is_empty()).then_some(problem)
}

fn subject_of(written: &str) -> Subject {
    let name = normalize(written);
    let words = words_of(written);
    let spelling = SPELLINGS.iter().find(|start| name.starts_with(**start));
    let matches_name = |(word, subject): &&(&str, Subject)| match subject {
        // These keywords only mark a name as harmless, so they can match anywhere in it, as in
        // `nodetimeout`.
        Subject::Other => name.contains(word),
        // Do not match in the middle of a word: `sandbox` has nothing to do with `db`.
        _ => {
            name == *word
                || words.iter().any(|own| own.starts_with(word))
                || spelling.is_some_and(|spelling| spelling.contains(word))
        }
    };
    // These words also appear in harmless names such as `socket_read_size` and `user_agent`, so
    // they have to match the whole name.
    match name.as_str() {
        "socket" => Subject::Server,
        "user" | "username" => Subject::User,
        "pass" | "password" | "auth" => Subject::Password,
        _ => {
            let found = WORDS.iter().find(matches_name);
            found.map_or(Subject::Other, |(_, subject)| *subject)
        }
    }
}

/// Splits a name into lowercase words. `tcp_port`, `tcpPort` and `TCPPort` all give the same
/// result.
fn words_of(written: &str) -> Vec<String> {
    let letters: Vec<char> = written.chars().collect();
    let mut spaced = String::new();
    for (at, letter) in letters.iter().enumerate() {
        let follows_capital = letters[..at].last().is_some_and(char::is_ascii_uppercase);
        let precedes_small = letters.get(at + 1).is_some_and(char::is_ascii_lowercase);
        if letter.is_ascii_uppercase() && (!follows_capital || precedes_small) {
            spaced.push(' ');
        }
        spaced.push(letter.to_ascii_lowercase());
    }
    let words = spaced.split(|letter: char| !letter.is_ascii_alphanumeric());
    words.map(str::to_owned).collect()
}

/// Returns `true` if `value` equals the whole address, its host or its port.
fn is_part_of(address: &ConnectionAddr, value: &str) -> bool {
    let is_host_or_port = match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            value == host || value == port.to_string()
        }
        _ => false,
    };
    is_host_or_port || value == address.to_string()
}

/// Like [`option_conflict`], but for TLS options. `name` must already be normalized.
fn tls_option_conflict(
    name: &str,
    value: &str,
    address: &ConnectionAddr,
    certificates: &Certificates,
) -> Option<&'static str> {
    let (_, setting) = name.split_once("ssl").or_else(|| name.split_once("tls"))?;
    let permits_plain_text = PLAIN_TEXT.contains(&&*value.to_ascii_lowercase());
    // `ssl_cert_reqs` is not a file name. It controls whether the server's certificate is verified,
    // which this option cannot turn off here.
    let names_a_file = setting != "certreqs"
        && !value.is_empty()
        && !SYSTEM_ROOTS.contains(&value)
        && ["ca", "cert", "key"]
            .iter()
            .any(|file| setting.starts_with(file));
    match address {
        ConnectionAddr::Tcp(..) if !permits_plain_text => Some(TLS),
        ConnectionAddr::TcpTls { .. } if names_a_file && !certificates.are_configured() => Some(
            "certificates are not set by the redis url, but by `root_certificates` and \
             `client_certificate` of the `Builder`",
        ),
        _ => None,
    }
}
