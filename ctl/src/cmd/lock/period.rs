//! Runs a command once in each period of a timer, on whichever host comes first.
//!
//! A period lasts from one time in the timer's calendar to the next, so random delays do not matter. The value of the locked key records the
//! last run. It is written together with the lock, before the command starts.

use crate::{
    client::server::host_name,
    exit::usage_error,
    format::duration::now_ms,
    host::{own_unit, program},
};
use anyhow::{Context as _, ensure};
use chrono::NaiveDateTime;
use konsul_api::{
    kv::JobRun,
    time::{parse_rfc3339, rfc3339},
};
use std::time::Duration;

/// A run that has started later than this after now was recorded with a wrong clock.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60_000;
/// Another host may begin the next period this much earlier, because its clock is ahead.
const EARLY_START_MS_MAX: u64 = 10_000;

/// The times at which periods begin, as calendar expressions of systemd.
#[derive(Debug)]
pub(super) struct Schedule {
    expressions: Vec<String>,
}

impl Schedule {
    /// Accepts the name of a timer, or a calendar expression.
    pub(super) fn parse(text: &str) -> anyhow::Result<Schedule> {
        if text.ends_with(".timer") {
            return Schedule::of_timer(text);
        }
        program::run("systemd-analyze", &["calendar", "--", text]).map_err(|error| {
            usage_error(format!(
                "--once-per needs a timer, such as report.timer, or a calendar, such as daily: {error:#}"
            ))
        })?;
        Ok(Schedule { expressions: vec![text.to_owned()] })
    }

    fn of_timer(timer: &str) -> anyhow::Result<Schedule> {
        let expressions = match program::unit_property(timer, "TimersCalendar") {
            Ok(shown) => calendar_expressions(&shown),
            // D-Bus refuses dynamic users on Debian 12, and a hardened unit may not reach it at all.
            Err(error) => {
                let in_files = calendar_in_files(timer);
                if in_files.is_empty() {
                    let hint = format!("read {timer}; a unit without D-Bus can give --once-per its calendar instead");
                    return Err(error.context(hint));
                }
                in_files
            }
        };
        if expressions.is_empty() {
            return Err(usage_error(format!(
                "{timer} is not a timer with OnCalendar=; `systemctl list-timers` shows their names"
            )));
        }
        Ok(Schedule { expressions })
    }

    /// Returns the run that this value of the key records, if it belongs to the present period.
    pub(super) fn run_of_this_period(&self, key: &str, value: &[u8]) -> anyhow::Result<Option<JobRun>> {
        // Any other value is that of a lock without a period.
        let Ok(run) = serde_json::from_slice::<JobRun>(value) else { return Ok(None) };
        let started_ms = parse_rfc3339(&run.started).with_context(|| format!("{key} has an invalid time"))?;
        let now_ms = now_ms();
        ensure!(
            started_ms <= now_ms + CLOCK_SKEW_MS_MAX,
            "the last run, on {}, is dated {}, so the clock of that host or of this one is wrong; correct it, and delete the key {key} \
             if that date is wrong",
            run.host,
            run.started
        );
        let has_ended = self.next_period_ms(started_ms)?.is_some_and(|next_ms| next_ms <= now_ms);
        Ok(if has_ended { None } else { Some(run) })
    }

    /// Returns the record of a run that begins now. Only a run in a unit sets a due time for the next one, because a job that is started by
    /// hand need not run again.
    pub(super) fn starting_run(&self) -> anyhow::Result<JobRun> {
        let now_ms = now_ms();
        // The next run is overdue when the period after the next one begins.
        let due_ms = if own_unit::is_main_process()
            && let Some(next_ms) = self.next_period_ms(now_ms)?
        {
            self.next_period_ms(next_ms)?
        } else {
            None
        };
        Ok(JobRun { host: host_name(), started: rfc3339(now_ms), exit_code: None, next_due_by: due_ms.map(rfc3339) })
    }

    /// Returns for how long from now the record of this run keeps other hosts from starting the job.
    pub(super) fn exclusive_time(&self, run: &JobRun) -> anyhow::Result<Duration> {
        let started_ms = parse_rfc3339(&run.started).context("the run has an invalid time")?;
        let end_ms = self.next_period_ms(started_ms)?.unwrap_or(u64::MAX);
        Ok(Duration::from_millis(end_ms.saturating_sub(now_ms() + EARLY_START_MS_MAX)))
    }

    /// Returns the first start of a period after this time, if there is one.
    fn next_period_ms(&self, after_ms: u64) -> anyhow::Result<Option<u64>> {
        let base_time = format!("--base-time=@{}", after_ms / 1_000);
        let mut times = Vec::new();
        for expression in &self.expressions {
            let shown = program::run("systemd-analyze", &["calendar", &base_time, "--", expression])?;
            times.extend(next_elapse_ms(&shown)?);
        }
        Ok(times.into_iter().min())
    }
}

/// Returns the calendars in the property `TimersCalendar` of a timer.
fn calendar_expressions(shown: &str) -> Vec<String> {
    let mut expressions = Vec::new();
    for line in shown.lines() {
        if let Some((_, value)) = line.split_once("OnCalendar=")
            && let Some((expression, _)) = value.split_once(" ; ")
        {
            expressions.push(expression.to_owned());
        }
    }
    expressions
}

/// Returns the calendars in the files of a timer, or none if those cannot be read.
fn calendar_in_files(timer: &str) -> Vec<String> {
    let files = program::run("systemd-analyze", &["cat-config", &format!("systemd/system/{timer}")]);
    calendar_settings(&files.unwrap_or_default())
}

/// Returns the calendars in the text of a timer and its drop-ins. An empty value of any trigger clears the earlier ones.
fn calendar_settings(files: &str) -> Vec<String> {
    let mut expressions = Vec::new();
    for (name, value) in files.lines().filter_map(|line| line.split_once('=')) {
        let name = name.trim();
        let value = value.trim();
        let is_trigger = name == "OnCalendar" || (name.starts_with("On") && name.ends_with("Sec"));
        if is_trigger && value.is_empty() {
            expressions.clear();
        } else if name == "OnCalendar" {
            expressions.push(value.to_owned());
        }
    }
    expressions
}

/// Reads the output of `systemd-analyze calendar`. `None`: the calendar has no further time.
fn next_elapse_ms(shown: &str) -> anyhow::Result<Option<u64>> {
    let unreadable = || format!("systemd-analyze has printed no time: {shown}");
    // Search from the end: the line "(in UTC)" follows "Next elapse", and is missing if the local time is UTC.
    let mut lines = shown.lines().rev().map(str::trim);
    let time = lines.find_map(|line| line.strip_prefix("Next elapse: ").or_else(|| line.strip_prefix("(in UTC): ")));
    let time = time.with_context(unreadable)?;
    if time == "never" {
        return Ok(None);
    }
    let (time, _zone) = NaiveDateTime::parse_and_remainder(time, "%a %Y-%m-%d %H:%M:%S").with_context(unreadable)?;
    u64::try_from(time.and_utc().timestamp_millis()).map(Some).with_context(unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calendar_and_its_next_time_are_read_from_the_output_of_systemd() {
        let shown = "{ OnCalendar=Mon *-*-* 02:00:00 ; next_elapse=(null) }\n{ OnCalendar=*-*-01 00:00:00 UTC ; next_elapse=n/a }\n";
        assert_eq!(calendar_expressions(shown), ["Mon *-*-* 02:00:00", "*-*-01 00:00:00 UTC"]);
        let files = "[Timer]\nOnCalendar=daily\n# /etc/a.timer.d/b.conf\nOnCalendar=\n#OnCalendar=hourly\nOnCalendar = Mon 02:00\n";
        assert_eq!(calendar_settings(files), ["Mon 02:00"]);
        assert_eq!(calendar_expressions("\n"), [""; 0]);
        for (shown, expected) in [
            (
                "    Next elapse: Fri 1970-01-02 01:00:00 CET\n       (in UTC): Fri 1970-01-02 00:00:00 UTC\n  From now: 1h",
                Some(86_400_000),
            ),
            ("Normalized form: *-*-* 00:00:00 UTC\n    Next elapse: Fri 1970-01-02 00:00:00 GMT", Some(86_400_000)),
            ("    Next elapse: never", None),
        ] {
            assert_eq!(next_elapse_ms(shown).unwrap(), expected);
        }
        assert!(next_elapse_ms("Next: soon").is_err());
    }

    #[test]
    fn a_run_from_the_future_is_an_error_and_the_value_of_a_plain_lock_is_no_run() {
        let schedule = Schedule { expressions: Vec::new() };
        assert!(schedule.run_of_this_period("k", b"n1, process 7").unwrap().is_none());
        let error = schedule.run_of_this_period("k", br#"{"host":"n2","started":"2200-01-01T00:00:00Z"}"#).unwrap_err();
        assert!(error.to_string().contains("on n2, is dated 2200"), "{error}");
    }
}
