//! Characters that get into a value by accident: from an editor, a file with CRLF, or an env file whose
//! quotes nobody removed.

const BYTE_ORDER_MARK: char = '\u{feff}';
const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

/// What is suspicious about a password or a URL, in words that show none of it.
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

/// Whether a key has a character that people do not see.
pub(crate) fn has_invisible(key: &str) -> bool {
    key.contains(char::is_control) || key.contains(BYTE_ORDER_MARK)
}
