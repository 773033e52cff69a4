//! `GET /v1/cluster/problems`: everything that fails now, and the condition of the cluster in a few numbers.

use crate::acl::Mode;
use crate::history::KeyChange;
use crate::link::LinkInfo;
use serde::{Deserialize, Serialize};

pub use crate::reason::{NextStep, ProblemKind, ProblemReason};

/// The id of the problem that a server accepts no new connections is this word, a slash, and the server's name.
pub const PEER_PORT_FAULT: &str = "peer-port";

/// The id of the problem that access tokens expire soon.
pub const TOKENS_EXPIRING: &str = "tokens-expiring";

/// The response. It contains only what the client may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problems {
    /// What fails now, in one sentence. "Everything works" only if the client may see everything, and all of it is known.
    #[serde(default)]
    pub headline: String,
    /// The number of all problems.
    pub count: u64,
    /// The worst ones first, then those that another problem explains. Without `?all`, the response has the first hundred.
    pub problems: Vec<Problem>,
    /// Maintenance that leaves each service an instance and began less than a day ago, and a reboot within its time. Other maintenance
    /// is a problem.
    #[serde(default)]
    pub planned: Vec<Problem>,
    /// What the client may not see, so that its problems are missing here.
    #[serde(default)]
    pub hidden: Vec<HiddenByAcl>,
    /// What no node knows at the moment, each in one sentence.
    #[serde(default)]
    pub unknown: Vec<String>,
    /// The condition of the cluster.
    pub cluster: ClusterSummary,
    /// The newest changes of keys, as `/v1/cluster/history` returns them, without those of [`crate::kv::NOTIFICATIONS_KEY`].
    #[serde(default)]
    pub changes: Vec<KeyChange>,
}

/// Something that the client may not see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenByAcl {
    /// In words: "services", "some hosts".
    pub what: String,
    /// The missing permission, such as `service:read`.
    pub right: String,
}

/// Something that fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stays the same as long as the problem lasts.
    pub id: String,
    /// The kind of thing that fails.
    pub kind: ProblemKind,
    /// Why it is a problem; `None`: the server is older and sends no reason, or it is newer and sends an unknown one.
    #[serde(default, deserialize_with = "ProblemReason::deserialize_known")]
    pub reason: Option<ProblemReason>,
    /// How bad it is.
    pub severity: Severity,
    /// The name of the service, host or member; empty: the problem concerns the whole cluster.
    pub name: String,
    /// The hosts on which something fails, not all if there are many.
    pub hosts: Vec<String>,
    /// The number of service instances that do not work.
    pub count: u64,
    /// The number of all instances of the service, or on the host.
    pub total: u64,
    /// The last output of a check that fails; empty: there is none.
    pub output: String,
    /// The time since which it fails, in milliseconds since 1970; `null`: it is unknown.
    pub since: Option<u64>,
    /// The problem in one sentence.
    pub text: String,
    /// The reason and the next step.
    #[serde(flatten)]
    pub explanation: Explanation,
}

/// What an operator needs to know about a problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// What fails, on which hosts, and what else fails for this reason.
    pub title: String,
    /// The reason: the last line of the output, or the reason that an operator gave for the maintenance; empty: it is unknown.
    pub cause: String,
    /// The next step for an operator, in one line.
    pub next: String,
    /// The same step, with the command apart from the words.
    pub step: NextStep,
    /// The file name of the runbook.
    pub runbook: String,
    /// The id of the problem that explains this one, such as that of a silent host; `null`: this problem is a cause itself.
    pub explained_by: Option<String>,
    /// The number of problems that this one explains.
    pub explains: u64,
}

impl Problem {
    /// Creates a problem that concerns the whole cluster.
    pub fn new(id: String, reason: ProblemReason, severity: Severity, text: String) -> Problem {
        Problem {
            id,
            kind: reason.kind(),
            reason: Some(reason),
            severity,
            name: String::new(),
            hosts: Vec::new(),
            count: 0,
            total: 0,
            output: String::new(),
            since: None,
            text,
            explanation: Explanation::default(),
        }
    }
}

/// How bad a problem is, beginning with the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Critical,
    /// Everything works, with less in reserve.
    Warning,
}

impl Severity {
    /// Returns the spelling in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        }
    }
}

/// The condition of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// The id of the cluster, a UUID; `null`: the client may not read it.
    pub id: Option<String>,
    /// The name of its datacenter.
    pub name: String,
    /// The number of members.
    pub members: u64,
    /// The number of members that answer and are caught up.
    pub working: u64,
    /// The number of members that may still fail before the cluster stops.
    pub may_fail: u64,
    /// The name of the leader; `null`: there is none, or the client may not read it.
    pub leader: Option<String>,
    /// The time of the last reported backup, in milliseconds since 1970; `null`: there is none, or the client may not read it.
    pub last_backup: Option<u64>,
    /// The time of the last backup that was restored as a test.
    pub last_backup_test: Option<u64>,
    /// Whether all reported backups are on the disks of the servers. Absent if not, or if the client may not read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups_only_on_servers: bool,
    /// The mode of access control.
    pub acl: Mode,
    /// The links with other datacenters. Absent if there are none, or the client may not read them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkInfo>,
}
