//! The reason of a problem, and what follows from it: its kind, its runbook and the next step.

use ProblemKind::{Backup, Certificate, Host, Maintenance, Member, Notification, Quorum, Service};
use serde::de::value::{Error as ValueError, StrDeserializer};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;

/// Why something is a problem. Later versions add reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemReason {
    /// The node cannot reach a leader.
    NoLeader,
    /// The cluster survives fewer failures than intended, because a member does not work.
    ToleranceReduced,
    /// The cluster has stayed at two voters, and needs both of them.
    TwoVoters,
    /// Former members continue the cluster separately.
    SplitBrain,
    /// The state has reached its size limit.
    StateFull,
    /// The number of tokens, sessions or other objects is near its limit, or has reached it.
    ObjectLimit,
    /// Instances of a service do not work.
    ServiceFailing,
    /// A member does not answer.
    MemberDown,
    /// A member answers, but the leader cannot count on it.
    MemberUnhealthy,
    /// A member answers, but does not apply or commit the entries that it knows of.
    NoProgress,
    /// A member or an agent reports a fault that only it can observe, such as requests that do not reach the leader.
    LocalFault,
    /// The disk of a member is full.
    DiskFull,
    /// The file system of a member is read-only.
    DiskReadOnly,
    /// A write to the disk of a member does not complete.
    DiskStalled,
    /// An agent is silent.
    HostSilent,
    /// A check of a host fails.
    HostCheckFailing,
    /// A host ignores a file with service definitions.
    DefinitionsIgnored,
    /// A member uses another name of the datacenter than the others.
    DatacenterDiffers,
    /// Tokens, policies, roles or prepared queries refer to the datacenter by a name that it no longer has.
    FormerDatacenterNamed,
    /// Access tokens that were created for more than a day expire soon.
    TokenExpiring,
    /// Access control is not enforced, and no operator has confirmed that.
    ClusterOpen,
    /// A voter has other values than the others for keys that should be equal.
    SettingsDiffer,
    /// The certificate of a node expires soon, or has expired.
    CertificateExpiring,
    /// The CA of the cluster expires soon.
    CaExpiring,
    /// There is no recent backup.
    BackupOverdue,
    /// No backup was restored as a test recently.
    BackupUntested,
    /// A host has failed to save a backup.
    BackupFailed,
    /// A host has failed to restore a backup as a test.
    BackupTestFailed,
    /// A host has failed to archive the log.
    LogNotArchived,
    /// The backup settings of a host have a mistake, such as a line in `backup.conf` that has no effect.
    BackupSettingsWrong,
    /// Backups leave the servers unencrypted, and no operator has confirmed that.
    BackupUnencrypted,
    /// A host is in maintenance.
    HostMaintenance,
    /// An instance of a service is in maintenance.
    ServiceMaintenance,
    /// The receiver of notifications does not accept them.
    NotificationsRefused,
    /// A host holds the reboot lock, and is within its time.
    Rebooting,
    /// A host holds the reboot lock, and has not returned or recovered within its time.
    RebootOverdue,
    /// A host has waited for the reboot lock for a week.
    RebootWaiting,
    /// The last run of a `konsulctl lock --once-per` has failed or was killed, or no run has followed it in time.
    JobFailed,
    /// Requests to a linked datacenter fail on some or all servers.
    LinkDown,
    /// Prepared queries are meant to fail over to a datacenter to which there is no link.
    FailoverWithoutLink,
}

/// What fails. The order is that of the response. Released clients refuse an unknown kind, so none is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemKind {
    /// The cluster has no leader, or survives fewer failures than intended.
    Quorum,
    /// Instances of a service do not work.
    Service,
    /// A member does not answer, or is not reliable.
    Member,
    /// A host is silent, or a check of the host fails.
    Host,
    /// A certificate ends soon.
    Certificate,
    /// A backup or its test has failed or is overdue, or the log is not archived.
    Backup,
    /// A host or a service is in maintenance.
    Maintenance,
    /// The receiver of notifications does not accept them.
    Notification,
}

/// The next step for an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NextStep {
    /// What to do, in words; empty: the command is all.
    pub advice: String,
    /// The host on which to run the command; empty: any server, unless the advice names one.
    pub host: String,
    /// One command for a shell, without prose.
    pub command: String,
}

/// One line that ends with the command.
impl fmt::Display for NextStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NextStep { advice, host, command } = self;
        match (advice.is_empty(), host.is_empty()) {
            (true, true) => write!(f, "{command}"),
            (true, false) => write!(f, "on {host}: {command}"),
            (false, true) => write!(f, "{advice}: {command}"),
            (false, false) => write!(f, "on {host}, {advice}: {command}"),
        }
    }
}

/// What follows from one reason.
struct Remedy {
    kind: ProblemKind,
    runbook: &'static str,
    /// May contain [`NAME_PLACEHOLDER`].
    command: &'static str,
    advice: &'static str,
    runs_on_affected_host: bool,
}

/// Stands for the name of the service or host in a command.
const NAME_PLACEHOLDER: &str = " NAME";

impl Remedy {
    const fn advice(self, advice: &'static str) -> Remedy {
        Remedy { advice, ..self }
    }
}

/// Returns a remedy whose command runs on any server.
const fn on_any_server(kind: ProblemKind, runbook: &'static str, command: &'static str) -> Remedy {
    Remedy { kind, runbook, command, advice: "", runs_on_affected_host: false }
}

/// Returns a remedy whose command runs on the host that has the problem.
const fn on_its_host(kind: ProblemKind, runbook: &'static str, command: &'static str) -> Remedy {
    Remedy { runs_on_affected_host: true, ..on_any_server(kind, runbook, command) }
}

const NO_LEADER: Remedy = on_any_server(Quorum, "no-leader.md", "sudo konsulctl cluster leader")
    .advice("start the nodes that are down, or repair the network; to find them");
const TOLERANCE_REDUCED: Remedy = on_any_server(Quorum, "node-down.md", "sudo konsulctl autopilot state");
const TWO_VOTERS: Remedy =
    on_any_server(Quorum, "replace-node.md", "sudo konsulctl cluster generate-token").advice("add a third voter");
const SPLIT_BRAIN: Remedy =
    on_any_server(Quorum, "quorum-loss.md", "sudo konsulctl recover rejoin --allow-lost-writes -")
        .advice("send all clients to one side, and create a token there; on each server of the other side");
const STATE_FULL: Remedy = on_any_server(Quorum, "disk-full.md", "konsulctl health --ready")
    .advice("delete keys, or raise storage.map_size on every node, then check");
const OBJECT_LIMIT: Remedy = on_any_server(Quorum, "disk-full.md", "sudo konsulctl metrics")
    .advice("remove unused objects, then check konsul_state_objects");
const SERVICE_FAILING: Remedy = on_any_server(Service, "services-failing.md", "konsulctl services NAME");
const MEMBER_DOWN: Remedy = on_its_host(Member, "node-down.md", "systemctl status konsul");
const MEMBER_UNHEALTHY: Remedy = on_any_server(Member, "node-down.md", "sudo konsulctl autopilot state");
const NO_PROGRESS: Remedy = on_its_host(Member, "replication-lag.md", "sudo konsulctl doctor");
const LOCAL_FAULT: Remedy = on_its_host(Member, "local-fault.md", "sudo journalctl --unit konsul");
const DISK_FULL: Remedy =
    on_its_host(Member, "disk-full.md", "konsulctl health --ready").advice("free space, then check");
const DISK_READ_ONLY: Remedy = on_its_host(Member, "disk-full.md", "sudo journalctl --dmesg");
const DISK_STALLED: Remedy = on_its_host(Member, "replication-lag.md", "sudo journalctl --dmesg");
const HOST_SILENT: Remedy = on_any_server(Host, "agent-silent.md", "konsulctl nodes NAME");
const HOST_CHECK_FAILING: Remedy = on_any_server(Host, "services-failing.md", "konsulctl nodes NAME");
const DEFINITIONS_IGNORED: Remedy = on_its_host(Host, "services-failing.md", "sudo konsulctl doctor");
const DATACENTER_DIFFERS: Remedy = on_its_host(Host, "request-errors.md", "sudo systemctl restart konsul")
    .advice("set http.datacenter as on the other servers, then run");
const FORMER_DATACENTER_NAMED: Remedy = on_any_server(Quorum, "access-denied.md", "sudo konsulctl status")
    .advice("give them the new name as the runbook shows, then check");
const TOKEN_EXPIRING: Remedy = on_any_server(Quorum, "access-denied.md", "sudo konsulctl acl token list")
    .advice("give their clients new tokens, and delete the old ones; to list them");
const CLUSTER_OPEN: Remedy = on_any_server(Quorum, "access-denied.md", "sudo konsulctl acl enable --help")
    .advice("close it, or confirm with `acl disable` that it stays open; to see how");
const SETTINGS_DIFFER: Remedy = on_its_host(Host, "replace-node.md", "sudo systemctl restart konsul")
    .advice("set these keys in /etc/konsul/konsul.toml as on the other servers, then run");
const CERTIFICATE_EXPIRING: Remedy = on_its_host(Certificate, "certificates.md", "sudo journalctl --unit konsul");
const CA_EXPIRING: Remedy = on_any_server(Certificate, "certificates.md", "sudo konsulctl ca status");
const BACKUP_OVERDUE: Remedy = on_any_server(Backup, "backup-restore.md", "sudo konsulctl snapshot status");
const BACKUP_FAILED: Remedy = on_its_host(Backup, "backup-restore.md", "sudo systemctl restart konsul-backup")
    .advice("correct the cause; then there and on the leader");
const BACKUP_TEST_FAILED: Remedy = on_any_server(Backup, "backup-restore.md", "sudo systemctl restart konsul-verify")
    .advice("correct the cause; then on each server");
const LOG_NOT_ARCHIVED: Remedy = on_its_host(Backup, "backup-restore.md", "sudo journalctl --unit konsul-archive");
const BACKUP_SETTINGS_WRONG: Remedy = on_its_host(Backup, "backup-restore.md", "sudo systemctl restart konsul-archive")
    .advice("correct the cause, then run");
const BACKUP_UNENCRYPTED: Remedy =
    on_any_server(Backup, "backup-restore.md", "sudo konsulctl settings set backup.recipient=KEY")
        .advice("name the public key that `age-keygen` prints, or `none` to confirm it");
const HOST_MAINTENANCE: Remedy =
    on_its_host(Maintenance, "services-failing.md", "konsulctl maintenance off").advice("to end it");
const SERVICE_MAINTENANCE: Remedy =
    on_its_host(Maintenance, "services-failing.md", "konsulctl maintenance off NAME").advice("to end it");
const NOTIFICATIONS_REFUSED: Remedy =
    on_any_server(Notification, "secure-cluster.md", "sudo konsulctl notify --test").advice("on the leader");
const REBOOTING: Remedy = on_any_server(Maintenance, "update-os.md", "konsulctl nodes NAME");
const REBOOT_OVERDUE: Remedy = on_any_server(Host, "update-os.md", "sudo konsulctl reboot --cancel NAME")
    .advice("start or repair the host; or, to let the others continue without it");
const REBOOT_WAITING: Remedy = on_its_host(Host, "update-os.md", "sudo konsulctl reboot --dry-run");
const JOB_FAILED: Remedy = on_its_host(Host, "services-failing.md", "systemctl list-timers");
const LINK_DOWN: Remedy = on_any_server(Host, "link-down.md", "sudo konsulctl cluster links");
const FAILOVER_WITHOUT_LINK: Remedy = on_any_server(Quorum, "link-down.md", "sudo konsulctl cluster links")
    .advice("create the link, or change the failover of the queries; to list the links");

impl ProblemReason {
    fn remedy(self) -> Remedy {
        match self {
            Self::NoLeader => NO_LEADER,
            Self::ToleranceReduced => TOLERANCE_REDUCED,
            Self::TwoVoters => TWO_VOTERS,
            Self::SplitBrain => SPLIT_BRAIN,
            Self::StateFull => STATE_FULL,
            Self::ObjectLimit => OBJECT_LIMIT,
            Self::ServiceFailing => SERVICE_FAILING,
            Self::MemberDown => MEMBER_DOWN,
            Self::MemberUnhealthy => MEMBER_UNHEALTHY,
            Self::NoProgress => NO_PROGRESS,
            Self::LocalFault => LOCAL_FAULT,
            Self::DiskFull => DISK_FULL,
            Self::DiskReadOnly => DISK_READ_ONLY,
            Self::DiskStalled => DISK_STALLED,
            Self::HostSilent => HOST_SILENT,
            Self::HostCheckFailing => HOST_CHECK_FAILING,
            Self::DefinitionsIgnored => DEFINITIONS_IGNORED,
            Self::DatacenterDiffers => DATACENTER_DIFFERS,
            Self::FormerDatacenterNamed => FORMER_DATACENTER_NAMED,
            Self::TokenExpiring => TOKEN_EXPIRING,
            Self::ClusterOpen => CLUSTER_OPEN,
            Self::SettingsDiffer => SETTINGS_DIFFER,
            Self::CertificateExpiring => CERTIFICATE_EXPIRING,
            Self::CaExpiring => CA_EXPIRING,
            Self::BackupOverdue | Self::BackupUntested => BACKUP_OVERDUE,
            Self::BackupFailed => BACKUP_FAILED,
            Self::BackupTestFailed => BACKUP_TEST_FAILED,
            Self::LogNotArchived => LOG_NOT_ARCHIVED,
            Self::BackupSettingsWrong => BACKUP_SETTINGS_WRONG,
            Self::BackupUnencrypted => BACKUP_UNENCRYPTED,
            Self::HostMaintenance => HOST_MAINTENANCE,
            Self::ServiceMaintenance => SERVICE_MAINTENANCE,
            Self::NotificationsRefused => NOTIFICATIONS_REFUSED,
            Self::Rebooting => REBOOTING,
            Self::RebootOverdue => REBOOT_OVERDUE,
            Self::RebootWaiting => REBOOT_WAITING,
            Self::JobFailed => JOB_FAILED,
            Self::LinkDown => LINK_DOWN,
            Self::FailoverWithoutLink => FAILOVER_WITHOUT_LINK,
        }
    }

    /// Returns the kind of thing that fails.
    pub fn kind(self) -> ProblemKind {
        self.remedy().kind
    }

    /// Returns the file name of the runbook.
    pub fn runbook(self) -> &'static str {
        self.remedy().runbook
    }

    /// Returns the next step for a problem with this name on this host. If a shell could misunderstand the name, the command keeps the
    /// placeholder: without any name, it could act on the whole host.
    pub fn next_step(self, name: &str, host: &str) -> NextStep {
        let Remedy { command, advice, runs_on_affected_host, .. } = self.remedy();
        let is_plain = !name.is_empty()
            && !name.starts_with('-')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        NextStep {
            advice: advice.to_owned(),
            host: if runs_on_affected_host { host.to_owned() } else { String::new() },
            command: if is_plain { command.replace(NAME_PLACEHOLDER, &format!(" {name}")) } else { command.to_owned() },
        }
    }

    /// Deserializes a reason. One that only a newer version knows becomes `None`.
    pub fn deserialize_known<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ProblemReason>, D::Error> {
        let word = Option::<String>::deserialize(deserializer)?;
        Ok(word.and_then(|word| ProblemReason::deserialize(StrDeserializer::<ValueError>::new(&word)).ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::value::U32Deserializer;
    use std::path::Path;

    #[test]
    fn each_reason_has_a_runbook_that_exists_and_a_command_without_prose() {
        let by_number = |number| ProblemReason::deserialize(U32Deserializer::<ValueError>::new(number)).ok();
        let all: Vec<ProblemReason> = (0..u32::MAX).map_while(by_number).collect();
        assert!(all.contains(&ProblemReason::NotificationsRefused));
        for reason in all {
            let runbook = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../runbooks").join(reason.runbook());
            assert!(runbook.is_file(), "{reason:?}");
            let command = reason.next_step("web", "n1").command;
            assert!(!command.contains([':', ';', ',']) && !command.contains(NAME_PLACEHOLDER), "{command}");
        }
    }

    #[test]
    fn an_unknown_reason_from_a_newer_version_is_parsed_without_an_error() {
        let parsed = |word: &str| ProblemReason::deserialize_known(serde_json::json!(word)).unwrap();
        assert_eq!([parsed("disk_full"), parsed("solar_storm")], [Some(ProblemReason::DiskFull), None]);
    }
}
