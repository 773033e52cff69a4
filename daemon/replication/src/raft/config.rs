//! The configuration of consensus, and its translation for openraft.

use crate::raft_types::TypeConfig;
use konsul_api::time::millis;
use openraft::error::{InitializeError, RaftError};
use openraft::{Config, ConfigError, SnapshotPolicy, StepDownPolicy};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The configuration of consensus. Every duration is derived from `raft.timing`.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    pub heartbeat: Duration,
    pub election_min: Duration,
    /// This is also the duration of the leader's lease.
    pub election_max: Duration,
    /// The time for which a request waits while there is no leader.
    pub leader_wait: Duration,
    /// The time after which the outcome of a write is reported as unknown.
    pub propose_timeout: Duration,
    pub inflight_bytes_max: usize,
    pub command_bytes_max: usize,
    /// Upper bound of the entries in one replication message.
    pub entries_per_append_max: u64,
    /// A snapshot is built after this many entries, or after a quarter of the number of keys if that is more.
    pub snapshot_entries: u64,
    /// Entries that stay in the log although a snapshot has them, so that a follower that was away for a while needs no snapshot.
    pub keep_entries: u64,
    /// The limit in bytes, or the size of the state if that is more. A snapshot is also built after this many bytes of log.
    pub keep_bytes: u64,
    /// The addresses of members in the configuration, by name. They are tried when a member is not at its address in the membership.
    pub address_hints: HashMap<String, String>,
}

/// Timing of elections: `heartbeat * 2 <= election_min <= election_max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Timing {
    /// For nodes in one local network.
    pub const LAN: Timing = Timing::from_millis(75, 250, 350);
    /// For nodes in several locations.
    pub const WAN: Timing = Timing::from_millis(375, 1250, 1750);

    const fn from_millis(heartbeat: u64, election_min: u64, election_max: u64) -> Timing {
        Timing {
            heartbeat: Duration::from_millis(heartbeat),
            election_min: Duration::from_millis(election_min),
            election_max: Duration::from_millis(election_max),
        }
    }
}

/// The settings of [`RaftConfig`] that the running parts need.
#[derive(Debug, Clone)]
pub(super) struct RuntimeSettings {
    /// The time for which a leader may answer after an acknowledgement.
    pub(super) lease: Duration,
    pub(super) leader_wait: Duration,
    pub(super) propose_timeout: Duration,
    pub(super) command_bytes_max: usize,
    pub(super) snapshot_entries: u64,
    pub(super) keep_entries: u64,
    pub(super) keep_bytes: u64,
}

/// The reason why consensus cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the raft timing is not valid")]
    InvalidTiming {
        #[source]
        source: ConfigError,
    },
    #[error("start the raft core")]
    RaftCore {
        #[source]
        source: Box<RaftError<TypeConfig, ConfigError>>,
    },
    #[error("form the cluster")]
    FormCluster {
        #[source]
        source: Box<RaftError<TypeConfig, InitializeError<TypeConfig>>>,
    },
}

impl RuntimeSettings {
    pub(super) fn from_config(config: &RaftConfig) -> RuntimeSettings {
        RuntimeSettings {
            lease: config.election_max,
            leader_wait: config.leader_wait,
            propose_timeout: config.propose_timeout,
            command_bytes_max: config.command_bytes_max,
            snapshot_entries: config.snapshot_entries,
            keep_entries: config.keep_entries,
            keep_bytes: config.keep_bytes,
        }
    }
}

impl RaftConfig {
    /// Returns the configuration for openraft.
    pub fn to_openraft(&self, cluster: &str) -> Result<Arc<Config>, StartError> {
        let core = Config {
            cluster_name: cluster.to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            heartbeat_min_interval: Some(0),
            max_payload_entries: self.entries_per_append_max,
            max_append_entries: Some(4096),
            api_channel_size: Some(4096),
            // While the state waits for space on a full disk, the core must not wait for it. By the time that this many commits are queued,
            // the node accepts no more entries.
            state_machine_channel_size: Some(1 << 16),
            // Snapshots are triggered by `tracker`, which knows how large the state is.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: 4096,
            replication_lag_threshold: 1000,
            install_snapshot_timeout: 60_000,
            // openraft would fall silent in each gap of the lease. `quorum_contact` decides that instead.
            quorum_loss_probe_interval: None,
            enable_pre_vote: Some(true),
            // A restarted leader has to win an election again.
            enable_leader_restore: Some(false),
            // Elections are off until this node may campaign: see `tracker::campaign`.
            enable_elect: false,
            removed_leader_step_down: StepDownPolicy::After(millis(self.heartbeat)),
            ..Config::default()
        };
        core.validate().map(Arc::new).map_err(|source| StartError::InvalidTiming { source })
    }
}
