//! Parses durations in the formats that `timeout(1)`, `sleep(1)` and systemd accept.

use std::time::Duration;

/// The names of each unit, and its length in seconds.
const UNITS: [(&[&str], f64); 5] = [
    (&["ms", "msec", "millisecond", "milliseconds"], 0.001),
    (&["s", "sec", "secs", "second", "seconds"], 1.0),
    (&["m", "min", "mins", "minute", "minutes"], 60.0),
    (&["h", "hr", "hrs", "hour", "hours"], 3600.0),
    (&["d", "day", "days"], 86_400.0),
];

const MALFORMED: &str = "expected a duration such as 30s, 1.5h or 1h30m";
const MISSING_UNIT: &str = "each number needs a unit (ms, s, m, h or d), as in 1h30m";
// The unit is not quoted, because the value could be a misplaced password.
const UNKNOWN_UNIT: &str = "unknown unit; the units are ms, s, m, h and d";

/// Parses a duration such as `30s`, `1.5m`, `5 min` or `1h30m`. A bare number means seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let seconds = seconds_in(text.trim())?;
    Duration::try_from_secs_f64(seconds).map_err(|_| "the duration is too long")
}

/// Like [`parse`], but rejects zero, because users of `timeout(1)` would expect it to mean "no
/// limit".
pub(crate) fn parse_limit(text: &str) -> Result<Duration, &'static str> {
    match parse(text)? {
        Duration::ZERO => Err("the limit must not be zero; omit the option for no limit"),
        limit => Ok(limit),
    }
}

fn seconds_in(text: &str) -> Result<f64, &'static str> {
    if text.starts_with('-') {
        return Err("a duration cannot be negative");
    }
    // Check the characters first, because `f64::from_str` also accepts "inf" and "1e3".
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    if text.chars().all(is_digit) {
        return text.parse().map_err(|_| MALFORMED);
    }
    let mut sum = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, after) = split_while(rest, is_digit);
        let number: f64 = number.parse().map_err(|_| MALFORMED)?;
        let (unit, after) = split_while(after, char::is_alphabetic);
        if unit.is_empty() {
            let is_bare_number = after.is_empty() || after.starts_with(is_digit);
            return Err(if is_bare_number {
                MISSING_UNIT
            } else {
                MALFORMED
            });
        }
        let unit = unit.to_ascii_lowercase();
        let known = UNITS.iter().find(|(names, _)| names.contains(&&*unit));
        let (_, seconds) = known.ok_or(UNKNOWN_UNIT)?;
        sum += number * seconds;
        rest = after;
    }
    Ok(sum)
}

/// Splits `text` at the first character that does not match, and trims leading whitespace from the
/// remainder.
fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    let end = text.find(|letter| !matches(letter)).unwrap_or(text.len());
    (&text[..end], text[end..].trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_units_and_default_to_seconds() {
        for (text, milliseconds) in [
            ("250ms", 250),
            ("30s", 30_000),
            ("1.5m", 90_000),
            ("2h", 7_200_000),
            ("1d", 86_400_000),
            ("5", 5_000),
            (".5", 500),
            ("0", 0),
            ("1h30m", 5_400_000),
            ("1h 30min", 5_400_000),
            ("5min", 300_000),
            ("5 minutes", 300_000),
            ("30sec", 30_000),
            ("2H", 7_200_000),
            ("1s500ms", 1_500),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)));
        }
    }

    #[test]
    fn malformed_durations_are_rejected() {
        for text in [
            "", "s", "-1s", "1e3", "inf", "1 2", "1,5h", "1h30", "1w", ".",
        ] {
            assert!(parse(text).is_err(), "{text:?} should be rejected");
        }
        assert!(parse(&"9".repeat(30)).is_err());
    }
}
