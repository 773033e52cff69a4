//! Runs a program of the host, such as `systemctl`, to its end. A failure is an error, and never looks like empty output.

use anyhow::{Context as _, ensure};
use std::{fs, process::Command};

/// Prepares a program whose output is parsed, so that it does not depend on the user's language, colours or time zone.
pub(crate) fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").env("SYSTEMD_COLORS", "0").env_remove("TZ");
    // systemd's own programs would report their exit to the unit of this process, which logs a warning each time.
    command.env_remove("NOTIFY_SOCKET");
    command
}

/// Returns what a program prints, or fails with its messages.
pub(crate) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let line = format!("{program} {}", arguments.join(" "));
    let output = command(program, arguments).output().with_context(|| format!("run {line}"))?;
    let messages = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{line} has failed ({}): {}", output.status, messages.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Like [`run`], but other tasks continue meanwhile.
pub(crate) async fn run_async(program: &'static str, arguments: &[&str]) -> anyhow::Result<String> {
    let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    tokio::task::spawn_blocking(move || run(program, &arguments.iter().map(String::as_str).collect::<Vec<_>>())).await?
}

/// Returns a property of a systemd unit. systemd also describes a unit that does not exist, as inactive.
pub(crate) fn unit_property(unit: &str, name: &str) -> anyhow::Result<String> {
    Ok(run("systemctl", &["show", "--value", "--property", name, "--", unit])?.trim().to_owned())
}

/// Returns a property of the service in which this process runs.
pub(crate) fn own_unit_property(name: &str) -> anyhow::Result<String> {
    let (manager, unit) = own_manager_and_unit()?;
    Ok(run("systemctl", &[manager, "show", "--value", "--property", name, "--", &unit])?.trim().to_owned())
}

/// Returns the name of the service in which this process runs.
pub(crate) fn own_unit_name() -> anyhow::Result<String> {
    let (_, unit) = own_manager_and_unit()?;
    Ok(unit)
}

fn own_manager_and_unit() -> anyhow::Result<(&'static str, String)> {
    let groups = fs::read_to_string("/proc/self/cgroup").context("read the name of the unit")?;
    let (manager, unit) = manager_and_unit(&groups).context("the control group of this process names no unit")?;
    Ok((manager, unit.to_owned()))
}

/// Returns the option of `systemctl` for the manager of this process, and its unit. `groups`: the content of `/proc/self/cgroup`.
fn manager_and_unit(groups: &str) -> Option<(&'static str, &str)> {
    groups.lines().filter(|line| line.starts_with("0::") || line.contains(":name=systemd:")).find_map(|line| {
        let mut services = line.rsplit('/').filter(|name| name.ends_with(".service"));
        let unit = services.next()?;
        let is_of_user = services.next().is_some_and(|manager| manager.starts_with("user@"));
        Some((if is_of_user { "--user" } else { "--system" }, unit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_the_innermost_service_of_the_control_group() {
        for (groups, expected) in [
            ("0::/system.slice/web.service\n", Some(("--system", "web.service"))),
            ("0::/system.slice/web@1.service/payload", Some(("--system", "web@1.service"))),
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/web.service", Some(("--user", "web.service"))),
            ("2:cpu:/other.service\n1:name=systemd:/system.slice/web.service\n0::/", Some(("--system", "web.service"))),
            ("0::/user.slice/user-7.slice/session-1.scope", None),
        ] {
            assert_eq!(manager_and_unit(groups), expected);
        }
    }

    #[test]
    fn a_failure_is_an_error_with_the_messages_of_the_program() {
        assert_eq!(run("sh", &["-c", "echo active"]).expect("it succeeds"), "active\n");
        let error = run("sh", &["-c", "echo active; printf 'no %s' bus >&2; exit 3"]).expect_err("it fails");
        assert!(error.to_string().ends_with("has failed (exit status: 3): no bus"), "{error}");
        assert!(run("no-such-program", &[]).is_err());
    }
}
