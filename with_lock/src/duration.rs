//! Durations as `timeout(1)`, `sleep(1)` and systemd take them.

use std::time::Duration;

/// The names of each unit, and its length in seconds.
const UNITS: [(&[&str], f64); 5] = [
    (&["ms", "msec", "millisecond", "milliseconds"], 0.001),
    (&["s", "sec", "secs", "second", "seconds"], 1.0),
    (&["m", "min", "mins", "minute", "minutes"], 60.0),
    (&["h", "hr", "hrs", "hour", "hours"], 3600.0),
    (&["d", "day", "days"], 86_400.0),
];

/// Reads `30s`, `1.5m`, `5 min` or `1h30m`; a number alone is in seconds.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let duration = seconds_in(text.trim()).and_then(|sum| Duration::try_from_secs_f64(sum).ok());
    let help = "each number needs a unit (ms, s, m, h or d), as in 30s or 1h30m";
    duration.ok_or_else(|| help.to_owned())
}

/// Like [`parse`], but refuses zero, which means "no limit" to timeout(1).
pub(crate) fn parse_limit(text: &str) -> Result<Duration, String> {
    match parse(text)? {
        Duration::ZERO => Err("it must not be zero; leave it out for no limit".to_owned()),
        limit => Ok(limit),
    }
}

fn seconds_in(text: &str) -> Option<f64> {
    // `f64` alone would also take "inf" and "1e3".
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    if text.chars().all(is_digit) {
        return text.parse().ok();
    }
    let mut sum = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, behind) = split_while(rest, is_digit);
        let (unit, behind) = split_while(behind, |letter| letter.is_ascii_alphabetic());
        let unit = unit.to_ascii_lowercase();
        let (_, seconds) = UNITS.iter().find(|(names, _)| names.contains(&&*unit))?;
        sum += number.parse::<f64>().ok()? * seconds;
        rest = behind;
    }
    Some(sum)
}

/// Splits off the letters at the start that match, and drops the spaces behind them.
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
            assert!(parse(text).is_err(), "{text:?}");
        }
        assert!(parse(&"9".repeat(30)).is_err());
    }
}
