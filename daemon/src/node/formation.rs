//! Writes the first entries of a new cluster. A founder that is interrupted continues at its next start.

use super::NodeError;
use crate::audit::Requester;
use crate::clock::Clock;
use crate::cluster::forming::bootstrap_token::{self, Founding};
use crate::cluster::origin::{Origin, OriginError};
use crate::http::HostContext;
use crate::raft::Consensus;
use crate::telemetry::chain;
use konsul_state::{AclWrite, VERSION_MAX};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How this node forms its cluster.
pub(super) struct Formation<'a> {
    /// Whether the log was empty at this start.
    pub(super) is_first_start: bool,
    /// Set if a bootstrap token has made this node the founder, and the cluster is not complete yet.
    pub(super) founding: Option<Founding>,
    /// The client that has requested the cluster from this process.
    pub(super) requester: Option<Requester>,
    pub(super) host: &'a HostContext,
    pub(super) clock: Clock,
}

impl Formation<'_> {
    /// Returns when the entries are committed. Returns at once on other nodes, and at later starts.
    pub(super) async fn complete(&self, consensus: &Consensus, stop: &CancellationToken) -> Result<(), NodeError> {
        while let Err(error) = self.try_complete(consensus).await {
            tracing::warn!(error = chain(&error), "cannot record the formation of the cluster yet");
            stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await.ok_or(NodeError::StoppedBeforeJoin)?;
        }
        Ok(())
    }

    /// Writes those of the first entries that this node is responsible for: the cluster id, the restriction to local administration, and
    /// last the origin of the cluster (a bootstrap token, or the request of a client).
    async fn try_complete(&self, consensus: &Consensus) -> Result<(), OriginError> {
        if consensus.identity().is_founder && !consensus.membership().is_cluster_formed() {
            let version = self.founding.as_ref().map_or(VERSION_MAX, |founding| founding.cluster_version);
            consensus.membership().write_cluster_id(version).await?;
        }
        let is_new = self.is_first_start || self.founding.is_some();
        if is_new && self.wants_local_admin_only() && Origin::read(&consensus.state().view()?)?.is_none() {
            consensus.propose(&AclWrite::LocalAdminOnly(true)).await?;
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

    /// Returns whether the cluster is administered only on its hosts, until access control is enabled. That needs an admin socket.
    fn wants_local_admin_only(&self) -> bool {
        match (&self.requester, &self.founding) {
            (Some(requester), _) => requester.used_admin_socket,
            (None, Some(founding)) => {
                founding.token.is_local_admin_only() && self.host.admin_sockets().next().is_some()
            }
            (None, None) => false,
        }
    }
}
