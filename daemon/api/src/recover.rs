//! Recovery after the permanent loss of a majority of the voters: the state of each stopped node, the plan, and the result.

use crate::archive::ArchivedMember;
use serde::{Deserialize, Serialize};

/// A position in the log. Positions are ordered by term first, so the node with the greater one has the more recent log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the log entry.
    pub term: u64,
    /// The index of the log entry.
    pub index: u64,
}

/// The state of a stopped node, as read from its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedNode {
    /// The data directory.
    pub data_dir: String,
    /// The name of the node; empty: the node was never a member, or its log is damaged.
    pub name: String,
    /// The id of the node.
    pub node_id: u64,
    /// The id of its cluster, a UUID.
    pub cluster_id: String,
    /// The epoch of the cluster, as far as this node knows.
    pub epoch: u32,
    /// The highest term that the node knows.
    pub term: u64,
    /// The position of its last log entry.
    pub last: LogPosition,
    /// The highest index that the node recorded as committed. Later entries may be committed as well.
    pub committed: u64,
    /// The index of the last log entry in its newest intact snapshot.
    pub snapshot: u64,
    /// The newest membership that the node knows.
    pub members: Vec<ArchivedMember>,
    /// The reason why its data is unusable; `null`: the data is usable.
    pub damage: Option<String>,
    /// The reason why the node does not start after an earlier recovery that excluded it; `null`: it can start.
    pub left_behind: Option<String>,
}

/// The plan of a recovery: the node that continues, and the data that may be lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverPlan {
    /// The id of the cluster, a UUID.
    pub cluster_id: String,
    /// The epoch of the cluster.
    pub epoch: u32,
    /// The node that continues as the only member.
    pub survivor: StoppedNode,
    /// Every examined node. The node with the most recent log comes first.
    pub nodes: Vec<StoppedNode>,
    /// The voters for which no usable data was found.
    pub missing: Vec<String>,
    /// The number of voters that form a majority.
    pub majority: u64,
    /// Warnings about possible data loss, for operators.
    pub warnings: Vec<String>,
}

/// The replies that a member collects from the other members before a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreRecoverySurvey {
    /// The data directory of the asking node.
    pub data_dir: String,
    /// The id of its cluster, a UUID.
    pub cluster_id: String,
    /// Its node id.
    pub node_id: u64,
    /// Its recovery epoch.
    pub epoch: u32,
    /// Whether its cluster has a sealing key, and its host has none.
    pub lacks_sealing_key: bool,
    /// The space that its disk lacks for a copy of its log.
    #[serde(default)]
    pub missing_bytes: u64,
    /// The other members.
    pub members: Vec<SurveyedMember>,
}

/// A member that was asked before a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedMember {
    /// The name of the member.
    pub name: String,
    /// Whether it votes, as far as the asking node knows.
    pub voter: bool,
    /// Its reply.
    pub reply: SurveyReply,
}

/// The reply of a member, or the reason why there is none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyReply {
    /// It runs in the epoch of the asking node, and its log ends here.
    Runs(LogPosition),
    /// It runs in a newer epoch, or in that of another take-over, so the cluster was recovered already.
    NewerEpoch,
    /// It runs in an older epoch, and stops when it reaches the asking node.
    OlderEpoch,
    /// It reports that the cluster has removed the asking node.
    Removed,
    /// It runs, but cannot be asked, because its certificate or that of the asking node has expired.
    Expired,
    /// A node runs there, but the handshake fails for this reason. It may be the member.
    HandshakeFailed(String),
    /// Its host may be up, but no member answers there, for this reason.
    Silent(String),
    /// Its host cannot be reached, for this reason.
    Unreachable(String),
}

/// The result of recovering a node's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverResponse {
    /// The node that is now the only voter.
    pub name: String,
    /// The id of the node.
    pub node_id: u64,
    /// The id of the cluster, a UUID. It is unchanged.
    pub cluster_id: String,
    /// The new epoch of the cluster.
    pub epoch: u32,
    /// The position of the log entry that makes this node the only voter.
    pub entry: LogPosition,
    /// The directory with a copy of the previous data.
    pub backup: String,
}

/// The node sets its data aside at its next start, and joins with the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinResponse {
    /// The name of the node.
    pub name: String,
    /// Its data directory, which also keeps the former data.
    pub data_dir: String,
    /// The writes in the former data that the cluster does not have.
    pub discarded: DiscardedWrites,
}

/// The writes of clients that a node has in its log, and that the cluster which it joins does not have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardedWrites {
    /// Their number.
    pub count: u64,
    /// The file that lists them; `null` if the count is 0.
    pub file: Option<String>,
    /// The reason why there may be more; `null`: the list is complete.
    pub incomplete: Option<String>,
}
