//! Formats a lock's holders and waiters as text or JSON.
//!
//! Any Redis client can write keys and owner labels, so they are always escaped before they are
//! printed.

use std::time::{Duration, SystemTime};

use redlease::{Holder, Holders, Holds, LockInfo, Waiter};
use serde_json::{Value, json};

/// The maximum width of a column. A longer key or label overflows its cell instead of widening
/// every row.
const MAX_COLUMN_WIDTH: usize = 48;
const HEADINGS: [&str; 6] = ["KEY", "HOLDS", "OWNER", "AGE", "TTL", "WAITING"];
/// The placeholder for an unknown value in the table.
const UNKNOWN: &str = "-";

/// Formats the output of `status`. Scripts parse it, so the unindented lines must not change, and
/// new details must be indented and go between the first and last lines.
pub(crate) fn status_text(holders: &Holders) -> String {
    let mut lines = Vec::new();
    for holder in &holders.holders {
        lines.push(line_of(holder, &shortened(holder)));
        if let Some(since) = holder.since {
            lines.push(format!("  acquired {} ago", rounded(age(since))));
        }
    }
    if lines.is_empty() {
        lines.push("free".to_owned());
    }
    for (position, waiter) in (1..).zip(&holders.waiters) {
        let owner = escaped(waiter.owner.as_deref().unwrap_or("another program"));
        let mut line = format!("  queued {position}: {owner}");
        if let Some(since) = waiter.since {
            line += &format!(", for {}", rounded(age(since)));
        }
        lines.push(line);
    }
    lines.push(format!("{} waiting", holders.waiting));
    lines.join("\n")
}

/// Formats the output of `list`, a table with one row per holder.
pub(crate) fn list_text(locks: &[LockInfo]) -> String {
    let mut rows = vec![HEADINGS.map(str::to_owned)];
    for lock in locks {
        let holders = lock.holders.holders.iter();
        rows.extend(holders.map(|holder| row_of(lock, holder)));
    }
    let mut widths = [0; HEADINGS.len()];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().clamp(*width, MAX_COLUMN_WIDTH);
        }
    }
    let lines = rows.iter().map(|row| {
        let cells = row.iter().zip(widths);
        let line: String = cells
            .map(|(cell, width)| format!("{cell:width$}  "))
            .collect();
        line.trim_end().to_owned()
    });
    Vec::from_iter(lines).join("\n")
}

pub(crate) fn status_json(key: &str, holders: &Holders) -> String {
    json_text(&lock_as_json(key, holders))
}

pub(crate) fn list_json(locks: &[LockInfo]) -> String {
    let locks = locks
        .iter()
        .map(|lock| lock_as_json(&lock.name, &lock.holders));
    json_text(&locks.collect())
}

/// Summarises the first three holders and counts the rest, for a message on stderr. Values written
/// by other programs are omitted, because they may be secrets and stderr often ends up in logs.
pub(crate) fn in_one_line(holders: &Holders) -> String {
    let (first, others) = holders.holders.split_at(holders.holders.len().min(3));
    let first = first
        .iter()
        .map(|holder| line_of(holder, "another program"));
    let mut parts: Vec<String> = first.collect();
    if !others.is_empty() {
        parts.push(format!("and by {} more", others.len()));
    }
    parts.join("; ")
}

/// Returns a warning if the key has no TTL or was not written by redlease, since it may then never
/// become free. The warning omits the key's value, which may be a secret.
pub(crate) fn key_warning(holders: &Holders) -> Option<&'static str> {
    let mut holders = holders.holders.iter();
    holders.find_map(|holder| match (&holder.owner, holder.ttl) {
        (Some(_), Some(_)) => None,
        (Some(_), None) => {
            Some("the key has no TTL, so the lock will stay taken if its holder has died")
        }
        (None, Some(_)) => Some(
            "the key holds a value that redlease did not write. Unless that is another library's \
             lock, choose another key",
        ),
        (None, None) => Some(
            "the key holds a value that redlease did not write, and has no TTL, so the lock may \
             never become free. If the key holds your data, choose another key",
        ),
    })
}

/// Formats an excerpt of a value that another program wrote. The full value may be a secret.
pub(crate) fn shortened(holder: &Holder) -> String {
    let (excerpt, value) = (holder.excerpt(), &holder.value);
    if excerpt.len() == value.len() {
        format!("{excerpt:?}")
    } else {
        format!("{excerpt:?}… of {} bytes", value.len())
    }
}

/// Describes one holder on a single line, using `fallback_owner` if it has no owner label.
fn line_of(holder: &Holder, fallback_owner: &str) -> String {
    let owner = holder
        .owner
        .as_deref()
        .map_or_else(|| fallback_owner.to_owned(), escaped);
    let holds = match holder.holds {
        Holds::Permits(count) => format!("permits: {count}"),
        other => word(other).to_owned(),
    };
    match holder.ttl {
        Some(ttl) => format!(
            "held by {owner} ({holds}), {:.1} s left unless renewed",
            ttl.as_secs_f64()
        ),
        None => format!("held by {owner} ({holds}), without end"),
    }
}

fn row_of(lock: &LockInfo, holder: &Holder) -> [String; HEADINGS.len()] {
    let holds = match holder.holds {
        Holds::Permits(count) => format!("permits:{count}"),
        other => word(other).to_owned(),
    };
    [
        escaped(&lock.name),
        holds,
        escaped(holder.owner.as_deref().unwrap_or(UNKNOWN)),
        holder.since.map(age).map_or(UNKNOWN.to_owned(), rounded),
        holder.ttl.map_or("none".to_owned(), rounded),
        lock.holders.waiting.to_string(),
    ]
}

fn lock_as_json(key: &str, all: &Holders) -> Value {
    json!({
        "key": key,
        "holders": Value::from_iter(all.holders.iter().map(holder_as_json)),
        "waiting": all.waiting,
        "waiters": Value::from_iter(all.waiters.iter().map(waiter_as_json)),
    })
}

fn holder_as_json(holder: &Holder) -> Value {
    json!({
        "owner": holder.owner,
        "value": match holder.owner {
            Some(_) => String::from_utf8_lossy(&holder.value),
            None => holder.excerpt().into(),
        },
        "value_bytes": holder.value.len(),
        "holds": word(holder.holds),
        "permits": match holder.holds {
            Holds::Permits(count) => Some(count),
            _ => None,
        },
        "ttl_ms": holder.ttl.map(millis),
        "age_ms": holder.since.map(age).map(millis),
    })
}

fn waiter_as_json(waiter: &Waiter) -> Value {
    json!({"owner": waiter.owner, "age_ms": waiter.since.map(age).map(millis)})
}

/// Serialises `value`, additionally escaping characters that JSON allows but that can control a
/// terminal, such as U+009B and bidirectional marks. They can only occur inside strings, so
/// escaping them does not change the value.
fn json_text(value: &Value) -> String {
    let mut text = String::new();
    for letter in value.to_string().chars() {
        if letter.is_ascii_graphic() || letter.escape_debug().len() == 1 {
            text.push(letter);
            continue;
        }
        for unit in letter.encode_utf16(&mut [0; 2]) {
            text += &format!("\\u{unit:04x}");
        }
    }
    text
}

/// Escapes control characters and other unprintable characters. Quotes are left unescaped, so that
/// a key can be copied from the output.
fn escaped(text: &str) -> String {
    let escaped = text.escape_debug().to_string();
    escaped.replace("\\'", "'").replace("\\\"", "\"")
}

fn word(holds: Holds) -> &'static str {
    match holds {
        Holds::Mutex => "mutex",
        Holds::Reader => "shared",
        Holds::Writer => "exclusive",
        Holds::Permits(_) => "permits",
        _ => "unknown",
    }
}

/// Returns the time elapsed since a timestamp from the server. It uses this host's clock, so clock
/// skew affects the result.
fn age(since: SystemTime) -> Duration {
    since.elapsed().unwrap_or_default()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration compactly, such as `1m12s`, in the syntax that our options accept.
pub(crate) fn rounded(time: Duration) -> String {
    let seconds = time.as_secs();
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    if minutes == 0 {
        format!("{:.1}s", time.as_secs_f64())
    } else if hours == 0 {
        format!("{minutes}m{}s", seconds % 60)
    } else {
        format!("{hours}h{}m", minutes % 60)
    }
}
