//! Keeps a copy of what a member needs to contact its cluster. The original is in the log, and this copy is read only if that is damaged.

use crate::cluster::identity::{ClusterCa, ClusterCaError};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::raft::Consensus;
use konsul_replication::storage::Identity;
use konsul_replication::telemetry::chain;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::sync::CancellationToken;

/// The name in the data directory.
const MEMBER_FILE_NAME: &str = "member.json";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The content of the file. It needs no checksum, because the other members verify the identity in the handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberFile {
    pub(super) cluster_id: [u8; 16],
    pub(super) node_id: u64,
    pub(super) name: String,
    pub(super) epoch: u32,
    pub(super) stays_learner: bool,
    /// The hash of the public key of the cluster's CA; `None`: the cluster has no CA of its own.
    pub(super) pin: Option<[u8; 32]>,
    /// The peer addresses of the other members.
    pub(super) others: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("read the CA of the cluster")]
    Ca(#[from] ClusterCaError),
    #[error("encode the file")]
    Encode(#[from] serde_json::Error),
    #[error("write the file")]
    Write(#[from] DurableError),
    #[error("wait for the write")]
    Task(#[from] JoinError),
}

impl MemberFile {
    /// Returns `None` if there is no file. Versions before 0.5.0 write none.
    pub(super) fn load(data_dir: &Path) -> io::Result<Option<MemberFile>> {
        match std::fs::read(data_dir.join(MEMBER_FILE_NAME)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Writes the file whenever its content changes.
pub(super) struct MemberFileWriter {
    pub(super) consensus: Consensus,
    pub(super) ca: Option<ClusterCa>,
    pub(super) data_dir: PathBuf,
}

impl MemberFileWriter {
    /// Keeps the file current until `stop`, and then updates it one last time. Logs only the first failure of a series.
    pub(super) async fn run(self, stop: CancellationToken) {
        // A file that cannot be read is replaced.
        let mut written = MemberFile::load(&self.data_dir).ok().flatten();
        let mut is_failing = false;
        loop {
            let is_last = stop.is_cancelled();
            let updated = self.update(&mut written).await;
            if !is_failing && let Err(error) = &updated {
                tracing::warn!(error = chain(error), "cannot update {MEMBER_FILE_NAME}; this node retries");
            }
            is_failing = updated.is_err();
            if is_last {
                return;
            }
            stop.run_until_cancelled(next_tick(POLL_INTERVAL)).await;
        }
    }

    async fn update(&self, written: &mut Option<MemberFile>) -> Result<(), UpdateError> {
        let Some(current) = self.current_content()? else { return Ok(()) };
        if written.as_ref() == Some(&current) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&current)?;
        let path = self.data_dir.join(MEMBER_FILE_NAME);
        spawn_blocking(move || durable::write(&path, &bytes)).await??;
        *written = Some(current);
        Ok(())
    }

    /// Returns what the file should contain; `None`: this node does not know its own membership or the active CA yet.
    fn current_content(&self) -> Result<Option<MemberFile>, ClusterCaError> {
        let Identity { cluster_id, node_id, name, epoch, .. } = self.consensus.identity().clone();
        let members = self.consensus.status().members.into_iter().map(|member| member.peer);
        let others: Vec<String> =
            members.filter(|peer| peer.id != node_id).map(|peer| peer.info.peer_address).collect();
        let pin = match &self.ca {
            Some(ca) if !ca.tls().lacks_join_tokens() => {
                let Some(pin) = ca.active_ca_pin()? else { return Ok(None) };
                Some(pin)
            }
            // The cluster has no CA of its own.
            Some(_) | None => None,
        };
        if self.consensus.member(node_id).is_none() {
            return Ok(None);
        }
        let stays_learner = self.consensus.membership().stays_learner();
        Ok(Some(MemberFile { cluster_id, node_id, name, epoch, stays_learner, pin, others }))
    }
}
