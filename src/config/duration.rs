//! Parses durations in the formats that `timeout(1)`, `sleep(1)` and systemd accept.
//!
//! `with_lock` includes this file through a link, so that its options and a URL accept the same forms.

use std::time::Duration;

const EXPECTED: &str =
    "expected a duration such as 30s, 1.5h or 1h30m, with the units ms, s, m, h or d";
const TOO_LONG: &str = "the duration is too long";

/// Parses a duration such as `30s`, `1.5m`, `5 min` or `1h30m`. A bare number means seconds.
///
/// humantime only supplies the units. It would read `1 30s` as 130 s, refuse `0.333h`, and panic on
/// some sums that overflow.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    // To humantime, an uppercase `M` means months.
    let mut text = text.trim().to_lowercase();
    if text.chars().all(is_in_number) {
        text.push('s');
    }
    let (mut total, mut rest) = (Duration::ZERO, text.as_str());
    while !rest.is_empty() {
        let (number, after_number) = split_before(rest, |letter| !is_in_number(letter));
        let (unit, after_unit) = split_before(after_number, |letter| letter.is_ascii_digit());
        let number: f64 = number.parse().or(Err(EXPECTED))?;
        // humantime's own messages quote the value, which could be a misplaced password.
        let unit = humantime::parse_duration(&format!("1{unit}")).or(Err(EXPECTED))?;
        let term = Duration::try_from_secs_f64(number * unit.as_secs_f64()).or(Err(TOO_LONG))?;
        total = total.checked_add(term).ok_or(TOO_LONG)?;
        rest = after_unit;
    }
    Ok(total)
}

fn is_in_number(letter: char) -> bool {
    letter.is_ascii_digit() || letter == '.'
}

fn split_before(text: &str, is_next: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(is_next).unwrap_or(text.len()))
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
            ("5M", 300_000),
            (".5s", 500),
            (" 30s\r\n", 30_000),
            ("1s500ms", 1_500),
            ("0.333h", 1_198_800),
            ("0.30000000000000004", 300),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)));
        }
    }

    #[test]
    fn malformed_durations_are_rejected() {
        for text in [
            "", "s", "-1s", "1e3", "inf", "1 2", "1,5h", "1h30", "1x", ".", "1 30s", "1h 1 30s",
            "1.5 5s", "1h.30m",
        ] {
            assert!(parse(text).is_err(), "{text:?} should be rejected");
        }
        for text in [
            &"9".repeat(30),
            "18446744073709551615s1000ms",
            &"500000000000y".repeat(2),
        ] {
            assert_eq!(parse(text), Err(TOO_LONG));
        }
    }
}
