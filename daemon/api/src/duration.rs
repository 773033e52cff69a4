//! Durations in Go's notation: `1h2m3.5s`, `200ms`, `35.371µs`, `0s`.

use crate::quote::quoted;
use std::time::Duration;

/// Formats a duration like Go's `Duration.String`.
pub fn format_like_go(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let (unit, scale) = match nanos {
        0 => return "0s".to_owned(),
        1..1_000 => return format!("{nanos}ns"),
        1_000..1_000_000 => ("µs", 1_000),
        1_000_000..1_000_000_000 => ("ms", 1_000_000),
        _ => return format_hours_minutes_seconds(duration),
    };
    format!("{}{unit}", format_decimal(nanos / scale, nanos % scale, scale))
}

fn format_hours_minutes_seconds(duration: Duration) -> String {
    let whole = duration.as_secs();
    let seconds = format_decimal(u128::from(whole % 60), u128::from(duration.subsec_nanos()), 1_000_000_000);
    let hours = whole / 3600;
    let minutes = whole / 60 % 60;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        (_, _) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats `whole` and the fraction `rest / scale`, without trailing zeros.
fn format_decimal(whole: u128, rest: u128, scale: u128) -> String {
    if rest == 0 {
        return whole.to_string();
    }
    let digits = scale.ilog10();
    let fraction = format!("{rest:0width$}", width = usize::try_from(digits).expect("at most nine"));
    format!("{whole}.{}", fraction.trim_end_matches('0'))
}

/// Parses a duration like Go's `time.ParseDuration`. Returns nanoseconds, or `None` if the text is invalid.
pub fn parse_nanos(text: &[u8]) -> Option<i64> {
    parse(std::str::from_utf8(text).ok()?).ok()
}

/// Parses a duration such as `-1h30.5m` like Go's `time.ParseDuration`. Returns nanoseconds, or Go's error message.
pub fn parse(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {}", quoted(text.as_bytes()));
    let (negative, mut rest) = match text.as_bytes().first().ok_or_else(invalid)? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    let mut total = 0i64;
    // At least one number with its unit is required. Go allows no spaces in between.
    loop {
        let digits_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, tail) = rest.split_at(digits_end);
        if !number.bytes().any(|byte| byte.is_ascii_digit()) {
            return Err(invalid());
        }
        let unit_end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {}", quoted(text.as_bytes())));
        }
        let scale = nanos_per_unit(unit).ok_or_else(|| {
            format!("time: unknown unit {} in duration {}", quoted(unit.as_bytes()), quoted(text.as_bytes()))
        })?;
        total = parse_scaled_number(number, scale).and_then(|nanos| total.checked_add(nanos)).ok_or_else(invalid)?;
        rest = tail;
        if rest.is_empty() {
            return Ok(if negative { -total } else { total });
        }
    }
}

fn nanos_per_unit(unit: &str) -> Option<i64> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    })
}

/// Parses a decimal number of units of `scale` nanoseconds each, and returns nanoseconds. Digits below one nanosecond are dropped.
fn parse_scaled_number(number: &str, scale: i64) -> Option<i64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: i64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let mut nanos = whole.checked_mul(scale)?;
    let mut place = scale;
    for character in fraction.chars() {
        let digit = character.to_digit(10)?;
        place /= 10;
        nanos = nanos.checked_add(i64::from(digit) * place)?;
    }
    Some(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_like_go() {
        let table = [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1µs"),
            (35_371, "35.371µs"),
            (2_200_000, "2.2ms"),
            (200_000_000, "200ms"),
            (3_300_000_000, "3.3s"),
            (10_000_000_000, "10s"),
            (60_000_000_000, "1m0s"),
            (245_001_000_000, "4m5.001s"),
            (3_600_000_000_000, "1h0m0s"),
            (18_367_001_000_000, "5h6m7.001s"),
            (259_200_000_000_000, "72h0m0s"),
        ];
        for (nanos, expected) in table {
            let printed = format_like_go(Duration::from_nanos(nanos));
            assert_eq!(printed, expected);
            assert_eq!(parse_nanos(printed.as_bytes()), i64::try_from(nanos).ok(), "{printed} is read again");
        }
    }

    #[test]
    fn an_invalid_duration_has_the_error_text_of_go() {
        let table = [
            ("", "time: invalid duration \"\""),
            ("abc", "time: invalid duration \"abc\""),
            (".s", "time: invalid duration \".s\""),
            ("10", "time: missing unit in duration \"10\""),
            ("1m3", "time: missing unit in duration \"1m3\""),
            ("1x", "time: unknown unit \"x\" in duration \"1x\""),
            ("9999999999h", "time: invalid duration \"9999999999h\""),
        ];
        for (text, error) in table {
            assert_eq!(parse(text), Err(error.to_owned()));
        }
    }
}
