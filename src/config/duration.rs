//! Parses durations in the formats that `timeout(1)`, `sleep(1)` and systemd accept.
//!
//! `with_lock` includes this file through a link, so that its options and a URL accept the same forms.

use std::time::Duration;

use humantime::DurationError;

const EXPECTED: &str =
    "expected a duration such as 30s, 1.5h or 1h30m, with the units ms, s, m, h or d";
const TOO_LONG: &str = "the duration is too long, or has too many decimal places";

/// Parses a duration such as `30s`, `1.5m`, `5 min` or `1h30m`. A bare number means seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    // To humantime, an uppercase `M` means months.
    let text = text.trim().to_lowercase();
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let Ok(number) = text[..text.len() - unit.len()].parse::<f64>() else {
        return Err(EXPECTED);
    };
    if unit.contains(|letter: char| letter.is_ascii_digit()) {
        return parse_exactly(&text);
    }
    // humantime refuses a fraction that it would have to round, such as `0.333h`.
    let unit = parse_exactly(&format!("1{}", if unit.is_empty() { "s" } else { unit }))?;
    Duration::try_from_secs_f64(number * unit.as_secs_f64()).or(Err(TOO_LONG))
}

fn parse_exactly(text: &str) -> Result<Duration, &'static str> {
    // humantime's own messages quote the value, which could be a misplaced password.
    humantime::parse_duration(text).map_err(|error| match error {
        DurationError::NumberOverflow => TOO_LONG,
        _ => EXPECTED,
    })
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
            "", "s", "-1s", "1e3", "inf", "1 2", "1,5h", "1h30", "1x", ".",
        ] {
            assert!(parse(text).is_err(), "{text:?} should be rejected");
        }
        assert!(parse(&"9".repeat(30)).is_err());
    }
}
