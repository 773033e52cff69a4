//! Where the services of each member write, as they have reported it, and the backup destination of the cluster.

use super::report::{ReportError, decode_or_default, update_record};
use crate::cluster_settings::StoredSettings;
use konsul_api::archive::{BackupDestination, BackupSettings, MemberBackupSettings};
use konsul_replication::raft::Consensus;
use konsul_state::{StateError, View, encode_versioned, fields};

const SETTINGS_RECORD_KEY: &[u8] = b"backup-servers";
const RECORD_VERSION: u8 = 1;

/// A [`BackupDestination`] in a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredDestination {
    location: String,
    encryption: String,
}

fields!(StoredDestination { location, encryption });

impl StoredDestination {
    pub(super) fn of(destination: &BackupDestination) -> Self {
        Self { location: destination.location.clone(), encryption: destination.encryption.clone() }
    }

    pub(super) fn to_api(&self) -> BackupDestination {
        BackupDestination { location: self.location.clone(), encryption: self.encryption.clone() }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ServerSettings {
    node_id: u64,
    destination: Option<StoredDestination>,
    is_extra_copy: bool,
    log_destination: Option<StoredDestination>,
    notification_receiver: Option<String>,
}

fields!(ServerSettings { node_id, destination, is_extra_copy, log_destination, notification_receiver });

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct SettingsRecord {
    /// The newest member at the time of the first report. Ids only grow.
    newest_id_at_first_report: u64,
    /// In the order of the ids.
    servers: Vec<ServerSettings>,
}

fields!(SettingsRecord { newest_id_at_first_report, servers });

impl SettingsRecord {
    /// Adds the settings that a server has reported, and forgets servers that are no longer members.
    fn add_report(&mut self, node_id: u64, settings: &BackupSettings, is_member: impl Fn(u64) -> bool) {
        let previous = self.servers.iter().find(|server| server.node_id == node_id);
        let mut reporter = ServerSettings { node_id, ..previous.cloned().unwrap_or_default() };
        reporter.merge(settings);
        self.servers.retain(|server| server.node_id != node_id && is_member(server.node_id));
        self.servers.push(reporter);
        self.servers.sort_by_key(|server| server.node_id);
    }
}

impl ServerSettings {
    /// Applies a report. Settings that it omits stay unchanged.
    fn merge(&mut self, settings: &BackupSettings) {
        if let Some(destination) = &settings.destination {
            self.destination = Some(StoredDestination::of(destination));
            self.is_extra_copy = settings.own_copy;
        }
        if let Some(log) = &settings.log {
            self.log_destination = if log.location.is_empty() { None } else { Some(StoredDestination::of(log)) };
        }
        if settings.receiver.is_some() {
            self.notification_receiver.clone_from(&settings.receiver);
        }
    }

    fn settings(&self) -> BackupSettings {
        BackupSettings {
            destination: self.destination.as_ref().map(StoredDestination::to_api),
            own_copy: self.is_extra_copy,
            log: self.log_destination.as_ref().map(StoredDestination::to_api),
            receiver: self.notification_receiver.clone(),
        }
    }
}

/// Records the settings of this node's host. Writes nothing to the log if they are known.
pub async fn record_settings(consensus: &Consensus, settings: &BackupSettings) -> Result<(), ReportError> {
    let node_id = consensus.identity().node_id;
    update_record(consensus, SETTINGS_RECORD_KEY, |record| {
        let before: SettingsRecord = decode_or_default(RECORD_VERSION, record)?;
        let mut after = before.clone();
        if record.is_none() {
            after.newest_id_at_first_report =
                consensus.status().members.iter().map(|member| member.peer.id).max().unwrap_or(node_id);
        }
        after.add_report(node_id, settings, |id| consensus.member(id).is_some());
        Ok((after != before).then(|| encode_versioned(RECORD_VERSION, &after)))
    })
    .await
}

/// Adds their settings to the members, and sorts them by id. Returns nothing before the first report.
pub(super) fn members_with_settings(
    view: &View,
    members: impl Iterator<Item = MemberBackupSettings>,
) -> Result<Vec<MemberBackupSettings>, StateError> {
    let Some((record, _)) = view.cluster_record(SETTINGS_RECORD_KEY)? else { return Ok(Vec::new()) };
    let SettingsRecord { newest_id_at_first_report, servers } = decode_or_default(RECORD_VERSION, Some(record))?;
    let mut members: Vec<MemberBackupSettings> = members.collect();
    for member in &mut members {
        let reported = servers.iter().find(|server| server.node_id == member.id);
        member.must_report = member.id > newest_id_at_first_report;
        member.settings = reported.map(ServerSettings::settings).unwrap_or_default();
    }
    members.sort_by_key(|member| member.id);
    Ok(members)
}

/// Returns the backup destination of the cluster: the stored one, or else that which the leader or the oldest voter has reported.
pub(super) fn cluster_destination(
    view: &View,
    servers: &[MemberBackupSettings],
    leader_id: Option<u64>,
) -> Result<Option<BackupDestination>, StateError> {
    if let Some(stored) = StoredSettings::in_force(view)?.destination() {
        return Ok(Some(stored));
    }
    let voters = servers.iter().filter(|server| server.voter && !server.settings.own_copy);
    let reporter =
        voters.filter(|server| server.settings.destination.is_some()).min_by_key(|server| Some(server.id) != leader_id);
    Ok(reporter.and_then(|server| server.settings.destination.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_a_report_changes_only_the_given_settings_and_the_version_1_encoding_is_stable() {
        let destination = Some(BackupDestination { location: "/b".to_owned(), encryption: "k".to_owned() });
        let mut server = ServerSettings { node_id: 2, ..ServerSettings::default() };
        server.merge(&BackupSettings { log: destination.clone(), destination, own_copy: true, receiver: None });
        server.merge(&BackupSettings { receiver: Some("r".to_owned()), ..BackupSettings::default() });
        server.merge(&BackupSettings { log: Some(BackupDestination::default()), ..BackupSettings::default() });
        let record = SettingsRecord { newest_id_at_first_report: 3, servers: vec![server] };
        assert_eq!(encode_versioned(RECORD_VERSION, &record), b"\x01\x03\x01\x02\x01\x02/b\x01k\x01\x00\x01\x01r");
    }
}
