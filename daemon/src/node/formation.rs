//! Writes the first entries of a new cluster. A founder that is interrupted continues at its next start.

use super::NodeError;
use crate::audit::Requester;
use crate::cluster::forming::access;
use crate::cluster::forming::bootstrap_token::{self, Founding};
use crate::cluster::origin::{Origin, OriginError};
use konsul_replication::clock::Clock;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use konsul_state::{AdmitMember, VERSION_MAX};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How this node forms its cluster.
pub(super) struct Formation {
    /// Whether the log was empty at this start.
    pub(super) is_first_start: bool,
    /// Set if a bootstrap token has made this node the founder, and the cluster is not complete yet.
    pub(super) founding: Option<Founding>,
    /// The client that has requested the cluster from this process.
    pub(super) requester: Option<Requester>,
    /// The value of `cluster.open`.
    pub(super) is_configured_open: bool,
    pub(super) clock: Clock,
}

impl Formation {
    /// Returns when the entries are committed. Returns at once on other nodes, and at later starts.
    pub(super) async fn complete(&self, consensus: &Consensus, stop: &CancellationToken) -> Result<(), NodeError> {
        while let Err(error) = self.try_complete(consensus).await {
            tracing::warn!(error = chain(&error), "cannot record the formation of the cluster yet");
            stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await.ok_or(NodeError::StoppedBeforeJoin)?;
        }
        Ok(())
    }

    /// Writes those of the first entries that this node is responsible for: the cluster id, its access control, and
    /// last the origin of the cluster (a bootstrap token, or the request of a client).
    async fn try_complete(&self, consensus: &Consensus) -> Result<(), OriginError> {
        if consensus.identity().is_founder && !consensus.membership().is_cluster_formed() {
            self.create_cluster(consensus).await?;
        }
        match &self.founding {
            Some(founding) => {
                bootstrap_token::register(consensus, &founding.token, self.clock.wall().as_millis()).await?
            }
            None if self.is_first_start && self.requester.is_some() => {
                Origin::INIT.write_if_unchanged(consensus, 0).await?
            }
            None => {}
        }
        Ok(())
    }

    /// The admission of the founder comes last, so a cluster without its access control never counts as formed, and serves no client.
    async fn create_cluster(&self, consensus: &Consensus) -> Result<(), OriginError> {
        let membership = consensus.membership();
        let version = self.founding.as_ref().map_or(VERSION_MAX, |founding| founding.cluster_version);
        let index = membership.write_cluster_id(version).await?;
        consensus.watches().until_applied(index).await;
        // After a crash, the state may have been behind the log. An existing cluster keeps its mode.
        if membership.is_cluster_formed() {
            return Ok(());
        }
        if self.is_configured_open || self.requester.as_ref().is_some_and(|requester| requester.wants_open_cluster) {
            access::confirm_open(consensus).await?;
        } else {
            access::close(consensus, version).await?;
        }
        let founder = consensus.identity();
        consensus.propose(&AdmitMember { requested_id: founder.node_id, name: &founder.name }).await?;
        Ok(())
    }
}
