//! Parses the times that users write.

use crate::format::duration::{self, now_ms};
use chrono::{DateTime, Local, LocalResult, NaiveDateTime, NaiveTime, TimeZone as _};
use konsul_api::time::millis;

const ZONED_FORMATS: [&str; 4] =
    ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z", "%Y-%m-%d %H:%M:%S%.f%#z", "%Y-%m-%d %H:%M%#z"];
const LOCAL_FORMATS: [&str; 2] = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];
const TIME_ONLY_FORMATS: [&str; 2] = ["%H:%M:%S", "%H:%M"];

/// Examples of valid times, for error messages.
const TIME_FORMAT_HINT: &str =
    "write it like \"2026-12-20 14:02\", \"2026-12-20T14:02:30+01:00\", \"14:02\" or \"10m ago\"";

/// A time that a user has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GivenTime {
    /// Milliseconds since 1970.
    pub(crate) ms: u64,
    /// Whether it was read in the zone of this host.
    is_local: bool,
}

impl GivenTime {
    /// Says what a local time is in UTC, because the audit log and the history print that.
    pub(crate) fn describe_if_local(self) -> Option<String> {
        if !self.is_local {
            return None;
        }
        let utc = DateTime::from_timestamp_millis(i64::try_from(self.ms).ok()?)?;
        let local = utc.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S local time (%:z)");
        Some(format!("{local} is {}", utc.format("%Y-%m-%d %H:%M:%S UTC")))
    }
}

/// Returns the time in milliseconds since 1970.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    parse_given(text).map(|time| time.ms)
}

/// Parses a time. Without a time zone, the zone of this host is used.
pub(crate) fn parse_given(text: &str) -> Result<GivenTime, String> {
    let text = text.trim();
    let unknown = || format!("{text:?} is not a time; {TIME_FORMAT_HINT}");
    if let Some(ago) = text.strip_suffix(" ago") {
        let ago = duration::parse(ago.trim()).map_err(|_| unknown())?;
        return Ok(GivenTime { ms: now_ms().saturating_sub(millis(ago)), is_local: false });
    }
    let spaced = without_rfc3339_letters(text);
    let zoned = ZONED_FORMATS.iter().find_map(|form| DateTime::parse_from_str(&spaced, form).ok());
    let ms = match zoned {
        Some(zoned) => zoned.timestamp_millis(),
        None => local_ms(parse_without_zone(&spaced).ok_or_else(unknown)?, &spaced)?,
    };
    Ok(GivenTime { ms: u64::try_from(ms).map_err(|_| unknown())?, is_local: zoned.is_none() })
}

/// Replaces the `T` after a date by a space, and a name of UTC by its offset.
fn without_rfc3339_letters(text: &str) -> String {
    let spaced = match text.split_once('T') {
        Some((date, time)) if date.len() == 10 => format!("{date} {time}"),
        Some(_) | None => text.to_owned(),
    };
    match spaced.strip_suffix(" UTC").or_else(|| spaced.strip_suffix('Z')) {
        Some(without_zone) => format!("{without_zone} +0000"),
        None => spaced,
    }
}

/// Parses a date with a time, or a time of today.
fn parse_without_zone(text: &str) -> Option<NaiveDateTime> {
    if let Some(date) = LOCAL_FORMATS.iter().find_map(|form| NaiveDateTime::parse_from_str(text, form).ok()) {
        return Some(date);
    }
    let time = TIME_ONLY_FORMATS.iter().find_map(|form| NaiveTime::parse_from_str(text, form).ok())?;
    Some(Local::now().date_naive().and_time(time))
}

/// Converts a local time of this host to milliseconds since 1970. `text` appears in errors.
fn local_ms(date: NaiveDateTime, text: &str) -> Result<i64, String> {
    match Local.from_local_datetime(&date) {
        LocalResult::Single(time) => Ok(time.timestamp_millis()),
        LocalResult::Ambiguous(first, second) => {
            Err(format!("{text} occurred twice, because the clocks were set back: use {first} or {second}"))
        }
        LocalResult::None => Err(format!("{text} did not occur, because the clocks were set forward")),
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn common_time_formats_are_parsed() {
        const EXPECTED_MS: u64 = 1_797_775_320_000;
        for text in [
            "2026-12-20T14:02:00Z",
            "2026-12-20 14:02 UTC",
            "2026-12-20 14:02:00 +00:00",
            "2026-12-20 15:02 +0100",
            "2026-12-20T15:02:00.000+01:00",
            "2026-12-20T14:02Z",
        ] {
            assert_eq!(parse(text), Ok(EXPECTED_MS), "{text}");
        }
        assert!(parse("2026-12-20 14:02").is_ok() && parse("14:02").is_ok() && parse("10m ago").is_ok());
        for text in ["", "yesterday", "2026-13-01 00:00", "x ago"] {
            assert!(parse(text).unwrap_err().contains("write it like"), "{text}");
        }
    }
}
