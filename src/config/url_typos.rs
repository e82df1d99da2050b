//! Detects typos that turn a password into part of an address or of a master's name.
//!
//! `unix:///redis.sock&pass=secret` is a valid URL whose path ends in the password. Errors and
//! events print addresses and master names, so such a URL has to be rejected before anything uses
//! it.

use percent_encoding::percent_decode_str;
use redis::ConnectionAddr;

/// Characters that start an option in a URL, or are easily mistaken for one that does.
const SEPARATORS: [char; 4] = ['?', '&', ';', '#'];

/// Parts of the names that clients use for options with a secret value.
const SECRET_NAMES: [&str; 5] = ["pass", "pwd", "auth", "secret", "token"];

/// Whether the host or the socket path seems to contain options or credentials.
pub(super) fn is_mistyped(address: &ConnectionAddr) -> bool {
    match address {
        // A path can contain any character, so one that exists is accepted.
        ConnectionAddr::Unix(path) => {
            let text = path.to_string_lossy();
            (contains_option(&text) || contains_credentials(&text)) && !path.exists()
        }
        _ => contains_option(&address.to_string()),
    }
}

/// Whether a host, path or master name seems to contain an option. Neither `env=prod` nor `R&D`
/// does.
pub(crate) fn contains_option(text: &str) -> bool {
    let text = percent_decode_str(text).decode_utf8_lossy().to_lowercase();
    text.split('/').any(|segment| {
        let before_value = segment.rsplit_once('=').unwrap_or_default().0;
        let mut after_separators = segment.split(SEPARATORS).skip(1);
        before_value.contains(SEPARATORS)
            || SECRET_NAMES.iter().any(|name| before_value.contains(name))
            || after_separators.any(|option| option.starts_with("pass"))
    })
}

/// Whether a path seems to contain `USER:PASSWORD@` or `PASSWORD@/`. `redis@6379.sock` does not.
fn contains_credentials(path: &str) -> bool {
    let before_at_sign = path.rsplit_once('@').unwrap_or_default().0;
    before_at_sign.contains(':') || path.contains("@/")
}
