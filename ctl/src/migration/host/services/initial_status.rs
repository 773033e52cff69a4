//! Adds two files to Consul's configuration for one start, so that its checks keep their status. `consul::initial_status_config` derives
//! their content.
//!
//! Consul's own failure detection stays active. If a host needs more than about 5 s for the restart, its services leave
//! DNS until it is back.

use super::{registrations::konsul_definitions, saved_checks};
use crate::{
    client::{Client, path::Path as ApiPath},
    format::hcl::{self, Fields, Value},
    host::program,
    migration::{
        consul::{
            configuration::{self, ConfigSource, TEMPORARY_CONFIG_FILES},
            definitions,
            initial_status_config::InitialStatusConfig,
            process::ADDED_CONFIG_DIRS,
            stored::{StoredCheck, StoredRegistrations},
        },
        effect_traits::{PortTarget, UnitAction},
        host::{
            installation::{ConsulInstallation, ConsulUnit},
            system::{self, ReadableBy, exec_start_value, systemctl},
        },
    },
};
use anyhow::Context as _;
use serde_json::Value as Json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::timeout;

/// Clients may be waiting for Consul meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Consul has read its configuration after this time, or has refused it.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The files of a Consul that runs on side ports, without their watches.
const CONFIG_COPIES_DIR: &str = "/run/konsul-migrate-copies";
const NO_CONFIG_DIR_REASON: &str = "a script starts Consul, and no writable -config-dir has all its definitions";

impl ConsulUnit {
    /// Returns the operator's first and last configuration directory, provided that both are writable and that every file with a service or
    /// check is in one of the configuration directories.
    fn first_and_last_config_dir(&self, documents: &[ConfigSource]) -> Option<[PathBuf; 2]> {
        let dirs = configuration::config_dirs(&self.arguments);
        let ends = [dirs.first()?, dirs.last()?].map(|dir| self.working_dir.join(dir));
        let are_writable =
            ends.iter().all(|dir| dir.is_dir() && rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_ok());
        let is_inside =
            |document: &ConfigSource| Path::new(&document.origin).parent().is_some_and(|dir| dirs.contains(&dir));
        let have_all_definitions = documents.iter().filter(|document| has_definitions(document)).all(is_inside);
        if are_writable && have_all_definitions { Some(ends) } else { None }
    }

    /// Returns every path at which a start file may be.
    fn temporary_config_paths(&self) -> Vec<PathBuf> {
        let dirs = configuration::config_dirs(&self.arguments).into_iter().chain(ADDED_CONFIG_DIRS.map(Path::new));
        dirs.flat_map(|dir| TEMPORARY_CONFIG_FILES.map(|name| self.working_dir.join(dir).join(name))).collect()
    }

    /// Returns the path of the drop-in that adds directories to the command.
    fn config_dirs_drop_in_path(&self) -> PathBuf {
        format!("/run/systemd/system/{}.d/57-konsul-migrate.conf", self.unit).into()
    }

    /// Returns whether the command of the unit can be replaced without skipping a script around Consul.
    async fn is_started_directly(&self) -> anyhow::Result<bool> {
        Ok(starts_without_wrapper(&program::run_async("systemctl", &["cat", &self.unit]).await?))
    }

    /// Writes a file of Consul's configuration, which may have tokens.
    fn write_config_file(&self, path: &Path, settings: &Fields) -> anyhow::Result<()> {
        // The operator may own the data directory, but Consul has created this one.
        let created_by_consul = fs::metadata(self.data_dir.join("serf")).context("find the user of Consul")?;
        system::write_file_durably(
            path,
            hcl::serialize(settings, configuration::config_format(&self.arguments)),
            ReadableBy::User(created_by_consul.uid()),
        )
    }

    /// Returns the arguments of a Consul that runs on side ports. It has no watches, whose handlers would get its outdated data.
    pub(crate) fn side_port_arguments(&self) -> anyhow::Result<Vec<String>> {
        let mut count = 0;
        let save_copy = |settings: &Fields| {
            count += 1;
            let path = format!("{CONFIG_COPIES_DIR}/{count}.hcl");
            self.write_config_file(Path::new(&path), settings)?;
            Ok(path)
        };
        let arguments = configuration::args_without_watches(&self.arguments, &self.working_dir, save_copy)?;
        add_config_dir_arguments(arguments)
    }

    /// Lets the next start read the added directories, by a drop-in that replaces the command.
    async fn add_config_dirs_to_command(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.is_started_directly().await?, NO_CONFIG_DIR_REASON);
        let arguments = add_config_dir_arguments(self.arguments.clone())?;
        let line =
            exec_start_value([self.binary.as_str(), "agent"].into_iter().chain(arguments.iter().map(String::as_str)));
        let settings = format!("[Service]\nExecStart=\nExecStart={line}\n");
        system::write_file_durably(&self.config_dirs_drop_in_path(), settings, ReadableBy::All)?;
        systemctl(&["daemon-reload"]).await
    }
}

fn has_definitions(document: &ConfigSource) -> bool {
    let has_blocks = |names| !definitions::definition_blocks(std::slice::from_ref(document), names).is_empty();
    has_blocks(["service", "services"]) || has_blocks(["check", "checks"])
}

/// Reads the output of `systemctl cat`, without the drop-ins of the move.
fn starts_without_wrapper(unit: &str) -> bool {
    let files = unit
        .split("\n# /")
        .filter(|file| file.lines().next().is_some_and(|path| !path.ends_with("-konsul-migrate.conf")));
    let command = files.flat_map(str::lines).filter_map(|line| line.trim().strip_prefix("ExecStart=")).last();
    let words: Vec<&str> = command.unwrap_or_default().split_whitespace().map(|word| word.trim_matches('"')).collect();
    matches!(words[..], [program, "agent", ..] if Path::new(program).ends_with("consul"))
}

/// The directories stay until the next boot, because Consul lists them at each reload.
fn add_config_dir_arguments(arguments: Vec<String>) -> anyhow::Result<Vec<String>> {
    for dir in ADDED_CONFIG_DIRS {
        system::create_dir(Path::new(dir))?;
    }
    let [first, last] = ADDED_CONFIG_DIRS.map(|dir| vec![format!("-config-dir={dir}")]);
    Ok([first, arguments, last].concat())
}

/// Prepares the next start of the ended Consul: writes two files that give its checks the status that they have in Konsul. Consul
/// reads the file with the checks first, and the one with the services last.
pub(crate) async fn write_temporary_config(
    host: &ConsulInstallation,
    konsul: &Client,
    is_on_side_ports: bool,
) -> anyhow::Result<()> {
    let service = &host.service;
    undo_start_preparation(host).await?;
    let rows = timeout(READ_TIMEOUT, konsul_definitions(konsul)).await.context("read the checks of Konsul")??;
    if rows.checks.is_empty() {
        return Ok(());
    }
    let documents = service.read_config_sources();
    let initial = InitialStatusConfig::derive(&documents, &StoredRegistrations::read(&service.data_dir)?, &rows)?;
    let [first_dir, last_dir] = if is_on_side_ports {
        // The command for the side ports names these directories.
        ADDED_CONFIG_DIRS.map(PathBuf::from)
    } else if let Some(operator_dirs) = service.first_and_last_config_dir(&documents) {
        operator_dirs
    } else {
        service.add_config_dirs_to_command().await?;
        ADDED_CONFIG_DIRS.map(PathBuf::from)
    };
    saved_checks::save(&service.data_dir, &initial.data_dir_check_ids)?;
    service.write_config_file(
        &first_dir.join(TEMPORARY_CONFIG_FILES[0]),
        &vec![("checks".to_owned(), Value::List(initial.checks))],
    )?;
    service.write_config_file(
        &last_dir.join(TEMPORARY_CONFIG_FILES[1]),
        &vec![("services".to_owned(), Value::List(initial.services))],
    )
}

/// Describes the checks that cannot keep their status at the end of `back`.
pub(crate) async fn predict_lost_statuses(host: &ConsulInstallation, konsul: &Client) -> anyhow::Result<Vec<String>> {
    let service = &host.service;
    let rows = konsul_definitions(konsul).await?;
    let mut documents = service.read_config_sources();
    let initial = InitialStatusConfig::derive(&documents, &StoredRegistrations::read(&service.data_dir)?, &rows)?;
    let mut lost: Vec<String> = initial
        .check_ids_losing_status
        .iter()
        .map(|id| format!("the check {id}, which Konsul does not run in this form"))
        .collect();
    let has_healthy = rows.checks.iter().any(|row| row.check.status != "critical");
    if has_healthy && service.first_and_last_config_dir(&documents).is_none() && !service.is_started_directly().await? {
        lost.push(format!("all checks, because {NO_CONFIG_DIR_REASON}"));
    }
    // Consul reads `-hcl` after all files.
    documents.retain(|document| document.origin == configuration::COMMAND_LINE_ORIGIN);
    for (id, _) in definitions::tokens_by_service_id(&documents) {
        if rows.checks.iter().any(|row| row.check.service_id == id && row.check.status != "critical") {
            lost.push(format!("the service {id}, which is defined with -hcl"));
        }
    }
    Ok(lost.iter().map(|what| format!("the status of {what}: critical until Consul has checked it")).collect())
}

/// Removes the start files, which would hide later changes of the operator's files, and gives Consul the files of its checks again.
async fn remove_temporary_config(service: &ConsulUnit) -> anyhow::Result<()> {
    for path in service.temporary_config_paths() {
        system::remove_file_durably(&path)?;
    }
    saved_checks::restore(&service.data_dir)?;
    if service.config_dirs_drop_in_path().exists() {
        system::remove_file_durably(&service.config_dirs_drop_in_path())?;
        systemctl(&["daemon-reload"]).await?;
    }
    Ok(())
}

/// Removes all that was added for a start. Consul has ended, or has started completely.
pub(crate) async fn undo_start_preparation(host: &ConsulInstallation) -> anyhow::Result<()> {
    let data_dir = &host.service.data_dir;
    remove_temporary_config(&host.service).await?;
    saved_checks::discard(data_dir, &saved_checks::list(data_dir)?)
}

/// Removes the copies of Consul's files, when it no longer runs on side ports.
pub(crate) fn remove_config_copies() -> anyhow::Result<()> {
    if Path::new(CONFIG_COPIES_DIR).exists() {
        fs::remove_dir_all(CONFIG_COPIES_DIR).with_context(|| format!("remove {CONFIG_COPIES_DIR}"))?;
    }
    Ok(())
}

/// Ends a start. A check that a client has deregistered during it does not get its file again.
pub(crate) async fn clean_up_after_start(host: &ConsulInstallation, target: PortTarget) -> anyhow::Result<()> {
    let data_dir = &host.service.data_dir;
    let documents = host.service.read_config_sources();
    let mut service_ids: BTreeSet<String> =
        StoredRegistrations::read(data_dir)?.services.into_keys().chain([String::new()]).collect();
    service_ids.extend(definitions::tokens_by_service_id(&documents).into_iter().map(|(id, _)| id.to_owned()));
    let mut visible_checks_by_token = BTreeMap::new();
    let mut gone = Vec::new();
    for (name, row) in saved_checks::list(data_dir)? {
        let consul = host.consul_client(target, row.token.parse()?);
        if !visible_checks_by_token.contains_key(&row.token) {
            visible_checks_by_token.insert(row.token.clone(), consul.get::<Json>("/v1/agent/checks").await.ok());
        }
        let is_unlisted =
            visible_checks_by_token[&row.token].as_ref().is_some_and(|checks| checks[&row.check.id].is_null());
        let is_service_gone = !service_ids.contains(&row.check.service_id);
        // Consul also omits a check that the token may not read.
        if is_service_gone || (is_unlisted && may_read_check(&consul, &host.name, &row).await) {
            gone.push((name, row));
        }
    }
    saved_checks::discard(data_dir, &gone)?;
    undo_start_preparation(host).await
}

/// Returns whether this client would see the check. In doubt the check stays, because a service without it counts as healthy.
async fn may_read_check(consul: &Client, node: &str, row: &StoredCheck) -> bool {
    let path = match row.check.service_id.as_str() {
        "" => ApiPath::of_object("/v1/catalog/node/", node),
        id => ApiPath::of_object("/v1/agent/service/", id),
    };
    consul.get::<Json>(path).await.is_ok_and(|found| found.is_object())
}

/// Starts Consul without the start files once they are older than [`START_TIMEOUT`], because Consul may have refused them. That has no
/// effect on a running Consul. If the files are already gone, this only checks that Consul has not failed.
pub(crate) async fn fall_back_to_plain_start(host: &ConsulInstallation) -> anyhow::Result<()> {
    let written =
        host.service.temporary_config_paths().iter().find_map(|path| fs::metadata(path).ok()?.modified().ok());
    let Some(written) = written else { return host.check_consul_has_not_failed().await };
    let may_be_starting = written.elapsed().is_ok_and(|age| age <= START_TIMEOUT);
    if !may_be_starting {
        remove_temporary_config(&host.service).await?;
        host.run_unit_action(UnitAction::StartConsul).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_that_starts_consul_through_a_wrapper_script_is_detected() {
        let direct = "ExecStart=/usr/bin/consul agent $OPTIONS\n";
        assert!(starts_without_wrapper(&format!("# /lib/consul.service\n{direct}")));
        assert!(!starts_without_wrapper(&format!(
            "# /lib/consul.service\n{direct}\n# /etc/own.conf\nExecStart=\nExecStart=/bin/start"
        )));
        assert!(!starts_without_wrapper(&format!(
            "# /lib/consul.service\nExecStart=/bin/start\n\n# /run/60-konsul-migrate.conf\n{direct}"
        )));
    }
}
