//! The metrics of consensus.

use super::super::proposer::Proposer;
use super::super::replica::{LogEndHistory, Replica};
use crate::metrics::PeerProgress;
use crate::raft_types::{LogId, TypeConfig};
use crate::storage::StorageUsage;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_state::VERSION_MAX;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The unit of the metrics, whatever the page size of this machine is.
const PAGE_BYTES: u64 = 4096;

/// Sets the gauges of this node, and on the leader also those of its peers. Cheap to clone.
#[derive(Clone)]
pub(in crate::raft) struct Gauges {
    pub(in crate::raft) replica: Arc<Replica>,
    pub(in crate::raft) proposer: Proposer,
    pub(in crate::raft) log_ends: Arc<Mutex<LogEndHistory>>,
}

impl Gauges {
    /// Returns the used and free space in the files of this node. A value that cannot be read now is read in the next round.
    pub(super) fn file_usage(&self) -> StorageUsage {
        StorageUsage {
            log: self.replica.storage.log.file_use(),
            state: self.replica.state().file_use().unwrap_or_default(),
            state_bytes_max: self.replica.state().bytes_max(),
            log_waits_for_space: self.replica.storage.log.waits_for_space(),
            state_waits_for_space: self.replica.state().waits_for_space(),
        }
    }

    /// Updates the gauges before a scrape: values of this node are current, values of peers at most half a second old.
    pub(in crate::raft) fn update(&self) {
        let now = self.replica.raft.metrics().borrow_watched().clone();
        self.set_from_raft_metrics(&now);
        let now_ms = self.replica.clock.wall().as_millis();
        if let Ok(tokens) = self.replica.state().view().and_then(|view| view.join_tokens()) {
            let open = tokens.iter().filter(|token| !token.is_unusable(now_ms)).count();
            self.replica.metrics.membership.valid_join_tokens.set(to_u64(open));
        }
    }

    pub(super) fn set_from_raft_metrics(&self, now: &RaftMetrics<TypeConfig>) {
        let raft = &self.replica.metrics.raft;
        let storage = &self.replica.metrics.storage;
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let membership = now.membership_config.membership();
        raft.term.set(now.current_term);
        raft.voters.set(to_u64(membership.voter_ids().count()));
        raft.members.set(to_u64(membership.nodes().count()));
        raft.last_log_index.set(now.last_log_index.unwrap_or(0));
        raft.commit_index.set(index(now.local_committed));
        raft.applied_index.set(index(now.last_applied));
        raft.snapshot_index.set(index(now.snapshot));
        raft.state_digest_index.set(self.replica.state().newest_digest().map_or(0, |taken| taken.index.get()));
        raft.unapplied_entries.set(index(now.local_committed).saturating_sub(index(now.last_applied)));
        raft.progress_wait_seconds.set(self.replica.progress().oldest_entry_wait.as_secs_f64());
        raft.inflight_bytes.set(to_u64(self.proposer.in_flight_bytes()));
        raft.has_quorum.set(u64::from(self.replica.leader_contact().is_leader_known));
        raft.is_leader.set(u64::from(self.replica.leader_contact().is_leader));
        let files = self.file_usage();
        storage.log_size_bytes.set(files.log.used_bytes);
        storage.log_free_pages.set(files.log.free_bytes / PAGE_BYTES);
        storage.state_free_pages.set(files.state.free_bytes / PAGE_BYTES);
        storage.peak_readers.set(self.replica.state().peak_readers());
        self.replica.metrics.membership.supported_version_max.set(u64::from(VERSION_MAX));
        if let Ok(version) = self.replica.cluster_version() {
            self.replica.metrics.membership.cluster_version.set(u64::from(version));
        }
        storage.map_used_bytes.set(files.state.used_bytes);
        storage.map_bytes.set(files.state_bytes_max);
        if let Ok(keys) = self.replica.state().view().and_then(|view| view.key_count()) {
            storage.kv_keys.set(keys);
        }
        if let Ok(sessions) = self.replica.state().view().and_then(|view| view.session_count()) {
            self.replica.metrics.sessions.count.set(sessions);
        }
    }

    /// Returns how long a member is behind whose log ends with this index, at least. `None`: this node has not seen the log grow beyond it.
    pub(in crate::raft) fn lag_time(&self, index: u64) -> Option<Duration> {
        lock(&self.log_ends).lag_time(self.replica.clock.now(), index)
    }

    /// Records where the log ends now. From that history, sets the age of the oldest entry and the lag of each member.
    pub(super) fn set_peer_gauges(&self, raft_metrics: &RaftMetrics<TypeConfig>) {
        let now = self.replica.clock.now();
        let log_end = raft_metrics.last_log_index.unwrap_or(0);
        let mut ends = lock(&self.log_ends);
        ends.record(now, log_end);
        let purged = raft_metrics.purged.map_or(0, |id| id.index);
        let age_of_entry_after = |index| ends.lag_time(now, index).unwrap_or_default();
        self.replica.metrics.raft.log_oldest_age_seconds.set(age_of_entry_after(purged).as_secs_f64());
        let members = self.replica.status().members.into_iter();
        let progress = members.map(|member| {
            // Until a member has answered this leader, it seems to lack the whole log.
            let lag_entries = member.last_contact.and(member.lag_entries);
            PeerProgress {
                node_id: member.peer.id,
                lag_entries,
                lag_time: lag_entries.map(|lag| age_of_entry_after(log_end.saturating_sub(lag))),
                last_contact: member.last_contact,
            }
        });
        self.replica.metrics.raft.set_peer_progress(&progress.collect::<Vec<_>>());
    }
}
