//! Times as text: RFC 3339 in UTC, which users can read and programs can sort.

use chrono::{DateTime, FixedOffset, SecondsFormat, Utc};
use std::time::Duration;

/// Returns a duration in milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as `2026-01-31T12:00:00.123Z`.
pub fn rfc3339(ms: u64) -> String {
    date_time(ms).to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Formats a time as clients write it: with an offset from [`utc_offset`], and without zeros at the end of the seconds.
pub fn rfc3339_with_offset(ms: u64, offset: &str) -> String {
    let (local, offset) = match offset.parse::<FixedOffset>() {
        Ok(zone) => (date_time(ms).with_timezone(&zone).naive_local(), offset),
        Err(_) => (date_time(ms).naive_utc(), "Z"),
    };
    let text = local.format("%FT%T%.3f").to_string();
    format!("{}{offset}", text.trim_end_matches('0').trim_end_matches('.'))
}

/// Returns the offset from UTC of a time, such as `+02:00`; empty: it is zero, or the time is invalid.
pub fn utc_offset(text: &str) -> String {
    match DateTime::parse_from_rfc3339(text) {
        Ok(time) if time.offset().local_minus_utc() != 0 => time.offset().to_string(),
        Ok(_) | Err(_) => String::new(),
    }
}

/// Parses a time, also with another offset from UTC and with more or fewer digits, and returns milliseconds since 1970.
/// `None`: the text is invalid, or the time is before 1970.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    u64::try_from(DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis()).ok()
}

/// Converts milliseconds since 1970. Clients choose some times, so a later one than the year 200,000 must not fail.
fn date_time(ms: u64) -> DateTime<Utc> {
    const MS_MAX: i64 = 6_249_000_000_000_000;
    let ms = i64::try_from(ms).map_or(MS_MAX, |ms| ms.min(MS_MAX));
    DateTime::from_timestamp_millis(ms).expect("the calendar reaches beyond this year")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_as_rfc_3339_in_utc() {
        let table = [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
            (1_709_164_800_000, "2024-02-29T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
        ];
        for (ms, text) in table {
            assert_eq!(rfc3339(ms), text);
            assert_eq!(parse_rfc3339(text), Some(ms));
        }
    }

    #[test]
    fn rfc_3339_variants_are_parsed() {
        let table = [
            ("2023-11-14T22:13:20Z", Some(1_700_000_000_000)),
            ("2023-11-14T17:13:20.123456789-05:00", Some(1_700_000_000_123)),
            ("2023-11-15t03:43:20.1+05:30", Some(1_700_000_000_100)),
            ("0001-01-01T00:00:00Z", None),
            ("2023-02-29T00:00:00Z", None),
            ("2023-02-28T24:00:00Z", None),
            ("2023-02-28", None),
            ("2023-02-28T00:00:00", None),
            ("2023-02-28T00:00:00.Z", None),
            ("2023-02-28T00:00:00+é", None),
            ("2023-02-28T00:00:00+99:99", None),
        ];
        for (text, ms) in table {
            assert_eq!(parse_rfc3339(text), ms, "{text}");
        }
    }

    #[test]
    fn a_time_is_formatted_as_its_client_wrote_it() {
        let again = |text| rfc3339_with_offset(parse_rfc3339(text).unwrap(), &utc_offset(text));
        for text in [
            "2030-01-01T00:00:00Z",
            "2030-01-01T00:00:10+02:00",
            "2029-12-31T23:50:00.5-09:30",
            "2030-01-01T10:00:00.123Z",
        ] {
            assert_eq!(again(text), text);
        }
        assert_eq!(again("2030-01-01T00:00:00+00:00"), "2030-01-01T00:00:00Z");
        assert!(rfc3339_with_offset(u64::MAX, "+23:59").ends_with("+23:59"));
    }
}
