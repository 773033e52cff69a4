//! What Consul's unit adds to its configuration: variables for its child processes, and other units that depend on it.

use crate::{
    host::program,
    migration::{
        consul::{
            behavior,
            configuration::ConfigSource,
            finding::{Finding, MigrationImpact},
            process::ConsulProcess,
        },
        loss::LossKind,
    },
};
use anyhow::Context as _;
use std::{collections::BTreeMap, fs, time::Duration};

/// The variables that systemd, a shell or Debian's unit sets for its own use, and the beginnings of further ones.
const STANDARD_VARIABLES: &str = "_ HOME INVOCATION_ID JOURNAL_STREAM LANG LANGUAGE LOGNAME MAINPID NOTIFY_SOCKET OLDPWD PWD SHELL SHLVL \
                     TERM USER CACHE_DIRECTORY CONFIGURATION_DIRECTORY CREDENTIALS_DIRECTORY LOGS_DIRECTORY \
                     RUNTIME_DIRECTORY STATE_DIRECTORY PIDFILE DAEMON_ARGS";
const STANDARD_VARIABLE_PREFIXES: [&str; 5] = ["LC_", "LISTEN_", "MEMORY_PRESSURE_", "SYSTEMD_", "WATCHDOG_"];
/// These only tune the runtime of Consul.
const GO_VARIABLES: [&str; 3] = ["GOGC", "GOMAXPROCS", "GOMEMLIMIT"];
const STANDARD_PATH_DIRS: [&str; 7] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin", "/snap/bin"];

/// A process that ends within this time, such as the command for a reload, does not count as part of the unit.
const TRANSIENT_PROCESS_LIFETIME: Duration = Duration::from_secs(1);

pub(crate) type Variables = BTreeMap<String, String>;

/// Returns the variables that the operator has given to Consul.
pub(crate) fn read_custom_variables(process: &ConsulProcess) -> anyhow::Result<Variables> {
    Ok(custom_variables(&String::from_utf8_lossy(
        &fs::read(process.proc_dir.join("environ")).context("read the environment of Consul")?,
    )))
}

fn custom_variables(environment: &str) -> Variables {
    let assignments = environment.split('\0').filter_map(|assignment| assignment.split_once('='));
    let custom = assignments.filter(|(name, value)| is_variable_name(name) && !is_standard_variable(name, value));
    custom.map(|(name, value)| (name.into(), value.into())).collect()
}

fn is_variable_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn is_standard_variable(name: &str, value: &str) -> bool {
    STANDARD_VARIABLES.split(' ').any(|standard| standard == name)
        || STANDARD_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || (name == "PATH" && value.split(':').all(|dir| STANDARD_PATH_DIRS.contains(&dir)))
}

/// Returns the variables as the content of an `EnvironmentFile=`.
pub(crate) fn environment_file(variables: &Variables) -> String {
    variables.iter().map(|(name, value)| format!("{name}=\"{}\"\n", escape_for_double_quotes(value))).collect()
}

fn escape_for_double_quotes(value: &str) -> String {
    let mut escaped = String::new();
    for character in value.chars() {
        if matches!(character, '\\' | '"' | '$' | '`') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Returns the reason if the unit must not be stopped, because it runs more than Consul.
async fn reason_unit_must_not_stop(process: &ConsulProcess) -> anyhow::Result<Option<String>> {
    let before = process.other_processes_in_unit()?;
    if before.is_empty() {
        return Ok(None);
    }
    tokio::time::sleep(TRANSIENT_PROCESS_LIFETIME).await;
    let lasting = process.other_processes_in_unit()?.into_iter().filter(|(id, _)| before.contains_key(id));
    let names: Vec<String> = lasting.map(|(id, name)| format!("{name:?} (process {id})")).collect();
    if names.is_empty() {
        return Ok(None);
    }
    let advice = "which the switch would end; first give Consul a unit of its own";
    Ok(Some(format!("it also runs {}, {advice}", names.join(", "))))
}

pub(crate) async fn unit_findings(
    process: &ConsulProcess,
    unit: &str,
    documents: &[ConfigSource],
) -> anyhow::Result<Vec<Finding>> {
    let has_scripts = behavior::may_run_script_checks(documents);
    let mut findings = Vec::new();
    for name in read_custom_variables(process)?.into_keys() {
        let subject = format!("the variable {name} of {unit}");
        if has_scripts && !GO_VARIABLES.contains(&name.as_str()) {
            findings.push(
                MigrationImpact::Lost(LossKind::Checks)
                    .into_finding(subject, "watches get it, but script checks do not"),
            );
        } else {
            findings.push(MigrationImpact::Copied.into_finding(subject, "for watches"));
        }
    }
    if let Some(reason) = reason_unit_must_not_stop(process).await? {
        findings.push(MigrationImpact::BlocksPrepare.into_finding(unit, reason));
    }
    // Each property of Consul's unit lists the units that name it in the corresponding setting.
    let cannot_run = "that unit cannot run without Consul; use Wants=konsul.service";
    for (property, setting, impact, detail) in [
        ("BoundBy", "BindsTo", MigrationImpact::Lost(LossKind::Units), cannot_run),
        ("RequisiteOf", "Requisite", MigrationImpact::Lost(LossKind::Units), cannot_run),
        (
            "RequiredBy",
            "Requires",
            MigrationImpact::NeedsConsulUntilFinish,
            "that unit keeps running, but starts only while Consul's exists",
        ),
    ] {
        let dependents = program::run_async("systemctl", &["show", "--value", "--property", property, unit]).await?;
        for dependent in dependents.split_whitespace() {
            findings.push(impact.into_finding(format!("{setting}={unit} of {dependent}"), detail));
        }
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_file_omits_the_variables_that_systemd_sets_by_default() {
        let usual = "PATH=/usr/bin:/bin\0USER=consul\0SYSTEMD_EXEC_PID=7\0PIDFILE=/a\0a\nb=c\0";
        assert_eq!(
            environment_file(&custom_variables(&format!("{usual}SITE=a=\"$b\"\0"))),
            "SITE=\"a=\\\"\\$b\\\"\"\n"
        );
        assert_eq!(environment_file(&custom_variables("PATH=/opt/bin:/bin\0")), "PATH=\"/opt/bin:/bin\"\n");
    }
}
