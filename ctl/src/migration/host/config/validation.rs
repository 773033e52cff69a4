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
    let lines = definition_lines(documents);
    let services = lines.iter().map(|line| line.text.as_str()).collect::<Vec<_>>().join("\n");
    let mut reasons = match tokio::task::spawn_blocking(move || config_errors(config, &services)).await? {
        Ok(Some(reasons)) => reasons,
        Ok(None) => return Ok(None),
        Err(error) if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::NotFound) => {
            let detail = "konsuld, which checks them, is not installed";
            return Ok(Some(MigrationImpact::NotExamined.into_finding(FINDING_SUBJECT, detail)));
        }
        Err(error) => return Err(error),
    };
    // The user does not have this file, so each line number is replaced by the name of the definition on that line.
    for (line, number) in lines.iter().zip(1..) {
        reasons = reasons.replace(&format!("services.json:{number}: "), &format!("{}: ", line.subject));
    }
    Ok(Some(MigrationImpact::BlocksPrepare.into_finding(FINDING_SUBJECT, format!("konsuld refuses them: {reasons}"))))
}

/// A line of the file that konsuld checks.
struct DefinitionLine {
    text: String,
    /// Replaces the line's number in an error, because the user does not have this file.
    subject: String,
}

/// Returns the lines of the JSON file `{"services": […], "checks": […]}`. Each definition has a line of its own, so that the line number in
/// an error identifies it.
fn definition_lines(documents: &[ConfigSource]) -> Vec<DefinitionLine> {
    let content = definitions::services_file_content(documents);
    let bracket_line = |text: &str| DefinitionLine { text: text.to_owned(), subject: "a service or check".to_owned() };
    let mut lines = Vec::new();
    for (opening, [list, kind]) in
        [(r#"{"services": ["#, ["services", "service"]), (r#"], "checks": ["#, ["checks", "check"])]
    {
        lines.push(bracket_line(opening));
        for (at, definition) in content[list].as_array().into_iter().flatten().enumerate() {
            let name = definition["id"].as_str().or_else(|| definition["name"].as_str()).unwrap_or("without a name");
            let subject = match last_origin(documents, [list, kind], name) {
                Some(origin) => format!("{kind} {name} in {origin}"),
                None => format!("{kind} {name}"),
            };
            let comma = if at == 0 { "" } else { "," };
            lines.push(DefinitionLine { text: format!("{comma}{definition}"), subject });
        }
    }
    lines.push(bracket_line("]}"));
    lines
}

/// Returns the origin of the last document that defines this name in one of these blocks.
fn last_origin<'d>(documents: &'d [ConfigSource], block_names: [&str; 2], name: &str) -> Option<&'d str> {
    for document in documents.iter().rev() {
        let blocks = definitions::definition_blocks(std::slice::from_ref(document), block_names);
        if blocks.into_iter().any(|block| definitions::name(block) == name) {
            return Some(&document.origin);
        }
    }
    None
}

/// Returns the reasons why konsuld refuses this configuration, or a file with these services.
pub(crate) fn config_errors(mut config: KonsulToml, services: &str) -> anyhow::Result<Option<String>> {
    // Checks may have secrets.
    let dir = private_dir_in(&std::env::temp_dir())?;
    let shown = dir.path().display().to_string();
    config.set("agent.services_dir", shown.as_str(), "this check");
    // The owner of an existing data directory would count as the user of the service.
    config.set("storage.data_dir", format!("{shown}/data").as_str(), "this check");
    for (name, content) in [("settings", config.to_toml()), ("services.json", services.to_owned())] {
        #[expect(clippy::disallowed_methods, reason = "the file is only checked, and then deleted")]
        fs::write(dir.path().join(name), content).with_context(|| format!("write {shown}/{name}"))?;
    }
    let mut command = Command::new("konsuld");
    // The service does not get the variables of this process either.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(["--check-config", "--config"]).arg(dir.path().join("settings"));
    let output = command.output().context("run konsuld --check-config")?;
    if output.status.success() {
        return Ok(None);
    }
    let reasons = String::from_utf8_lossy(&output.stderr).replace(&format!("{shown}/"), "");
    Ok(Some(reasons.split_whitespace().collect::<Vec<_>>().join(" ")))
}
