//! Judges the options of a URL that redis-rs ignores.
//!
//! Other clients have options for the server, the database, the credentials and TLS. If such an option
//! were ignored, we would lock in another place, as another user or without TLS. So these options have
//! to agree with the rest of the URL.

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

/// The first of these words that a name speaks of decides its subject. So `ssl_check_hostname` is about
/// TLS, and `node_timeout` is not about a server.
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

/// How names begin that other clients read in any letter case, so that nothing may show where their
/// words begin. Each speaks of the [`WORDS`] that it contains.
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
    let words = words_of(written);
    let spelling = SPELLINGS.iter().find(|start| name.starts_with(**start));
    let speaks_of = |(word, subject): &&(&str, Subject)| match subject {
        // These only excuse a name, so they count anywhere in it, as in `nodetimeout`.
        Subject::Other => name.contains(word),
        // Letters inside a word say nothing: `sandbox` is not about a `db`.
        _ => {
            name == *word
                || words.iter().any(|own| own.starts_with(word))
                || spelling.is_some_and(|spelling| spelling.contains(word))
        }
    };
    // These words also occur in harmless names, such as `socket_read_size` and `user_agent`. So they
    // count only as whole names.
    match name.as_str() {
        "socket" => Subject::Server,
        "user" | "username" => Subject::User,
        "pass" | "password" | "auth" => Subject::Password,
        _ => {
            let found = WORDS.iter().find(speaks_of);
            found.map_or(Subject::Other, |(_, subject)| *subject)
        }
    }
}

/// The words of a name, in small letters. `tcp_port`, `tcpPort` and `TCPPort` have the same two.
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
