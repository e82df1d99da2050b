//! Escapes control characters in text that may end up in a log.
//!
//! Lock names often contain user input, and other programs can write anything to Redis. A line
//! break in such text could forge a log line, and an escape sequence could control the terminal
//! that shows it.

use std::fmt::{self, Write};

/// Displays a value with its control characters escaped, as in `\n` or `\u{1b}`.
///
/// Unlike `escape_debug`, this leaves quotes, backslashes and combining marks alone, so ordinary
/// names can be searched for as they are, and escaping twice changes nothing.
pub(crate) struct Escaped<T>(pub(crate) T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

/// Whether [`Escaped`] escapes this character. Besides control characters, that applies to
/// Unicode's line and paragraph separators, and to the characters that change the direction of the
/// text after them.
fn needs_escaping(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

struct EscapingWriter<W>(W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write_str(&mut self, mut text: &str) -> fmt::Result {
        while let Some((at, c)) = text.char_indices().find(|&(_, c)| needs_escaping(c)) {
            write!(self.0, "{}{}", &text[..at], c.escape_debug())?;
            text = &text[at + c.len_utf8()..];
        }
        self.0.write_str(text)
    }
}
