//! Checks a change of the settings, lets the servers try it, and stores it.

use super::{secrets, trial};
use crate::audit::event;
use crate::cluster_settings::{self, ALL_HOSTS, RECORD_KEY, StoredSettings};
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use crate::http::routes::cluster::describe_cluster;
use konsul_api::cluster::{Member, MemberState};
use konsul_api::settings::{
    self, BACKUP_RECIPIENT, BACKUP_TO, NO_RECIPIENT, NOTIFY_FORMAT, NOTIFY_TO, PROXY_EXCEPT, PROXY_URL, SettingsChange,
    SettingsChanged, SettingsSource, TrialTask,
};
use konsul_net::WebProxy;
use konsul_replication::raft::Consistency;
use konsul_state::WriteClusterRecord;

/// The settings of the cluster at one point in time.
pub(super) struct CurrentSettings {
    pub(super) source: SettingsSource,
    pub(super) stored: StoredSettings,
    /// The index of the record.
    index: u64,
}

impl CurrentSettings {
    pub(super) async fn read(context: &MemberContext) -> Result<Self, ApiError> {
        let view = context.view(Consistency::Strong).await?;
        let index = view.cluster_record(RECORD_KEY)?.map_or(0, |(_, index)| index.get());
        Ok(Self { source: cluster_settings::source(&view)?, stored: StoredSettings::in_force(&view)?, index })
    }

    pub(super) fn require_finalized(&self) -> Result<(), ApiError> {
        match self.source {
            SettingsSource::Cluster => Ok(()),
            SettingsSource::Files => Err(ApiError::conflict(
                "/etc/konsul/backup.conf applies until `konsulctl upgrade finalize`, which imports it; stored settings \
                 need cluster version 8",
            )),
        }
    }

    /// Replaces these settings, unless another client has done so meanwhile. The audit gets the `description`.
    pub(super) async fn replace(
        &self,
        context: &MemberContext,
        request: &ApiRequest<'_>,
        candidate: &StoredSettings,
        description: String,
    ) -> Result<(), ApiError> {
        let consensus = &context.cluster.consensus;
        let attempt = AuditedOperation::begin(context, request, event::SETTINGS_CHANGE, description);
        let write = WriteClusterRecord { key: RECORD_KEY, value: &candidate.encode(), index: self.index };
        let result = match consensus.propose(&write).await {
            Ok(written) if written.outcome => Ok(written.index),
            Ok(_) => Err(trial::concurrent_change()),
            Err(error) => Err(ApiError::conflict_if_refused(error)),
        };
        attempt.record_result(&result);
        // The next command on this host reads the state of this node.
        consensus.watches().until_applied(result?).await;
        Ok(())
    }
}

pub(super) async fn apply(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    change: &SettingsChange,
) -> Result<SettingsChanged, ApiError> {
    check_request(change).map_err(ApiError::bad_request)?;
    let current = CurrentSettings::read(context).await?;
    current.require_finalized()?;
    let members = Box::pin(describe_cluster(context)).await.members;
    let host = change.host.as_str();
    if host != ALL_HOSTS && !change.set.is_empty() && !members.iter().any(|member| member.name == host) {
        return Err(ApiError::not_found(format!("{host:?} is not a server of this cluster")));
    }
    let mut candidate = current.stored.clone();
    let mut changed: Vec<String> = change.unset.iter().filter(|name| candidate.remove(host, name)).cloned().collect();
    for (name, value) in &change.set {
        if candidate.get(host, name).and_then(|setting| secrets::open(context, setting)).as_ref() != Some(value) {
            candidate.insert(secrets::to_stored(context, host, name, value).await?);
            changed.push(name.clone());
        }
    }
    if changed.is_empty() {
        return Ok(SettingsChanged::default());
    }
    check_encryption(&current.stored, &candidate, change).map_err(ApiError::conflict)?;
    check_own_copies(&candidate).map_err(ApiError::conflict)?;
    let is_concerned = |member: &&Member| match host {
        ALL_HOSTS => member.voter || candidate.has_own_copy(&member.name),
        _ => member.name == host,
    };
    let result = try_on(context, &candidate, members.iter().filter(is_concerned).collect(), changed).await?;
    if !change.dry_run {
        current.replace(context, request, &candidate, describe(change, &result.changed)).await?;
    }
    Ok(result)
}

/// Lets those of the servers that are up try what depends on the `changed` settings.
pub(super) async fn try_on(
    context: &MemberContext,
    candidate: &StoredSettings,
    servers: Vec<&Member>,
    changed: Vec<String>,
) -> Result<SettingsChanged, ApiError> {
    let tasks = tasks_for(candidate, &changed);
    if tasks.is_empty() {
        return Ok(SettingsChanged { changed, ..SettingsChanged::default() });
    }
    let (down, up): (Vec<&Member>, Vec<&Member>) =
        servers.into_iter().partition(|server| server.state == Some(MemberState::Down));
    let names = |servers: &[&Member]| servers.iter().map(|server| server.name.clone()).collect::<Vec<_>>();
    if up.is_empty() && !down.is_empty() {
        return Err(ApiError::conflict(format!("{} is down, and cannot try the change", names(&down).join(", "))));
    }
    trial::run(context, candidate, &up, &tasks).await?;
    Ok(SettingsChanged { changed, tried: names(&up), tasks, down: names(&down) })
}

fn tasks_for(candidate: &StoredSettings, changed: &[String]) -> Vec<TrialTask> {
    let has_changed = |prefix: &str| changed.iter().any(|name| name.starts_with(prefix));
    let has_bucket =
        candidate.settings.iter().any(|setting| setting.name == BACKUP_TO && setting.value.starts_with("s3://"));
    let mut tasks = Vec::new();
    if has_changed("backup.") || (has_changed("proxy.") && has_bucket) {
        tasks.push(TrialTask::UseDestination);
    }
    let affects_delivery = has_changed(NOTIFY_TO) || has_changed(NOTIFY_FORMAT) || has_changed("proxy.");
    if affects_delivery && candidate.get(ALL_HOSTS, NOTIFY_TO).is_some() {
        tasks.push(TrialTask::SendMessage);
    } else if has_changed("notify.") {
        tasks.push(TrialTask::CheckNotifications);
    }
    tasks
}

fn check_request(change: &SettingsChange) -> Result<(), String> {
    let faults = change.set.iter().map(|(name, value)| settings::invalid_reason(name, value));
    if let Some(why) =
        faults.chain(change.unset.iter().map(|name| settings::unknown_name_reason(name))).flatten().next()
    {
        return Err(why);
    }
    if let Some(name) = change.unset.iter().find(|name| change.set.contains_key(*name)) {
        return Err(format!("{name} is both set and removed"));
    }
    let mut names = change.set.keys().chain(&change.unset);
    if change.host != ALL_HOSTS && !names.all(|name| settings::is_about_backups(name)) {
        return Err("only the settings of backups can differ for one server".to_owned());
    }
    let value = |name| change.set.get(name).map_or("", String::as_str);
    WebProxy::new(value(PROXY_URL), "", value(PROXY_EXCEPT)).map(drop).map_err(|error| error.to_string())
}

/// Refuses a change after which a further destination gets readable backups, unless the change itself refuses encryption.
pub(super) fn check_encryption(
    before: &StoredSettings,
    after: &StoredSettings,
    change: &SettingsChange,
) -> Result<(), String> {
    let is_refused = change.set.get(BACKUP_RECIPIENT).is_some_and(|value| value == NO_RECIPIENT);
    let is_plain = |stored: &StoredSettings, host: &str| {
        stored.effective_value(host, BACKUP_RECIPIENT).is_none_or(|value| value == NO_RECIPIENT)
    };
    let destinations = after.settings.iter().filter(|setting| setting.name == BACKUP_TO);
    for setting in destinations.filter(|setting| settings::needs_recipient(&setting.value)) {
        let host = &setting.host;
        let is_same_place =
            [BACKUP_TO, settings::BACKUP_ENDPOINT].iter().all(|name| before.get(host, name) == after.get(host, name));
        let was_plain = is_same_place && is_plain(before, host);
        if is_plain(after, host) && !was_plain && !is_refused {
            return Err(format!(
                "backups in {} would reveal every key; add backup.recipient=age1… with the public key that `age-keygen` \
                 prints, or backup.recipient=none to refuse encryption",
                setting.value
            ));
        }
    }
    Ok(())
}

/// A server differs from the others only if it has a destination of its own, and no other server writes there.
fn check_own_copies(stored: &StoredSettings) -> Result<(), String> {
    let bucket_of = |host: &str| {
        let to = stored.effective_value(host, BACKUP_TO).filter(|to| to.starts_with("s3://"))?;
        Some((settings::normalized_destination(to), stored.effective_value(host, settings::BACKUP_ENDPOINT)))
    };
    for setting in stored.settings.iter().filter(|setting| setting.host != ALL_HOSTS) {
        let host = &setting.host;
        if !stored.has_own_copy(host) {
            return Err(format!("{host} can have its own {} only together with its own backup.to", setting.name));
        }
        let mut others = stored.settings.iter().filter(|other| other.host != *host);
        if bucket_of(host).is_some() && others.any(|other| bucket_of(&other.host) == bucket_of(host)) {
            return Err(format!("{host} needs a destination that no other server uses; choose another prefix"));
        }
    }
    Ok(())
}

/// Describes a change for the audit, without secrets.
fn describe(change: &SettingsChange, changed: &[String]) -> String {
    let describe_one = |name: &String| match change.set.get(name) {
        Some(value) if settings::is_secret(name, value) => format!("{name}=(secret)"),
        Some(value) => format!("{name}={value}"),
        None => format!("{name} removed"),
    };
    let scope = if change.host == ALL_HOSTS { String::new() } else { format!("for {}: ", change.host) };
    format!("{scope}{}", changed.iter().map(describe_one).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_settings::tests::stored;

    #[test]
    fn readable_backups_need_an_explicit_refusal_for_each_new_destination() {
        let [a, b] = ["s3://a", "s3://b"].map(|to| ("", BACKUP_TO, to));
        let [key, none] = ["age1a", NO_RECIPIENT].map(|value| ("", BACKUP_RECIPIENT, value));
        let keep = ("", settings::BACKUP_KEEP, "all");
        let second_site = ("n4", BACKUP_TO, "/mnt/b");
        for (before, after, refuses_encryption, is_accepted) in [
            (vec![], vec![a], false, false),
            (vec![], vec![a, key], false, true),
            (vec![], vec![a, none], true, true),
            (vec![a, key], vec![b, key], false, true),
            (vec![a, key], vec![a], false, false),
            (vec![a, none], vec![b, none], false, false),
            (vec![a, none], vec![a, none, second_site], false, false),
            (vec![a, key], vec![a, key, second_site], false, true),
            // An imported destination continues.
            (vec![a], vec![a, keep], false, true),
            (vec![a, key], vec![], false, true),
        ] {
            let mut change = SettingsChange::default();
            if refuses_encryption {
                change.set.insert(BACKUP_RECIPIENT.to_owned(), NO_RECIPIENT.to_owned());
            }
            let result = check_encryption(&stored(&before), &stored(&after), &change);
            assert_eq!(result.is_ok(), is_accepted, "{before:?} to {after:?}");
        }
    }

    #[test]
    fn a_server_differs_only_with_a_destination_that_it_has_alone() {
        let check = |rows: &[(&str, &str, &str)]| check_own_copies(&stored(rows)).is_ok();
        assert!(check(&[("", BACKUP_TO, "s3://a/x"), ("n4", BACKUP_TO, "s3://a/y")]));
        assert!(!check(&[("", BACKUP_TO, "s3://a/x"), ("n4", BACKUP_TO, "s3://a/x/")]));
        assert!(!check(&[("n4", BACKUP_RECIPIENT, NO_RECIPIENT)]));
    }
}
