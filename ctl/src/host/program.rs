//! Runs a program of the host, such as `systemctl`, to its end. A failure is an error, and never looks like empty output.

use anyhow::{Context as _, ensure};
use std::process::Command;

/// Returns what a program prints, or fails with its messages.
pub(crate) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let line = format!("{program} {}", arguments.join(" "));
    let mut command = Command::new(program);
    // Callers parse the output, so it must not depend on the user's language, colours or time zone.
    command.args(arguments).env("LC_ALL", "C").env("SYSTEMD_COLORS", "0").env_remove("TZ");
    let output = command.output().with_context(|| format!("run {line}"))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_an_error_with_the_messages_of_the_program() {
        assert_eq!(run("sh", &["-c", "echo active"]).expect("it succeeds"), "active\n");
        let error = run("sh", &["-c", "echo active; printf 'no %s' bus >&2; exit 3"]).expect_err("it fails");
        assert!(error.to_string().ends_with("has failed (exit status: 3): no bus"), "{error}");
        assert!(run("no-such-program", &[]).is_err());
    }
}
