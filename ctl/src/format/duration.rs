//! Durations in the notation of Consul's users and of unit files: `500ms`, `1m30s`, `1h 30min`. Also the current time.

use konsul_api::{duration, time::millis};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// The longest time span of systemd. It can be added to any point in time.
const DURATION_MAX: Duration = Duration::from_micros(u64::MAX);
/// The names of each unit. systemd's months and years are missing, because `1M` would be mistaken for a minute.
const UNITS: [(&str, Duration); 8] = [
    ("ns nsec", Duration::from_nanos(1)),
    ("us usec µs μs", Duration::from_micros(1)),
    ("ms msec", Duration::from_millis(1)),
    ("s sec second seconds", Duration::from_secs(1)),
    ("m min minute minutes", Duration::from_secs(60)),
    ("h hr hour hours", Duration::from_secs(3600)),
    ("d day days", Duration::from_secs(24 * 3600)),
    ("w week weeks", Duration::from_secs(7 * 24 * 3600)),
];

/// Returns the current time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Parses a duration as Go or systemd spells it. A bare number is rejected, because its unit is unknown.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    sum_of_parts(text).filter(|sum| *sum <= DURATION_MAX).ok_or_else(|| parse_error_message(text))
}

/// Adds up parts that consist of a number and a unit, as in `1h 30min`. Returns `None` for invalid text or an overflow.
fn sum_of_parts(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text.trim();
    loop {
        let (number, tail) = split_while(rest, |character| character.is_ascii_digit() || character == '.');
        let (unit_name, tail) = split_while(tail, char::is_alphabetic);
        let (_, unit) = UNITS.iter().find(|(names, _)| names.split(' ').any(|name| name == unit_name))?;
        sum = sum.checked_add(multiply_unit(*unit, number)?)?;
        rest = tail;
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Multiplies the unit by a decimal number such as `1.5`. Returns `None` for an invalid number or an overflow.
fn multiply_unit(unit: Duration, number: &str) -> Option<Duration> {
    // The number is read as seconds, which gives it nine exact decimal places.
    let number_as_seconds = match number.parse::<u64>() {
        Ok(whole) => Duration::from_secs(whole),
        Err(_) => parse_go(&format!("{number}s"))?,
    };
    let nanos = number_as_seconds.as_nanos().checked_mul(unit.as_nanos())? / NANOS_PER_SECOND;
    let seconds = u64::try_from(nanos / NANOS_PER_SECOND).ok()?;
    let subsecond_nanos = u32::try_from(nanos % NANOS_PER_SECOND).ok()?;
    Some(Duration::new(seconds, subsecond_nanos))
}

/// Returns the leading characters that match, and the text after them and their following spaces.
fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    let (head, tail) = text.split_at(text.find(|character| !matches(character)).unwrap_or(text.len()));
    (head, tail.trim_start())
}

/// Parses a duration, or a bare number of seconds, which scripts use.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => parse(text),
    }
}

fn parse_error_message(text: &str) -> String {
    format!("'{text}' is not a duration; write it like 500ms, 10s or 1m30s")
}

/// Parses a duration in the notation of Go and of Consul's API: `1m2.5s`, `35.371µs`, `0s`.
pub(crate) fn parse_go(text: &str) -> Option<Duration> {
    // Go accepts a bare 0.
    if text.ends_with('0') {
        return None;
    }
    let nanos = duration::parse(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

/// Checks a duration, and returns it in Go's notation for the server.
pub(crate) fn validate_go_syntax(given: &str) -> Result<String, String> {
    if parse_go(given).is_some() { Ok(given.to_owned()) } else { parse(given).map(duration::format_like_go) }
}

/// Formats a duration for a query string.
pub(crate) fn to_query_value(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

#[cfg(test)]
mod tests {
    use super::{parse, parse_seconds, validate_go_syntax};
    use std::time::Duration;

    #[test]
    fn the_spelling_of_systemd_is_accepted() {
        let minutes = [("1min", 1), ("1h 30min", 90), ("2 hours", 120), ("1.5h", 90), ("60sec", 1), ("1d12h", 2160)];
        for (text, minutes) in minutes.into_iter().chain([("1w", 10_080), ("999999d", 999_999 * 1440)]) {
            assert_eq!(parse(text), Ok(Duration::from_secs(60 * minutes)), "{text}");
        }
        for text in ["d", "-1d", "1d2", "1M", "1 2s", "1..5s", "1mins", "99999999999999999d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_durations_with_units_are_parsed() {
        for (text, ms) in [("500ms", 500), ("10s", 10_000), ("1m30s", 90_000), ("2h", 7_200_000), ("0s", 0)] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "99999999999999999999s", "18446744073709551615h"] {
            assert!(parse(text).is_err(), "{text} was accepted");
        }
    }

    #[test]
    fn parse_seconds_accepts_a_whole_number_without_a_unit() {
        for (text, s) in [("60", Some(60)), ("2m", Some(120)), ("0", Some(0)), ("-1", None), ("1.5", None)] {
            assert_eq!(parse_seconds(text).ok(), s.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn validation_refuses_a_duration_without_a_unit() {
        for given in ["200ms", "60s", "1.5s", "1h30m"] {
            assert_eq!(validate_go_syntax(given), Ok(given.to_owned()));
        }
        assert_eq!(validate_go_syntax("2d 5min"), Ok("48h5m0s".to_owned()));
        assert_eq!(
            validate_go_syntax("60"),
            Err("'60' is not a duration; write it like 500ms, 10s or 1m30s".to_owned())
        );
    }
}
