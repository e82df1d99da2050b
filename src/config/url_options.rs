//! Judges the options of a URL that redis-rs ignores.
//!
//! Other clients have options for the server, the database, the credentials and TLS. If such an option
//! were ignored, we would lock in another place, as another user or without TLS. So these options have
//! to agree with the rest of the URL.

use std::iter;

use redis::{ConnectionAddr, ConnectionInfo};

use crate::config::deployment_url::FORMS;
use crate::config::tls::Certificates;
use crate::config::url_parts::normalize;

/// What an option is about, judging by its name.
#[derive(Clone, Copy)]
enum Subject {
    Server,
    Database,
    User,
    Password,
    Tls,
    Other,
}

/// The first entry whose word occurs in a normalized name decides the subject. So `ssl_check_hostname`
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

/// Values of a TLS option that permit connections without TLS.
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

/// Where systems keep the certificate authorities that are trusted by default.
const SYSTEM_ROOTS: [&str; 7] = [
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-certificates.crt",
];

const CREDENTIALS: &str = "the user and the password in a redis url are written \
                           redis://USER:PASSWORD@HOST:PORT/ or unix:///PATH?user=USER&pass=PASSWORD";

const DATABASE: &str = "the database in a redis url is written redis://HOST:PORT/DATABASE, \
                        redis+sentinel://HOST/MASTER/DATABASE or unix:///PATH?db=DATABASE";

const TLS: &str = "TLS in a redis url is written in its scheme: rediss://, rediss+sentinel://, \
                   rediss+cluster:// or rediss+quorum://";

/// What is wrong with an option, if it contradicts the settings of the connection.
pub(super) fn problem_of(
    name: &str,
    value: &str,
    info: &ConnectionInfo,
    certificates: &Certificates,
) -> Option<String> {
    let subject = subject_of(name);
    let name = normalize(name);
    let settings = info.redis_settings();
    // A switch, such as `standby=true`, names no server and no database.
    let is_switch = matches!(&*value.to_ascii_lowercase(), "true" | "false");
    let (agrees, problem) = match subject {
        Subject::Server => (
            is_switch || is_part_of(info.addr(), value),
            format!(
                "the server in a redis url is written redis://HOST:PORT/ or unix:///PATH; several \
                 are written {FORMS}"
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
            return problem_of_tls(&name, value, info.addr(), certificates).map(str::to_owned);
        }
        Subject::Other => return None,
    };
    (!agrees && !value.is_empty()).then_some(problem)
}

fn subject_of(written: &str) -> Subject {
    let name = normalize(written);
    let starts = starts_of_words(written);
    // Letters that meet between two words, as in `read_buffer` and `ttl_seconds`, are no word.
    let occurs = |word: &str| {
        let mut places = name.match_indices(word);
        places.any(|(at, _)| starts[at] || !starts[at..at + word.len()].contains(&true))
    };
    // These words also occur in harmless names, such as `socket_read_size` and `user_agent`. So they
    // count only as whole names.
    match name.as_str() {
        "socket" => Subject::Server,
        "user" | "username" => Subject::User,
        "pass" | "password" | "auth" => Subject::Password,
        _ => {
            let found = WORDS.iter().find(|(word, _)| occurs(word));
            found.map_or(Subject::Other, |(_, subject)| *subject)
        }
    }
}

/// For each character of the normalized name, whether a word begins there: after a separator, or with a
/// capital after a small letter.
fn starts_of_words(written: &str) -> Vec<bool> {
    let previous = iter::once('_').chain(written.chars());
    let pairs = previous.zip(written.chars());
    let kept = pairs.filter(|(_, this)| this.is_ascii_alphanumeric());
    kept.map(|(before, this)| {
        !before.is_ascii_alphanumeric()
            || (before.is_ascii_lowercase() && this.is_ascii_uppercase())
    })
    .collect()
}

/// Whether `value` is the address, its host or its port.
fn is_part_of(address: &ConnectionAddr, value: &str) -> bool {
    let is_host_or_port = match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            value == host || value == port.to_string()
        }
        _ => false,
    };
    is_host_or_port || value == address.to_string()
}

/// Like [`problem_of`], for the options about TLS. `name` is normalized.
fn problem_of_tls(
    name: &str,
    value: &str,
    address: &ConnectionAddr,
    certificates: &Certificates,
) -> Option<&'static str> {
    let (_, setting) = name.split_once("ssl").or_else(|| name.split_once("tls"))?;
    let permits_plain_text = PLAIN_TEXT.contains(&&*value.to_ascii_lowercase());
    // `ssl_cert_reqs` names no file. It says whether to check the server's certificate, and cannot turn
    // that check off here.
    let names_a_file = setting != "certreqs"
        && !value.is_empty()
        && !SYSTEM_ROOTS.contains(&value)
        && ["ca", "cert", "key"]
            .iter()
            .any(|file| setting.starts_with(file));
    match address {
        ConnectionAddr::Tcp(..) if !permits_plain_text => Some(TLS),
        ConnectionAddr::TcpTls { .. } if names_a_file && !certificates.are_given() => Some(
            "certificates are not set by the redis url, but by `root_certificates` and \
             `client_certificate` of the `Builder`",
        ),
        _ => None,
    }
}
