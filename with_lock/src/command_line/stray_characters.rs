//! Detects characters that end up in a value by accident, such as a byte order mark from an editor,
//! a CRLF line ending, or literal quotes or a comment from an env file.

const BYTE_ORDER_MARK: char = '\u{feff}';
const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];
/// The characters that usually separate the parts of a key.
const SEPARATORS: [char; 6] = [':', '/', '.', '-', '_', '='];

/// Describes stray characters in a password or URL, without revealing any of its text.
pub(crate) fn describe_flaw(text: &str) -> Option<&'static str> {
    if text.contains(BYTE_ORDER_MARK) {
        Some("has a byte order mark")
    } else if text.starts_with(QUOTES) && text.trim_end().ends_with(QUOTES) {
        Some("has quotes around it")
    } else if text.contains(['\r', '\n']) {
        Some("has a line break")
    } else if text.trim() != text {
        Some("begins or ends with a space")
    } else {
        None
    }
}

/// Describes the stray characters that an env file can add to a key.
pub(crate) fn describe_key_flaw(key: &str) -> Option<&'static str> {
    if key.contains('\r') {
        Some("has a carriage return")
    } else if key.trim() != key {
        Some("has whitespace around it")
    } else if has_comment(key) {
        Some("has a # comment")
    } else {
        // An env file does not put a line feed in the middle of a value.
        let flaw = describe_flaw(&key.replace('\n', ""));
        flaw.or(has_quoted_part(key).then_some("has quotes around a part of it"))
    }
}

/// Returns whether `key` looks like the value of `JOB=report # nightly`. systemd and Docker keep that
/// comment, whereas a shell drops it. A number, as in `PR #123`, is usually part of the name.
fn has_comment(key: &str) -> bool {
    let mut words = key.split(char::is_whitespace).skip(1);
    words.any(|word| {
        word.strip_prefix('#')
            .is_some_and(|rest| !rest.starts_with(char::is_numeric))
    })
}

/// Returns whether `key` looks like `lock:$JOB` or `lock:{$JOB}` with quotes left in `JOB`. An
/// apostrophe does not, and neither does JSON.
fn has_quoted_part(key: &str) -> bool {
    key.match_indices(QUOTES).any(|(at, quote)| {
        let closing = match quote {
            "“" => "”",
            "‘" => "’",
            straight => straight,
        };
        let (before, rest) = (&key[..at], &key[at + quote.len()..]);
        rest.split_once(closing).is_some_and(|(_, after)| {
            let starts_part = before.is_empty() || before.ends_with(SEPARATORS);
            let ends_part = after.is_empty() || after.starts_with(SEPARATORS);
            (starts_part && ends_part) || (before.ends_with('{') && after.starts_with('}'))
        })
    })
}

/// Returns whether `key` contains a control character or a byte order mark.
pub(crate) fn has_invisible(key: &str) -> bool {
    key.contains(char::is_control) || key.contains(BYTE_ORDER_MARK)
}
