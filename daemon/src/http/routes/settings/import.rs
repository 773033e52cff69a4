//! Imports the settings that the servers have in their files, which apply until the upgrade from 1.1.0 is finalized.

use super::change::{CurrentSettings, check_encryption, try_on};
use super::{secrets, trial};
use crate::backup::read_backup_status;
use crate::cluster_settings::{ALL_HOSTS, RECORD_KEY, StoredSettings};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::routes::cluster::describe_cluster;
use konsul_api::archive::{BackupSettings, DEFAULT_DESTINATION, MemberBackupSettings};
use konsul_api::cluster::Member;
use konsul_api::settings::{
    self, BACKUP_TO, NAMES, NOTIFY_TO, PROXY_EXCEPT, PROXY_URL, SettingValues, SettingsChange, SettingsSource,
    TrialTask,
};
use std::collections::BTreeMap;

/// The settings in the files of one server.
#[derive(Default)]
struct HostFiles {
    host: String,
    is_voter: bool,
    has_own_copy: bool,
    values: SettingValues,
    fingerprint: String,
}

/// Values by host and name.
type MergedValues = BTreeMap<(String, String), String>;

/// Imports the files before the cluster version is raised, so that the services never lack their settings.
pub(in crate::http::routes) async fn before_finalization(
    context: &MemberContext,
    request: &ApiRequest<'_>,
) -> Result<(), ApiError> {
    let current = CurrentSettings::read(context).await?;
    if current.source == SettingsSource::Cluster {
        return Ok(());
    }
    let consensus = &context.cluster.consensus;
    let reports = reports_of_services(context)?;
    let members = Box::pin(describe_cluster(context)).await.members;
    // Without a report, no service has ever run in this cluster, and none would answer.
    let files = if reports.is_empty() { Vec::new() } else { read_files(context, &members).await? };
    check_against_reports(&files, &reports).map_err(ApiError::conflict)?;
    let mut values = merge(&files).map_err(ApiError::conflict)?;
    add_proxy_of_config(&mut values, context.cluster.acl.proxy_of_config()).map_err(ApiError::conflict)?;
    let (candidate, changed) = with_values(context, &current.stored, &values, &files).await?;
    // The files could name a proxy for each purpose, so the single one has to prove that it serves all of them.
    let of_proxy = changed.iter().filter(|name| *name == PROXY_URL).cloned().collect();
    Box::pin(try_on(context, &candidate, members.iter().filter(|member| member.voter).collect(), of_proxy)).await?;
    let has_earlier_import = consensus.state().view()?.cluster_record(RECORD_KEY)?.is_some();
    if changed.is_empty() && candidate.imported_files.is_empty() && !has_earlier_import {
        return Ok(());
    }
    current.replace(context, request, &candidate, describe(&changed)).await
}

/// Adds the settings of the files to those of a finalized cluster.
pub(super) async fn on_request(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let current = CurrentSettings::read(context).await?;
    current.require_finalized()?;
    if reports_of_services(context)?.is_empty() {
        return Err(ApiError::conflict("no backup service has run in this cluster yet, so none would read the files"));
    }
    let members = Box::pin(describe_cluster(context)).await.members;
    let files = read_files(context, &members).await?;
    let mut values = merge(&files).map_err(ApiError::conflict)?;
    add_proxy_of_config(&mut values, context.cluster.acl.proxy_of_config()).map_err(ApiError::conflict)?;
    let (candidate, changed) = with_values(context, &current.stored, &values, &files).await?;
    // `--no-encryption` in the files is an explicit refusal.
    let set = values
        .iter()
        .filter(|((host, _), _)| host == ALL_HOSTS)
        .map(|((_, name), value)| (name.clone(), value.clone()));
    let change = SettingsChange { set: set.collect(), ..SettingsChange::default() };
    check_encryption(&current.stored, &candidate, &change).map_err(ApiError::conflict)?;
    let servers = members.iter().filter(|member| member.voter || candidate.has_own_copy(&member.name)).collect();
    let result = Box::pin(try_on(context, &candidate, servers, changed)).await?;
    if candidate != current.stored {
        current.replace(context, request, &candidate, describe(&result.changed)).await?;
    }
    Ok(request.respond_json(&result))
}

fn reports_of_services(context: &MemberContext) -> Result<Vec<MemberBackupSettings>, ApiError> {
    let consensus = &context.cluster.consensus;
    Ok(read_backup_status(&consensus.state().view()?, consensus)?.servers)
}

fn describe(changed: &[String]) -> String {
    format!("imported from files: {}", if changed.is_empty() { "no change".to_owned() } else { changed.join(", ") })
}

async fn read_files(context: &MemberContext, members: &[Member]) -> Result<Vec<HostFiles>, ApiError> {
    let servers: Vec<&Member> = members.iter().collect();
    let answers = trial::run(context, &StoredSettings::default(), &servers, &[TrialTask::ReadFiles]).await?;
    let mut files = Vec::new();
    for (member, answer) in members.iter().zip(answers) {
        let mut values = SettingValues::new();
        for setting in &answer.offered {
            let unreadable =
                || ApiError::conflict(format!("this server cannot open {} of {}", setting.name, answer.host));
            values.insert(setting.name.clone(), secrets::open(context, setting).ok_or_else(unreadable)?);
        }
        files.push(HostFiles {
            host: answer.host,
            is_voter: member.voter,
            has_own_copy: answer.has_own_copy,
            values,
            fingerprint: answer.fingerprint,
        });
    }
    Ok(files)
}

/// Returns the settings with these values, and the names of those that have changed.
async fn with_values(
    context: &MemberContext,
    before: &StoredSettings,
    values: &MergedValues,
    files: &[HostFiles],
) -> Result<(StoredSettings, Vec<String>), ApiError> {
    let mut after = before.clone();
    let mut changed = Vec::new();
    for ((host, name), value) in values {
        if before.get(host, name).and_then(|setting| secrets::open(context, setting)).as_ref() != Some(value) {
            after.insert(secrets::to_stored(context, host, name, value).await?);
            changed.push(name.clone());
        }
    }
    changed.sort();
    changed.dedup();
    after.imported_files = files.iter().map(|file| file.fingerprint.clone()).filter(|hash| !hash.is_empty()).collect();
    after.imported_files.sort();
    after.imported_files.dedup();
    Ok((after, changed))
}

/// Refuses if a service runs with a destination or a receiver that the files do not have, for example from a drop-in of its unit.
fn check_against_reports(files: &[HostFiles], reports: &[MemberBackupSettings]) -> Result<(), String> {
    for file in files {
        let Some(report) = reports.iter().find(|report| report.node == file.host) else { continue };
        let BackupSettings { destination, receiver, .. } = &report.settings;
        let to =
            settings::normalized_destination(file.values.get(BACKUP_TO).map_or(DEFAULT_DESTINATION, String::as_str));
        let has_recipient = file.values.contains_key(settings::BACKUP_RECIPIENT);
        let missing = match (destination, receiver) {
            (Some(used), _) if used.location != to || (!used.encryption.is_empty() && !has_recipient) => {
                format!("saves to {used}")
            }
            (_, Some(hash)) if !hash.is_empty() && !file.values.contains_key(NOTIFY_TO) => {
                "sends notifications".to_owned()
            }
            _ => continue,
        };
        return Err(format!(
            "{} {missing}, but its /etc/konsul/backup.conf does not say so. Move the settings from drop-ins into that \
             file, and run there: sudo systemctl restart konsul-archive konsul-notify",
            file.host
        ));
    }
    Ok(())
}

/// Returns the values on which the voters agree, and the backup settings of each server with a destination of its own.
fn merge(files: &[HostFiles]) -> Result<MergedValues, String> {
    let mut merged = MergedValues::new();
    let mut differences = Vec::new();
    for name in NAMES {
        let is_own = |file: &&HostFiles| file.has_own_copy && settings::is_about_backups(name);
        for file in files.iter().filter(is_own) {
            let value = file
                .values
                .get(name)
                .map(String::as_str)
                .or_else(|| (name == BACKUP_TO).then_some(DEFAULT_DESTINATION));
            merged.extend(value.map(|value| ((file.host.clone(), name.to_owned()), value.to_owned())));
        }
        let mut voters = files.iter().filter(|file| file.is_voter && !is_own(file));
        let Some(first) = voters.next() else { continue };
        if let Some(other) = voters.find(|file| file.values.get(name) != first.values.get(name)) {
            differences.push(format!("{name} ({} and {})", first.host, other.host));
        }
        merged.extend(first.values.get(name).map(|value| ((ALL_HOSTS.to_owned(), name.to_owned()), value.clone())));
    }
    if differences.is_empty() {
        return Ok(merged);
    }
    Err(format!(
        "nothing was changed, because the voters differ in {}. Make /etc/konsul/backup.conf and \
         /etc/credstore/aws-credentials equal on them, restart konsul-archive and konsul-notify there, and try again",
        differences.join(", ")
    ))
}

/// Adds the section `[proxy]` of this server's `konsul.toml`.
fn add_proxy_of_config(values: &mut MergedValues, of_config: &SettingValues) -> Result<(), String> {
    let key = |name: &str| (ALL_HOSTS.to_owned(), name.to_owned());
    let Some(url) = of_config.get(PROXY_URL) else { return Ok(()) };
    if values.entry(key(PROXY_URL)).or_insert_with(|| url.clone()) != url {
        return Err("konsul.toml and backup.conf name different web proxies, but the cluster stores one".to_owned());
    }
    if let Some(except) = of_config.get(PROXY_EXCEPT) {
        values
            .entry(key(PROXY_EXCEPT))
            .and_modify(|known| *known = format!("{known},{except}"))
            .or_insert_with(|| except.clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(host: &str, values: &[(&str, &str)]) -> HostFiles {
        let values = values.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        HostFiles { host: host.to_owned(), is_voter: true, values, ..HostFiles::default() }
    }

    #[test]
    fn voters_that_differ_are_named_without_their_values() {
        let files = [
            voter("n1", &[(NOTIFY_TO, "https://xyzzy")]),
            voter("n2", &[(NOTIFY_TO, "https://xyzzy")]),
            voter("n3", &[]),
        ];
        let refusal = merge(&files).unwrap_err();
        assert!(refusal.contains("notify.to (n1 and n3)") && !refusal.contains("xyzzy"), "{refusal}");
    }

    #[test]
    fn a_second_site_keeps_its_destination_and_another_learner_is_ignored() {
        let second_site = HostFiles { is_voter: false, has_own_copy: true, ..voter("n4", &[]) };
        let learner = HostFiles { is_voter: false, ..voter("n5", &[(BACKUP_TO, "/other")]) };
        let merged = merge(&[voter("n1", &[(BACKUP_TO, "s3://a")]), second_site, learner]).unwrap();
        let rows: Vec<_> = merged.iter().map(|((host, _), value)| (host.as_str(), value.as_str())).collect();
        assert_eq!(rows, [("", "s3://a"), ("n4", DEFAULT_DESTINATION)]);
    }

    #[test]
    fn a_destination_that_only_a_drop_in_has_blocks_the_import() {
        let mut report = MemberBackupSettings { node: "n1".to_owned(), ..MemberBackupSettings::default() };
        report.settings.destination = Some(settings::destination("s3://a", None));
        let reports = [report];
        assert!(check_against_reports(&[voter("n1", &[])], &reports).is_err());
        assert!(check_against_reports(&[voter("n1", &[(BACKUP_TO, "s3://a/")])], &reports).is_ok());
    }
}
