//! Lets konsuld judge the settings and services that are derived from Consul's, before any file of the host changes.

use super::konsul_toml::KonsulToml;
use crate::file::private_dir_in;
use crate::migration::consul::{
    configuration::ConfigSource,
    definitions,
    finding::{Finding, MigrationImpact},
    settings,
};
use anyhow::Context as _;
use std::{
    fs,
    io::{self, ErrorKind},
    process::Command,
};

const FINDING_SUBJECT: &str = "the settings and services for Konsul";

/// Returns the part of a setup's findings that needs no running agent.
pub(crate) async fn config_file_findings(documents: &[ConfigSource]) -> anyhow::Result<Vec<Finding>> {
    let mut findings = settings::config_findings(documents);
    findings.extend(match KonsulToml::derive(documents) {
        Ok(config) => invalid_config_finding(config, documents).await?,
        Err(error) => Some(MigrationImpact::BlocksPrepare.into_finding(FINDING_SUBJECT, error.to_string())),
    });
    Ok(findings)
}

/// Returns a finding unless konsuld accepts this configuration, and the services in these documents.
pub(crate) async fn invalid_config_finding(
    config: KonsulToml,
    documents: &[ConfigSource],
) -> anyhow::Result<Option<Finding>> {
    let services = definitions::services_file_content(documents);
    match tokio::task::spawn_blocking(move || config_errors(config, &services)).await? {
        Err(error) if error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == ErrorKind::NotFound) => Ok(Some(
            MigrationImpact::NotExamined.into_finding(FINDING_SUBJECT, "konsuld, which checks them, is not installed"),
        )),
        found => Ok(found?.map(|reasons| {
            MigrationImpact::BlocksPrepare.into_finding(
                FINDING_SUBJECT,
                format!("konsuld refuses them: {}", reasons.replace("services.json:1: ", "a service or check: ")),
            )
        })),
    }
}

/// Returns the reasons why konsuld refuses this configuration, or a file with these services.
pub(crate) fn config_errors(mut config: KonsulToml, services: &serde_json::Value) -> anyhow::Result<Option<String>> {
    // Checks may have secrets.
    let dir = private_dir_in(&std::env::temp_dir())?;
    let shown = dir.path().display().to_string();
    config.set("agent.services_dir", shown.as_str(), "this check");
    // The owner of an existing data directory would count as the user of the service.
    config.set("storage.data_dir", format!("{shown}/data").as_str(), "this check");
    for (name, content) in [("settings", config.to_toml()), ("services.json", services.to_string())] {
        #[expect(clippy::disallowed_methods, reason = "the file is only checked, and then deleted")]
        fs::write(dir.path().join(name), content).with_context(|| format!("write {shown}/{name}"))?;
    }
    let mut command = Command::new("konsuld");
    // The service does not get the variables of this process either.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(["--check-config", "--config"]).arg(dir.path().join("settings"));
    let output = command.output().context("run konsuld --check-config")?;
    let reasons = String::from_utf8_lossy(&output.stderr).replace(&format!("{shown}/"), "");
    Ok((!output.status.success()).then(|| reasons.split_whitespace().collect::<Vec<_>>().join(" ")))
}
