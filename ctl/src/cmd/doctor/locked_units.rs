//! Finds units of this host that run something without the lock that was meant to guard them, and jobs that cannot run.

use super::finding::{Finding, SUDO_REMEDY, unknown, warning};
use crate::{format::shell, host::program};
use std::{fs, path::Path};

const CHECK_NAME: &str = "units under a lock";
const PAGE: &str = "/usr/share/doc/konsul/daemon/docs/units.md";
const PROPERTIES: &str = "Id,ExecCondition,ExecStartPre,ExecStart,ExecStartPost,ExecReload,ExecStop,ExecStopPost,\
     Unit,Requires,Wants,BindsTo,DropInPaths,TimersCalendar,ActiveState";
/// The beginning of the unit that the drop-in for jobs lets a timer start.
const JOB_HOLDER: &str = "Unit=konsul-once@";

/// Returns at most one finding for each service and timer. Reports nothing on a host without systemd.
pub(super) fn check() -> Vec<Finding> {
    if !Path::new("/run/systemd/system").exists() {
        return Vec::new();
    }
    match program::run("systemctl", &["show", "--all", "--property", PROPERTIES, "--", "*.service", "*.timer"]) {
        Ok(shown) => {
            let finders = [unguarded_lines, unguarded_timer, failing_job];
            shown.split("\n\n").filter_map(|unit| finders.iter().find_map(|find| find(unit))).collect()
        }
        Err(error) => vec![unknown(CHECK_NAME, format!("{error:#}"), SUDO_REMEDY)],
    }
}

fn property<'u>(unit: &'u str, name: &str) -> &'u str {
    unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Finds a service whose `ExecStart=` is `konsulctl lock … -- COMMAND`, and which has other `Exec…=` lines that run without the lock.
/// `unit`: its properties.
fn unguarded_lines(unit: &str) -> Option<Finding> {
    let commands = unit.lines().filter_map(|line| line.split_once("={ ")).filter(|(name, _)| name.starts_with("Exec"));
    let (locked, unlocked): (Vec<_>, Vec<_>) = commands
        .filter(|(_, command)| !command.contains("konsulctl drain "))
        .partition(|(_, command)| command.contains("konsulctl lock ") && command.contains(" -- "));
    let is_start_locked = locked.iter().any(|(name, _)| *name == "ExecStart");
    if !is_start_locked || unlocked.is_empty() {
        return None;
    }
    let mut names: Vec<String> = unlocked.iter().map(|(name, _)| format!("{name}=")).collect();
    names.dedup();
    let found = format!("{} runs {} without its lock", property(unit, "Id"), names.join(" and "));
    Some(warning(CHECK_NAME, found, format!("use a holder unit instead, as {PAGE} describes")))
}

/// Finds a timer with the drop-in for jobs that also starts the job directly.
fn unguarded_timer(unit: &str) -> Option<Finding> {
    let timer = property(unit, "Id");
    let job = format!("{}.service", timer.strip_suffix(".timer")?);
    let (setting, started) = direct_start(unit, &job)?;
    if !property(unit, "DropInPaths").split(' ').any(is_drop_in_for_jobs) {
        return None;
    }
    let remedy = format!("remove the timer's own {setting}= with `systemctl edit --full {}`", shell::quoted(timer));
    Some(warning(CHECK_NAME, format!("{timer} starts {started} without its lock"), remedy))
}

fn is_drop_in_for_jobs(path: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|text| names_job_holder(&text))
}

/// Returns whether these settings or properties of a timer start the holder of a job.
fn names_job_holder(settings: &str) -> bool {
    settings.lines().any(|line| line.starts_with(JOB_HOLDER))
}

/// Finds a job whose holder has failed, or will. The cluster cannot report one that has never got its lock.
fn failing_job(unit: &str) -> Option<Finding> {
    let id = property(unit, "Id");
    if id.starts_with("konsul-once@") && property(unit, "ActiveState") == "failed" {
        return Some(warning(
            CHECK_NAME,
            format!("{id} has failed"),
            format!("`journalctl --unit {}` has the reason", shell::quoted(id)),
        ));
    }
    if names_job_holder(unit) && property(unit, "TimersCalendar").is_empty() {
        return Some(warning(CHECK_NAME, format!("{id} has no period for its job"), "give it an OnCalendar="));
    }
    None
}

/// Returns the setting with which a timer bypasses the holder, and the unit that it starts. A timer's own `Unit=` wins over a drop-in.
fn direct_start<'u>(timer: &'u str, job: &'u str) -> Option<(&'static str, &'u str)> {
    if !names_job_holder(timer) {
        return Some(("Unit", property(timer, "Unit")));
    }
    let starts_job = |setting: &&str| property(timer, setting).split(' ').any(|unit| unit == job);
    ["Requires", "Wants", "BindsTo"].into_iter().find(starts_job).map(|setting| (setting, job))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_named_if_lock_guards_only_one_of_its_commands() {
        let found = |lines: &[(&str, &str)]| {
            let line =
                |(name, words): &(&str, &str)| format!("{name}={{ path=x ; argv[]={words} ; ignore_errors=no }}\n");
            let unit = format!("{}ExecStop=\nId=a.service\n", lines.iter().map(line).collect::<String>());
            unguarded_lines(&unit).map(|finding| finding.found)
        };
        let locked = ("ExecStart", "konsulctl lock a/lock -- a");
        let before = ("ExecStartPre", "ip address add");
        let named = found(&[before, before, locked, ("ExecStopPost", "ip address delete")]);
        assert_eq!(named.unwrap(), "a.service runs ExecStartPre= and ExecStopPost= without its lock");
        assert_eq!(found(&[locked]), None);
        assert_eq!(found(&[locked, ("ExecStop", "konsulctl drain a")]), None);
        assert_eq!(found(&[before, ("ExecStart", "a")]), None);
        let holder = "/usr/bin/konsulctl lock a/lock --unit a.service";
        assert_eq!(found(&[("ExecStart", holder), ("ExecStopPost", holder)]), None);
    }

    #[test]
    fn a_job_is_named_if_its_holder_has_failed_or_its_timer_has_no_calendar() {
        for (unit, expected) in [
            ("Id=konsul-once@a.service\nActiveState=failed", Some("konsul-once@a.service has failed")),
            ("Id=konsul-once@a.service\nActiveState=inactive", None),
            ("Id=a.service\nActiveState=failed", None),
            ("Id=a.timer\nUnit=konsul-once@a.service", Some("a.timer has no period for its job")),
            ("Id=a.timer\nUnit=konsul-once@a.service\nTimersCalendar={ OnCalendar=*-*-* 00:00:00 }", None),
            ("Id=a.timer\nUnit=a.service", None),
        ] {
            assert_eq!(failing_job(unit).map(|finding| finding.found).as_deref(), expected, "{unit}");
        }
    }

    #[test]
    fn a_timer_bypasses_its_holder_with_its_own_unit_or_a_dependency_on_the_job() {
        for (timer, expected) in [
            ("Unit=konsul-once@a.service\nRequires=sysinit.target", None),
            ("Unit=b.service\nRequires=sysinit.target", Some(("Unit", "b.service"))),
            ("Unit=konsul-once@a.service\nRequires=sysinit.target a.service", Some(("Requires", "a.service"))),
            ("Unit=konsul-once@a.service\nWants=a.service", Some(("Wants", "a.service"))),
        ] {
            assert_eq!(direct_start(timer, "a.service"), expected, "{timer}");
        }
    }
}
