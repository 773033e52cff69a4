//! Durations in the notation of Consul's users: `500ms`, `10s`, `1m30s`. Also the current time.

use konsul_api::{duration, time::millis};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the current time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Parses a duration of whole numbers. A bare number is rejected, because its unit is unknown.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let is_whole = text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    parse_go(text).filter(|_| is_whole).ok_or_else(|| parse_error_message(text))
}

/// Parses a duration that may begin with days: `30d`, `1d12h`.
pub(crate) fn parse_with_days(text: &str) -> Result<Duration, String> {
    let Some((days, rest)) = text.split_once('d') else { return parse(text) };
    let days = days.parse::<u64>().ok().and_then(|days| days.checked_mul(24 * 3600)).map(Duration::from_secs);
    let rest = if rest.is_empty() { Duration::ZERO } else { parse(rest)? };
    days.and_then(|days| days.checked_add(rest)).ok_or_else(|| parse_error_message(text))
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
    let nanos = duration::parse(text).ok().filter(|_| !text.ends_with('0'))?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

/// Checks a duration, and returns it unchanged for the server, which also accepts Go's fractions.
pub(crate) fn validate_go_syntax(given: &str) -> Result<String, String> {
    if parse_go(given).is_some() { Ok(given.to_owned()) } else { Err(parse_error_message(given)) }
}

/// Formats a duration for a query string.
pub(crate) fn to_query_value(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

#[cfg(test)]
mod tests {
    use super::{parse, parse_seconds, parse_with_days, validate_go_syntax};
    use std::time::Duration;

    #[test]
    fn parse_days_accepts_leading_days() {
        for (text, hours) in [("1d", 24), ("30d", 720), ("1d12h", 36), ("2h", 2)] {
            assert_eq!(parse_with_days(text), Ok(Duration::from_secs(3600 * hours)), "{text}");
        }
        for text in ["d", "-1d", "1d2", "99999999999999999d"] {
            assert!(parse_with_days(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_durations_with_units_are_parsed() {
        for (text, ms) in [("500ms", 500), ("10s", 10_000), ("1m30s", 90_000), ("2h", 7_200_000), ("0s", 0)] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "1.5s", "10 s", "5d", "99999999999999999999s", "18446744073709551615h"] {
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
        assert_eq!(
            validate_go_syntax("60"),
            Err("'60' is not a duration; write it like 500ms, 10s or 1m30s".to_owned())
        );
    }
}
