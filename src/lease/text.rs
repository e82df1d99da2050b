//! `LeaseText`, the single-line string produced by `into_lease` and consumed by `adopt`.

use std::fmt;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::error::Error;
use crate::types::kind::Kind;
use crate::types::options::whole_millis;
use crate::types::value::parse_label;

/// The prefix of every lease string. It is followed by the format version.
const NAME: &str = "redlease";
const FORMAT: u32 = 1;
/// Letters, digits, `-` and `_` are left as they are, so that the UUID stays readable. Other bytes
/// are escaped like `~3A`. We use `~` because `%` escapes would be decoded if the string were
/// passed in a URL.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// A lease that is being transferred. Anyone who knows these fields can adopt it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeaseText {
    /// The key, including the prefix of the locker that transferred the lease.
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) kind: Kind,
    pub(crate) ttl: Duration,
}

impl LeaseText {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let refuse = |problem: String| Err(Error::invalid(None, problem));
        match parse_format(text) {
            Some(FORMAT) => {}
            Some(other) if other > FORMAT => {
                return refuse(format!(
                    "the lease was written by a newer version of redlease (format {other}, and \
                     {FORMAT} is the latest known here)"
                ));
            }
            _ => return refuse("this is not the text of a lease".to_owned()),
        }
        match Self::parse_fields(text) {
            // Require an exact round trip. A truncated or modified string could refer to a
            // different key.
            Some(lease) if lease.to_string() == text && lease.has_label() => Ok(lease),
            _ => Err(damaged()),
        }
    }

    /// Returns `true` if this lease's value is a truncated copy of `value`. The string ends with
    /// the variable-length owner label, so we cannot detect a truncated label from the string
    /// alone.
    pub(crate) fn is_truncation_of(&self, value: &[u8]) -> bool {
        value.len() > self.value.len() && value.starts_with(self.value.as_bytes())
    }

    fn has_label(&self) -> bool {
        parse_label(self.value.as_bytes()).is_some()
    }

    fn parse_fields(text: &str) -> Option<Self> {
        let [_, kind, ttl, key, value] = text.split('.').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            kind: parse_kind(kind)?,
            ttl: Duration::from_millis(ttl.parse().ok()?),
            key: unescape(key)?,
            value: unescape(value)?,
        })
    }
}

impl fmt::Display for LeaseText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NAME}{FORMAT}.")?;
        match self.kind {
            Kind::Mutex => f.write_str("mutex")?,
            Kind::Reader => f.write_str("reader")?,
            Kind::Writer => f.write_str("writer")?,
            Kind::Permits { count, limit } => write!(f, "permits-{count}-{limit}")?,
        }
        let ttl = whole_millis(self.ttl);
        write!(f, ".{ttl}.{}.{}", escape(&self.key), escape(&self.value))
    }
}

/// Returns the error for a lease string that was truncated or modified.
pub(crate) fn damaged() -> Error {
    let problem = "the text of the lease is damaged: it was cut short or changed";
    Error::invalid(None, problem)
}

fn parse_format(text: &str) -> Option<u32> {
    let (name, _) = text.split_once('.')?;
    name.strip_prefix(NAME)?.parse().ok()
}

fn parse_kind(word: &str) -> Option<Kind> {
    match word {
        "mutex" => Some(Kind::Mutex),
        "reader" => Some(Kind::Reader),
        "writer" => Some(Kind::Writer),
        _ => {
            let (count, limit) = word.strip_prefix("permits-")?.split_once('-')?;
            Some(Kind::Permits {
                count: count.parse().ok()?,
                limit: limit.parse().ok()?,
            })
        }
    }
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED)
        .to_string()
        .replace('%', "~")
}

/// Returns `None` if the text is empty or not validly escaped.
fn unescape(text: &str) -> Option<String> {
    let text = text.replace('~', "%");
    let text = percent_decode_str(&text).decode_utf8().ok()?;
    (!text.is_empty()).then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lease(key: &str) -> LeaseText {
        LeaseText {
            key: key.to_owned(),
            value: "1b4e28ba-2fa1-11d2-883f-0016d3cca427:web-1/77".to_owned(),
            kind: Kind::Mutex,
            ttl: Duration::from_secs(10),
        }
    }

    fn problem(text: &str) -> String {
        LeaseText::parse(text).unwrap_err().to_string()
    }

    #[test]
    fn format_1_is_stable() {
        let text = "redlease1.mutex.10000.invoice~3A42.\
                    1b4e28ba-2fa1-11d2-883f-0016d3cca427~3Aweb-1~2F77";
        assert_eq!(lease("invoice:42").to_string(), text);
        assert_eq!(LeaseText::parse(text).unwrap(), lease("invoice:42"));
        let line = format!("{text}\n");
        assert_eq!(LeaseText::parse(&line).unwrap(), lease("invoice:42"));
    }

    proptest! {
        #[test]
        fn any_lease_round_trips_through_url_safe_text(
            key in any::<String>(),
            label in any::<String>(),
            which in 0..4,
            (count, limit) in any::<(u64, u64)>(),
            ttl in any::<u64>(),
        ) {
            prop_assume!(!key.is_empty() && !label.is_empty());
            let value = format!("1b4e28ba-2fa1-11d2-883f-0016d3cca427:{label}");
            let permits = Kind::Permits { count, limit };
            let kind = [Kind::Mutex, Kind::Reader, Kind::Writer, permits][which as usize];
            let lease = LeaseText { key, value, kind, ttl: Duration::from_millis(ttl) };
            let text = lease.to_string();
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
            prop_assert!(text.bytes().all(is_plain), "{}", text);
            prop_assert_eq!(LeaseText::parse(&text).unwrap(), lease);
        }

        #[test]
        fn garbage_is_refused(text in any::<String>()) {
            prop_assert!(LeaseText::parse(&text).is_err());
        }
    }

    #[test]
    fn modified_or_truncated_text_is_rejected() {
        let text = lease("a:b").to_string();
        for (from, to) in [
            ("~3A", "~3"),
            ("~3A", "~3a"),
            ("~3A", ":"),
            ("~3A", "~FF"),
            ("mutex", "semaphore"),
            ("mutex", "permits-1"),
            ("10000", "010000"),
            ("10000", "-1"),
            ("a~3Ab", ""),
            (".mutex", ""),
            ("web-1~2F77", ""),
            ("27~3Aweb-1~2F77", ""),
        ] {
            let changed = text.replacen(from, to, 1);
            assert_ne!(changed, text);
            let message = problem(&changed);
            assert!(message.contains("damaged"), "{changed}: {message}");
        }
    }

    #[test]
    fn the_error_distinguishes_a_newer_format_from_unrelated_text() {
        let message = problem("redlease2.{\"key\": \"k\"}");
        assert!(message.contains("newer version"), "{message}");
        for other in ["", "redlease", "redlease1", "redlease0.mutex", "redlock1.a"] {
            let message = problem(other);
            assert!(
                message.contains("not the text of a lease"),
                "{other}: {message}"
            );
        }
    }
}
