//! Removes the move from this host: its service after `finish`, or everything after `cancel`.

use super::{
    installation::ConsulInstallation,
    markers::{attempt_that_blocked_consul, is_konsul_on_side_ports},
    services::service_files,
    setup::KONSUL_CONFIG_PATH,
    system::{self, ReadableBy, list_dir, systemctl},
};
use crate::{
    client::{ApiRequest, Client},
    file,
    format::json::str_field,
    migration::{
        effect_traits::Marker,
        record::{self, TOKEN_DESCRIPTION},
    },
};
use anyhow::Context as _;
use konsul_api::{
    acl::rollback_token_description,
    join_token::{JoinTokenInfo, JoinTokenState},
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

pub(crate) const MIGRATION_UNIT: &str = "konsul-migrate.service";
/// Has an empty file for each join token that `prepare` has created on this server.
const JOIN_TOKENS_DIR: &str = "join-tokens";
const CONFIG_BACKUP_PATH: &str = "/etc/konsul/konsul.toml.before-migrate";
const DERIVED_CONFIG_HEADER: &[u8] = b"# `konsulctl migrate prepare`";
/// The files that `prepare` derives from Consul's configuration.
const DERIVED_FILES: [&str; 5] = [
    "/etc/konsul/default.token",
    "/etc/konsul/konsul.toml.previous",
    "/etc/konsul/services.d/from-consul.json",
    "/etc/konsul/tls/consul-*.pem",
    "/etc/konsul/watch-consul-[0-9]*",
];
const DROP_IN_PATTERNS: [&str; 2] =
    ["/run/systemd/system/*.d/*-konsul-migrate.conf", "/etc/systemd/system/*.d/*-konsul-migrate.conf"];

pub(crate) fn record_join_token(id: &str) -> anyhow::Result<()> {
    system::write_file_durably(&system::state_path(JOIN_TOKENS_DIR).join(id), "", ReadableBy::Root)
}

pub(super) async fn revoke_join_tokens(konsul: &Client) -> anyhow::Result<()> {
    let recorded = system::state_path(JOIN_TOKENS_DIR);
    if !recorded.exists() {
        return Ok(());
    }
    let all: Vec<JoinTokenInfo> = konsul.get("/v1/cluster/join-token").await?;
    for token in all.iter().filter(|token| token.state == JoinTokenState::Valid && recorded.join(&token.id).exists()) {
        konsul.send_for_json::<Value>(&ApiRequest::delete(format!("/v1/cluster/join-token/{}", token.id))).await?;
    }
    Ok(())
}

/// Deletes the tokens and policies that `back` has created. Each server does this, so that it does not depend on the command.
pub(super) async fn delete_rollback_tokens(konsul: &Client) -> anyhow::Result<()> {
    let hosts = record::read_all_reports(konsul).await?.into_keys();
    let descriptions: Vec<String> =
        hosts.map(|name| rollback_token_description(&name)).chain([TOKEN_DESCRIPTION.into()]).collect();
    delete_tokens_by_description(&descriptions, konsul).await
}

pub(crate) async fn delete_tokens_of_removed_hosts(konsul: &Client) -> anyhow::Result<()> {
    let hosts = record::read_all_reports(konsul).await?.into_keys();
    let joined = record::joined_hosts(konsul).await?;
    let descriptions: Vec<String> =
        hosts.filter(|name| !joined.contains(name)).map(|name| rollback_token_description(&name)).collect();
    if descriptions.is_empty() { Ok(()) } else { delete_tokens_by_description(&descriptions, konsul).await }
}

/// Deletes the tokens, and then the policies, that have one of these descriptions.
async fn delete_tokens_by_description(descriptions: &[String], konsul: &Client) -> anyhow::Result<()> {
    for (list, kind, id_field) in [("tokens", "token", "AccessorID"), ("policies", "policy", "ID")] {
        let all: Vec<Value> = match konsul.get(format!("/v1/acl/{list}")).await {
            // Access control is off.
            Err(error) if error.status() == Some(401) => return Ok(()),
            all => all?,
        };
        for object in &all {
            if descriptions.iter().any(|description| description == str_field(object, "Description")) {
                let path = format!("/v1/acl/{kind}/{}", str_field(object, id_field));
                konsul.send_expecting_success(&ApiRequest::delete(path)).await?;
            }
        }
    }
    Ok(())
}

/// Keeps the configuration that `prepare` replaces. A repeated `prepare` leaves the original for `cancel`.
pub(crate) fn back_up_config(content: &[u8]) -> anyhow::Result<()> {
    let previous = format!("{KONSUL_CONFIG_PATH}.previous");
    let path = if content.starts_with(DERIVED_CONFIG_HEADER) { &previous } else { CONFIG_BACKUP_PATH };
    system::write_file_durably(Path::new(path), content, ReadableBy::All)
}

fn remove_tree(path: &Path) -> anyhow::Result<()> {
    if !path.is_dir() {
        return system::remove_file_durably(path);
    }
    fs::remove_dir_all(path).with_context(|| format!("remove {}", path.display()))
}

fn matching_paths(patterns: &[&str]) -> anyhow::Result<Vec<PathBuf>> {
    let found = patterns.iter().map(|pattern| glob::glob(pattern)).collect::<Result<Vec<_>, _>>()?;
    Ok(found.into_iter().flatten().collect::<Result<_, _>>()?)
}

/// Ends this process, too.
pub(super) async fn remove_migration_service(host: &ConsulInstallation) -> anyhow::Result<()> {
    host.clear_marker(Marker::ConsulObeysBlock)?;
    system::remove_file_durably(Path::new(service_files::RELOAD_SOCKET_PATH))?;
    // First, because the service must not start with a part of its files.
    system::remove_file_durably(&ConsulInstallation::path())?;
    remove_tree(&system::state_path(""))?;
    systemctl(&["disable", "--now", "--no-block", MIGRATION_UNIT]).await
}

/// Returns whether the move has stopped Consul on this host, and not started it again.
pub(crate) fn is_consul_stopped() -> anyhow::Result<bool> {
    Ok(attempt_that_blocked_consul()?.is_some()
        || ConsulInstallation::load().is_ok_and(|host| host.has_marker(Marker::ConsulStarting)))
}

/// Returns what `cancel` deletes, in that order. The drop-ins come late, because they prove that Konsul's data is only a copy.
pub(crate) fn prepared_files() -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    if is_konsul_on_side_ports() {
        paths.extend(list_dir("/var/lib/konsul")?.into_iter().filter(|path| !path.ends_with("lost+found")));
        // The notifier's copy of the cluster's settings may have the secret of a receiver.
        paths.extend(list_dir("/var/lib/konsul-notify")?);
        // Only backups made since the migration's state directory was created are deleted. Older ones belong to another cluster.
        let backups = list_dir("/var/lib/konsul-backup")?;
        if let Some(began) = creation_time(&system::state_path("")) {
            paths
                .extend(backups.into_iter().filter(|path| creation_time(path).is_some_and(|created| created >= began)));
        }
    }
    paths.extend(matching_paths(&DERIVED_FILES)?);
    paths.extend(matching_paths(&DROP_IN_PATTERNS)?);
    Ok(paths)
}

fn creation_time(path: &Path) -> Option<SystemTime> {
    fs::symlink_metadata(path).ok()?.created().ok()
}

/// Undoes `prepare`. The directory of the move is removed last, so that `cancel` can be repeated until then.
pub(crate) async fn undo_preparation() -> anyhow::Result<()> {
    let sockets = ["http", "https", "rpc", "dns", "admin"].map(|name| format!("konsul-{name}.socket"));
    let disable = ["disable", MIGRATION_UNIT, "konsul.service", "konsul-backup.timer", "konsul-verify.timer"];
    systemctl(&disable.into_iter().chain(sockets.iter().map(String::as_str)).collect::<Vec<_>>()).await?;
    // At the next boot, an enabled Konsul would take the ports of Consul.
    system::fsync_unit_links()?;
    systemctl(&["stop", "konsul.service", "konsul-*"]).await?;
    system::remove_file_durably(&ConsulInstallation::path())?;
    if fs::read(KONSUL_CONFIG_PATH).is_ok_and(|content| content.starts_with(DERIVED_CONFIG_HEADER)) {
        let original = fs::read(CONFIG_BACKUP_PATH).ok().filter(|content| !content.starts_with(DERIVED_CONFIG_HEADER));
        system::write_file_durably(Path::new(KONSUL_CONFIG_PATH), original.unwrap_or_default(), ReadableBy::All)?;
        system::remove_file_durably(Path::new(CONFIG_BACKUP_PATH))?;
    }
    let drop_ins = matching_paths(&DROP_IN_PATTERNS)?;
    for path in prepared_files()? {
        remove_tree(&path)?;
    }
    for path in drop_ins {
        // This fails if the operator has other drop-ins there.
        fs::remove_dir(file::parent_dir(&path)).ok();
    }
    system::remove_file_durably(Path::new(service_files::RELOAD_SOCKET_PATH))?;
    systemctl(&["daemon-reload"]).await?;
    remove_tree(&system::state_path(""))
}
