//! Times as text: RFC 3339 in UTC, which users can read and programs can sort.

use std::time::Duration;

/// Returns a duration in milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats milliseconds since 1970 as `2026-01-31T12:00:00.123Z`.
pub fn rfc3339(ms: u64) -> String {
    let days = ms / 86_400_000;
    let of_day = ms % 86_400_000;
    let (year, month, day) = civil_from_days(days);
    let hours = of_day / 3_600_000;
    let minutes = of_day / 60_000 % 60;
    let seconds = of_day / 1_000 % 60;
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{:03}Z", of_day % 1_000)
}

/// Formats a time as clients write it: with an offset from [`utc_offset`], and without zeros at the end of the seconds.
pub fn rfc3339_with_offset(ms: u64, offset: &str) -> String {
    let local = offset_seconds(offset).and_then(|seconds| ms.checked_add_signed(seconds * 1_000));
    let (local, offset) = match local {
        Some(local) => (local, offset),
        None => (ms, "Z"),
    };
    let text = rfc3339(local);
    format!("{}{offset}", text.trim_end_matches('Z').trim_end_matches('0').trim_end_matches('.'))
}

/// Returns the offset from UTC with which a time ends, such as `+02:00`; empty: it is zero or invalid.
pub fn utc_offset(text: &str) -> &str {
    let offset = text.rfind(['+', '-']).map_or("", |at| &text[at..]);
    if offset_seconds(offset).is_some_and(|seconds| seconds != 0) { offset } else { "" }
}

fn offset_seconds(offset: &str) -> Option<i64> {
    let (sign, clock) = offset.split_at_checked(1)?;
    let [hours, minutes] = parse_separated_numbers(clock, ':')?;
    let is_valid = offset.len() == "+00:00".len() && clock.find(':') == Some(2) && hours < 24 && minutes < 60;
    if !is_valid {
        return None;
    }
    let seconds = i64::try_from((hours * 60 + minutes) * 60).ok()?;
    Some(if sign == "-" { -seconds } else { seconds })
}

/// Parses a time, also with another offset from UTC and with more or fewer digits, and returns milliseconds since 1970.
/// `None`: the text is invalid, or the time is before 1970.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let (date, time) = text.split_once(['T', 't'])?;
    let (clock, offset) = time.split_at_checked(time.find(['Z', 'z', '+', '-'])?)?;
    let (whole, fraction) = clock.split_once('.').unwrap_or((clock, "0"));
    let [year, month, day] = parse_separated_numbers(date, '-')?;
    let [hours, minutes, seconds] = parse_separated_numbers(whole, ':')?;
    let is_fraction_valid = !fraction.is_empty() && fraction.bytes().all(|byte| byte.is_ascii_digit());
    if !is_fraction_valid || hours > 23 || minutes > 59 || seconds > 60 {
        return None;
    }
    // Pads or cuts the fraction to three digits.
    let millis: u64 = format!("{fraction:0<3}")[..3].parse().ok()?;
    let local = ((days_from_civil(year, month, day)? * 24 + hours) * 60 + minutes) * 60 + seconds;
    let utc = if ["Z", "z"].contains(&offset) {
        local
    } else {
        let [offset_hours, offset_minutes] = parse_separated_numbers(&offset[1..], ':')?;
        let shift_seconds = (offset_hours * 60 + offset_minutes) * 60;
        if offset.starts_with('+') { local.checked_sub(shift_seconds)? } else { local + shift_seconds }
    };
    Some(utc * 1_000 + millis)
}

/// Parses `COUNT` numbers of at most four digits each.
fn parse_separated_numbers<const COUNT: usize>(text: &str, separator: char) -> Option<[u64; COUNT]> {
    let mut numbers = Vec::new();
    for part in text.split(separator) {
        if part.len() > 4 || part.starts_with('+') {
            return None;
        }
        numbers.push(part.parse().ok()?);
    }
    numbers.try_into().ok()
}

/// The days of 400 years, after which the Gregorian calendar repeats.
const DAYS_PER_ERA: u64 = 146_097;
/// The days from 0000-03-01 to 1970-01-01.
const DAYS_BEFORE_1970: u64 = 719_468;

/// The inverse of [`civil_from_days`]. `None`: there is no such day, or it is before 1970.
fn days_from_civil(year: u64, month: u64, day: u64) -> Option<u64> {
    let year_from_march = if month > 2 { year } else { year.checked_sub(1)? };
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day.checked_sub(1)?;
    let era = year_from_march / 400;
    let of_era = year_from_march % 400;
    let days = era * DAYS_PER_ERA + of_era * 365 + of_era / 4 - of_era / 100 + of_year;
    days.checked_sub(DAYS_BEFORE_1970).filter(|days| civil_from_days(*days) == (year, month, day))
}

/// Returns the date that is `days` days after 1970-01-01 in the Gregorian calendar. It calculates with eras of 400 years, and with years
/// that begin in March, so that the leap day is the last day of its year.
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let days_since_year_0 = days + DAYS_BEFORE_1970;
    let era = days_since_year_0 / DAYS_PER_ERA;
    let day_of_era = days_since_year_0 % DAYS_PER_ERA;
    // There is a leap day every 4 years, but not every 100 years, except at the end of the era.
    let leap_days = day_of_era / 1_460 - day_of_era / 36_524 + day_of_era / 146_096;
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // From March on, the lengths of the months repeat every 5 months, which have 153 days.
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let month = if months_since_march < 10 { months_since_march + 3 } else { months_since_march - 9 };
    // January and February belong to the next calendar year.
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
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
        ];
        for (text, ms) in table {
            assert_eq!(parse_rfc3339(text), ms, "{text}");
        }
    }

    #[test]
    fn a_time_is_formatted_as_its_client_wrote_it() {
        let again = |text| rfc3339_with_offset(parse_rfc3339(text).unwrap(), utc_offset(text));
        for text in [
            "2030-01-01T00:00:00Z",
            "2030-01-01T00:00:10+02:00",
            "2029-12-31T23:50:00.5-09:30",
            "2030-01-01T10:00:00.123Z",
        ] {
            assert_eq!(again(text), text);
        }
        for text in ["2030-01-01T00:00:00+00:00", "2030-01-02T01:00:00+25:00", "2030-01-01T02:00:00+2:000"] {
            assert_eq!(again(text), "2030-01-01T00:00:00Z", "{text}");
        }
    }

    #[test]
    fn dates_are_consecutive_for_a_thousand_years() {
        let leap = |year: u64| (year.is_multiple_of(4) && !year.is_multiple_of(100)) || year.is_multiple_of(400);
        let (mut year, mut month, mut day) = (1970, 1, 1);
        for days in 0..365_242 {
            assert_eq!(civil_from_days(days), (year, month, day));
            let of_month = match month {
                2 => 28 + u64::from(leap(year)),
                4 | 6 | 9 | 11 => 30,
                _ => 31,
            };
            day += 1;
            if day > of_month {
                (month, day) = (month + 1, 1);
            }
            if month > 12 {
                (year, month) = (year + 1, 1);
            }
        }
    }
}
