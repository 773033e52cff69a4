//! Archives of the whole state: their descriptions, and the results of creating, verifying and restoring them.

use crate::acl::Mode;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The backup destination of a host whose settings name none. It is on the disk of that host.
pub const DEFAULT_DESTINATION: &str = "/var/lib/konsul-backup";

/// Response header of `GET /v1/cluster/archive`: [`ArchiveInfo`] as JSON. Programs can store the archive without parsing it.
pub const ARCHIVE_INFO_HEADER: &str = "X-Konsul-Archive";

/// The distance by which the log jumps ahead for another cluster's archive: more entries than any cluster writes between two archives that
/// operators still restore.
pub const INDEX_JUMP_DISTANCE: u64 = 1_000_000;

/// The first bytes of every archive.
pub const MAGIC: [u8; 8] = *b"KNSLARCH";

/// The description of an archive, which precedes its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveInfo {
    /// SHA-256 of the archive's head, hex. The head contains the hash of the content, so this id covers every byte.
    pub id: String,
    /// SHA-256 of the whole file, hex.
    pub sha256: String,
    /// Version of the format.
    pub format: u8,
    /// The id of the cluster, a UUID.
    pub cluster_id: String,
    /// The epoch, which identifies the last recovery without a majority; 0: there was none.
    pub epoch: u32,
    /// The index of the last log entry that the archive covers.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The time of creation by the clock of the node that made the archive: RFC 3339, UTC.
    pub created: String,
    /// The time at which the leader accepted the last command in it: RFC 3339, UTC; empty: before cluster version 3 commands have no times.
    #[serde(default)]
    pub until: String,
    /// The node that made the archive.
    #[serde(flatten)]
    pub maker: ArchiveCreator,
    /// The members of the cluster at that index.
    pub members: Vec<ArchivedMember>,
    /// The number of keys.
    pub keys: u64,
    /// The number of records in all tables.
    pub records: u64,
    /// The size of the whole archive in bytes.
    pub bytes: u64,
    /// The size of the uncompressed records in bytes.
    pub plain_bytes: u64,
    /// The hash of the state. `cluster digest` prints the same hash for that index.
    pub digest: String,
}

/// The node that made an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveCreator {
    /// The name of the node that made the archive.
    pub made_by: String,
    /// The version of the binary that made the archive.
    pub version: String,
    /// The name of the datacenter; `None`: the archive is of a version before 0.5.0, which did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datacenter: Option<String>,
}

/// Response header of `GET /v1/cluster/log`: [`SegmentInfo`] as JSON.
pub const SEGMENT_INFO_HEADER: &str = "X-Konsul-Segment";

/// The description of a log segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentInfo {
    /// SHA-256 of the segment's head, hex. This id covers every byte.
    pub id: String,
    /// The id of the cluster, a UUID.
    pub cluster_id: String,
    /// The epoch, which identifies the last recovery without a majority; 0: there was none.
    pub epoch: u32,
    /// The index of the first log entry in the segment.
    pub first: u64,
    /// The index of the last log entry in the segment.
    pub last: u64,
    /// The time at which the leader accepted the last command in the segment: RFC 3339, UTC.
    pub until: String,
    /// The size of the file in bytes.
    pub bytes: u64,
}

/// The start of the message with which `konsuld archive replay` reports that the log ends before the requested time. The index of the
/// last entry follows.
pub const LOG_END_MESSAGE_PREFIX: &str = "the log there ends with entry ";

/// The result of `konsuld archive replay`: the state at an earlier time, as an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayResponse {
    /// The new archive.
    pub archive: ArchiveInfo,
    /// The time at which the last command in the archive was accepted: RFC 3339, UTC.
    pub time: String,
    /// The number of later log entries in the segments.
    pub beyond: u64,
}

/// A member in the description of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedMember {
    /// Raft node id.
    pub id: u64,
    /// The name of the member.
    pub name: String,
    /// The address of the member for other nodes.
    pub rpc: String,
    /// Whether the member votes.
    pub voter: bool,
}

/// The result of verifying an archive: every record was restored into an empty state, and the hash of that state is correct.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyResponse {
    /// The description of the archive.
    pub archive: ArchiveInfo,
    /// The hash of the restored state.
    pub digest: String,
    /// The duration in milliseconds.
    pub took_ms: u64,
}

/// `PUT /v1/cluster/backup`: a program that stores or verifies archives reports the result, and the cluster exports it as metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupReport {
    /// The operation on the archive.
    pub kind: BackupOperation,
    /// Whether the operation failed. The answering node counts the failure, with or without a leader, and ignores the numbers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// The reason of the failure. A failure with a reason is a problem of the answering node until the operation succeeds.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// Whether the report only ends such a problem. The numbers are then ignored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resolved: bool,
    /// The log index of the archive.
    pub index: u64,
    /// The size of the archive in bytes.
    pub bytes: u64,
    /// The duration in milliseconds.
    #[serde(default)]
    pub took_ms: u64,
    /// Whether the archive is in the cluster's backup destination, where programs look for the newest one, and not in another file. A
    /// success there ends the failures there of all nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_shelf: bool,
    /// Where the archive is. Outside of the cluster's backup destination, it is an extra copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<BackupDestination>,
    /// The period that a test has read back from the destination. With the kind `log`: what retention has left of that period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorable: Option<RestorablePeriod>,
    /// The settings of the answering node's host. Everything else in such a report is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<BackupSettings>,
    /// What the answering node's host has found in its destination. Everything else in such a report is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<DestinationObservation>,
}

/// Facts about a backup destination, by which later jobs recognize it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DestinationObservation {
    /// A path, or an address like `s3://bucket/prefix`.
    pub location: String,
    /// The log index of an archive that this host has just saved there.
    pub saved_index: Option<u64>,
    /// Whether the destination is for backups of this host's own, as in a second site.
    pub own_copy: bool,
    /// Whether the directory is on a local disk of this host.
    pub on_local_disk: bool,
    /// The log indexes of the archives that retention removes there.
    pub removed_indexes: Vec<u64>,
    /// Whether the servers share the directory, because this host sees the backup of another one there.
    pub shared: bool,
    /// Whether an operator has accepted that the earlier backups are missing.
    pub reset: bool,
}

/// An archive that a server has saved in its backup destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostBackup {
    /// Raft node id.
    pub id: u64,
    /// The name of the server.
    pub node: String,
    /// A path, or an address like `s3://bucket/prefix`.
    pub location: String,
    /// Whether the destination is for backups of this host's own.
    pub own_copy: bool,
    /// Whether the directory was on a local disk of that server.
    pub on_local_disk: bool,
    /// The log index of the archive.
    pub index: u64,
    /// The time of the report: RFC 3339, UTC.
    pub time: String,
}

/// Where backups are stored, and how they are encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDestination {
    /// A path, or an address like `s3://bucket/prefix`.
    pub location: String,
    /// A short hash of the recipients; empty: not encrypted.
    pub encryption: String,
}

impl BackupDestination {
    /// Stands for the hash if only the encrypted file is known.
    pub const UNKNOWN_RECIPIENTS: &str = "age";

    /// Returns whether an operator has chosen the location.
    pub fn is_configured(&self) -> bool {
        self.location != DEFAULT_DESTINATION
    }

    /// Returns whether the location is in an object store.
    pub fn is_bucket(&self) -> bool {
        self.location.starts_with("s3://")
    }
}

impl fmt::Display for BackupDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.encryption.as_str() {
            "" => write!(f, "{} (not encrypted)", self.location),
            Self::UNKNOWN_RECIPIENTS => write!(f, "{} (encrypted)", self.location),
            hash => write!(f, "{} (encrypted, recipients {hash})", self.location),
        }
    }
}

/// A period of which every point in time can be restored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorablePeriod {
    /// The beginning: RFC 3339, UTC.
    pub from: String,
    /// The log index of the archive with which it begins.
    pub from_index: u64,
    /// The end: RFC 3339, UTC.
    pub until: String,
}

/// The settings with which the services of a host run. A report leaves the absent ones unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    /// The destination of the daily backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<BackupDestination>,
    /// Whether that destination is for backups of this host's own, as in a second site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_copy: bool,
    /// The destination of the archived log. In a report, an empty location means that the service was switched off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<BackupDestination>,
    /// A short hash of the address of notifications; empty: the host has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receiver: Option<String>,
}

/// A member with the settings that its host has reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBackupSettings {
    /// Raft node id.
    pub id: u64,
    /// The name of the member.
    pub node: String,
    /// Whether the member votes.
    pub voter: bool,
    /// Whether it has joined after the first report of settings. An older member may run a version that reports none.
    pub must_report: bool,
    /// The settings.
    #[serde(flatten)]
    pub settings: BackupSettings,
}

/// An operation of the services for backups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupOperation {
    /// The archive was stored.
    #[default]
    Saved,
    /// The archive was verified by restoring it into an empty state.
    Verified,
    /// The log is archived. Only a failure and its end are reported.
    Log,
    /// The settings were read. Only a mistake and its end are reported.
    Settings,
}

impl BackupOperation {
    /// Every kind.
    pub const ALL: [BackupOperation; 4] =
        [BackupOperation::Saved, BackupOperation::Verified, BackupOperation::Log, BackupOperation::Settings];

    /// Returns the spelling in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            BackupOperation::Saved => "saved",
            BackupOperation::Verified => "verified",
            BackupOperation::Log => "log",
            BackupOperation::Settings => "settings",
        }
    }
}

/// `GET /v1/cluster/backup`, and the response to a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The last archive that was stored; `null`: none was reported.
    pub saved: Option<CompletedBackup>,
    /// The last archive that was verified.
    pub verified: Option<CompletedBackup>,
    /// The last archive that was stored in the cluster's backup destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_shelf: Option<CompletedBackup>,
    /// The operations that have failed, and have not succeeded since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<BackupFailure>,
    /// The backup destination of the cluster, which follows from the settings of the voters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<BackupDestination>,
    /// The members by their ids; empty until one has reported its settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<MemberBackupSettings>,
    /// The period that the last successful test has read back from the destination. `failures` may have a later test. If each server
    /// has its own backups, it is the longest period of a present server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorable: Option<RestorablePeriod>,
    /// The last extra copy that was verified. It does not count as a backup of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_copy: Option<CompletedBackup>,
    /// The last log entry that the answering node's host has archived since the node has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_index: Option<u64>,
    /// The last backups of the servers, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saved_by_host: Vec<HostBackup>,
    /// The directory that a server has found to be shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_directory: Option<String>,
    /// What the loss of a server, or of all of them, would take.
    #[serde(flatten)]
    pub copies: BackupCopies,
}

/// The backups that the servers hold themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCopies {
    /// The present servers that keep backups of their own, on a local disk or in a second site.
    #[serde(rename = "server_copies", default, skip_serializing_if = "Vec::is_empty")]
    pub by_server: Vec<ServerCopy>,
    /// Whether all reported backups are on the disks of the servers, so that the loss of all hosts takes them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_on_servers: bool,
}

/// The backups that only one server has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerCopy {
    /// The name of the server.
    pub node: String,
    /// A path, or an address like `s3://bucket/prefix`.
    pub location: String,
    /// The period that the server's last successful test has read back; `null`: there was no test yet.
    pub restorable: Option<RestorablePeriod>,
}

impl BackupStatus {
    /// Returns the settings of a member.
    pub fn settings_of(&self, node: &str) -> Option<&BackupSettings> {
        self.servers.iter().rfind(|server| server.node == node).map(|server| &server.settings)
    }

    /// Returns the failure of a job on any member.
    pub fn failure(&self, kind: BackupOperation) -> Option<&BackupFailure> {
        self.failures.iter().find(|failure| failure.kind == kind)
    }
}

/// An operation that has failed on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    /// The operation.
    pub kind: BackupOperation,
    /// The name of the member.
    pub node: String,
    /// The time of the first failure: RFC 3339, UTC.
    pub since: String,
    /// The reason of the last one.
    pub cause: String,
}

/// A completed operation on an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedBackup {
    /// The time of the report: RFC 3339, UTC.
    pub time: String,
    /// The log index of the archive.
    pub index: u64,
    /// The size of the archive in bytes.
    pub bytes: u64,
    /// The duration in milliseconds.
    pub took_ms: u64,
    /// The member that has received the report; absent: an earlier version has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Where the archive is, if the report has named that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<BackupDestination>,
}

/// The result of restoring an archive on a host that had no node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineRestoreResponse {
    /// The description of the restored archive.
    pub archive: ArchiveInfo,
    /// The id of the cluster, a UUID. It is the id in the archive.
    pub cluster_id: String,
    /// The new epoch of the cluster.
    pub epoch: u32,
    /// The name of the node, which is the cluster's only member.
    pub name: String,
    /// The id of the node. No node had this id before.
    pub node_id: u64,
    /// The index at which the log begins. It is higher than any index that a client may have seen.
    pub index: u64,
    /// The number of access tokens that are valid again, including tokens that were deleted after the archive was made.
    #[serde(default)]
    pub tokens: u64,
    /// The name of the datacenter that the node uses.
    #[serde(default)]
    pub datacenter: String,
}

/// `PUT /v1/cluster/archive`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreResponse {
    /// The description of the restored archive.
    pub archive: ArchiveInfo,
    /// The id of the cluster into which the archive was restored, a UUID.
    pub cluster_id: String,
    /// Whether the client requested a dry run, which changes nothing.
    pub dry_run: bool,
    /// The number of keys before the restore.
    pub keys_before: u64,
    /// The number of keys after the restore.
    pub keys: u64,
    /// The number of keys in the archive that were not restored, because they exist only while a session holds them.
    #[serde(default)]
    pub keys_left_out: u64,
    /// The index of the log entry that replaced the content; with `dry_run`: the last applied index.
    pub index: u64,
    /// The number of instances that were registered from the archive of another cluster.
    #[serde(default)]
    pub services: u64,
    /// The number of missing tenants that were restored and issue tokens again.
    #[serde(default)]
    pub tenants: u64,
    /// The mode of access control that was restored with its policies and tokens; `None`: access control is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_control: Option<Mode>,
    /// The number of access tokens that are valid again, including tokens that were deleted after the archive was made.
    #[serde(default)]
    pub tokens: u64,
    /// The number of access tokens in the archive that were not restored, because this cluster has its own access control.
    #[serde(default)]
    pub tokens_left_out: u64,
    /// The name of the datacenter of this cluster, which a restore does not change. Versions before 0.5.0 leave it empty.
    #[serde(default)]
    pub datacenter: String,
    /// What happens to the other parts of the archive.
    #[serde(flatten)]
    pub coverage: RestoreCoverage,
}

/// The settings that a restore brings back, and everything that stays behind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreCoverage {
    /// The objects of the archive that are missing or different in this cluster, and stay so.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acl_not_restored: Vec<AclDifference>,
    /// The settings that this cluster takes from the archive, in words.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings_restored: Vec<String>,
    /// The other parts of the archive that this cluster does not get, in words.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
}

/// A policy, role, token, tenant, service or prepared query of an archive that the cluster does not have in this form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDifference {
    /// `policy:NAME`, `role:NAME`, `token:ACCESSOR`, `tenant:NAME`, `service:NAME` or `query:NAME`.
    pub object: String,
    /// Its description in the archive, or the id and the host of an instance.
    pub description: String,
    /// Whether the cluster lacks it. Otherwise it was changed.
    pub missing: bool,
}

/// `PUT /v1/cluster/archive/acl`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclRestoreResponse {
    /// Whether the client requested a dry run, which changes nothing.
    pub dry_run: bool,
    /// The requested objects, without those that the cluster had in this form already.
    pub restored: Vec<AclDifference>,
}
