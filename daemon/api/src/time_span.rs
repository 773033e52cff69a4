//! Durations as users write them in `konsul.toml` and on the command line: in the notation of Go or of systemd, such as `500ms`, `1m30s`
//! or `1h 30min`. The API has only Go's notation, which is in [`crate::duration`].

use crate::duration;
use std::time::Duration;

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

/// Parses a duration. A bare number other than 0 is rejected, because its unit is unknown. Go's signs are allowed, but no negative result.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let sum = if unsigned == "0" { Duration::ZERO } else { sum_of_parts(unsigned)? };
    let max = if text.starts_with('-') { Duration::ZERO } else { DURATION_MAX };
    (sum <= max).then_some(sum)
}

/// Adds up parts that consist of a number and a unit, as in `1h 30min`. Returns `None` for invalid text or an overflow.
fn sum_of_parts(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text;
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
        Err(_) => Duration::from_nanos(u64::try_from(duration::parse(&format!("{number}s")).ok()?).ok()?),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notations_of_go_and_systemd_are_accepted() {
        for text in ["500ms", "1m30s", "72h0m0s", "1.5h", ".5s", "5.s", "2000µs", "1ns", "+5s", "0", "-0s", "05m"] {
            let like_go = u64::try_from(duration::parse(text).unwrap()).unwrap();
            assert_eq!(parse(text), Some(Duration::from_nanos(like_go)), "{text}");
        }
        let table = [("1min", 1), ("1h 30min", 90), (" 2 hours ", 120), ("60sec", 1), ("1d12h", 2160), ("+1w", 10_080)];
        for (text, minutes) in table.into_iter().chain([("999999d", 999_999 * 1440)]) {
            assert_eq!(parse(text), Some(Duration::from_mins(minutes)), "{text}");
        }
    }

    #[test]
    fn a_duration_needs_a_known_unit_and_is_neither_negative_nor_endless() {
        let malformed = ["", "10", "00", "s", "+", "++1s", "-1s", "1d2", "1M", "1 2s", "1..5s", "1mins"];
        for text in malformed.into_iter().chain(["99999999999999999d", "99999999999999999999s"]) {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
