//! Quotes the name of a lock in a message.

/// Names of up to this many bytes are printed in full.
const MAX_NAME: usize = 1024;

/// Quotes `name`, and abbreviates a very long one to `"start…end" (5000 bytes)`. The library's
/// errors do the same, so a search of the log finds every message about a lock.
pub(crate) fn quoted(name: &str) -> String {
    if name.len() <= MAX_NAME {
        return format!("{name:?}");
    }
    let is_boundary = |&at: &usize| name.is_char_boundary(at);
    let start = (0..=MAX_NAME / 4).rfind(is_boundary).unwrap_or(0);
    let end = (name.len() - MAX_NAME / 16..name.len()).find(is_boundary);
    let excerpt = format!("{}…{}", &name[..start], &name[end.unwrap_or(name.len())..]);
    format!("{excerpt:?} ({} bytes)", name.len())
}
