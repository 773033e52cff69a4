//! Durations in the notation of Consul's users and of unit files: `500ms`, `1m30s`, `1h 30min`. Also the current time.

use konsul_api::{duration, time::millis, time_span};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the current time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Parses a duration as Go or systemd spells it. A bare number is rejected, because its unit is unknown.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    time_span::parse(text).ok_or_else(|| parse_error_message(text))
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
    use super::{parse_seconds, validate_go_syntax};
    use std::time::Duration;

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
