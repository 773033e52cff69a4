//! The catalog of a member, for the checks that it runs.

use crate::checks::{
    Catalog, CatalogError, CatalogSubscription, RowSelection, WriteOutcome, subscribe, subscribe_to_health,
};
use futures_util::future::BoxFuture;
use konsul_replication::raft::{Consensus, Consistency, ProposeError, ReadError, node_uuid};
use konsul_state::{CatalogWrite, HostRows, Node, StateError, View};
use std::time::Duration;

/// How long this node may take to apply a committed write. It takes milliseconds, unless this node is far behind.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The catalog of a node that holds the replicated state.
pub struct LocalCatalog {
    consensus: Consensus,
    writes_only_as_leader: bool,
}

impl LocalCatalog {
    pub(super) fn of_host(consensus: Consensus) -> LocalCatalog {
        LocalCatalog { consensus, writes_only_as_leader: false }
    }

    /// Returns the catalog for the results of external checks. A leader that is cut off sees every such check fail, and its write would
    /// otherwise wait for the next leader.
    pub fn of_leader(consensus: Consensus) -> LocalCatalog {
        LocalCatalog { consensus, writes_only_as_leader: true }
    }

    /// Waits until a majority has confirmed that this node still leads.
    async fn confirm_leadership(&self) -> Result<(), CatalogError> {
        self.consensus.permit(Consistency::Strong).await.map_err(|error| CatalogError::Unavailable(error.into()))?;
        if self.consensus.leading_term().is_none() {
            return Err(CatalogError::Unavailable("this node no longer leads".into()));
        }
        Ok(())
    }

    /// Rows of this host are written through this node, and each write waits until this node has applied it. Its own state is therefore
    /// sufficient, and checks continue without a leader.
    async fn read<T>(&self, read: impl FnOnce(&View) -> Result<T, StateError>) -> Result<T, CatalogError> {
        let permit = self.consensus.permit(Consistency::Stale).await;
        let view = permit.and_then(|permit| self.consensus.view(&permit));
        let rows = view.and_then(|view| read(&view).map_err(|source| ReadError::StateUnreadable { source }));
        rows.map_err(|error| CatalogError::Unavailable(error.into()))
    }
}

impl Catalog for LocalCatalog {
    fn host<'c>(&'c self, name: &'c str) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(self.read(move |view| view.host_rows(name)))
    }

    fn selected_rows<'c>(
        &'c self,
        name: &'c str,
        part: &'c RowSelection,
    ) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(self.read(move |view| part.read(view, name)))
    }

    fn is_own_row(&self, node: &Node<'_>) -> bool {
        let identity = self.consensus.identity();
        node.id.eq_ignore_ascii_case(&node_uuid(identity.cluster_id, identity.node_id))
    }

    fn has_leader(&self) -> bool {
        self.consensus.leader_contact().is_leader_known
    }

    fn write<'c>(&'c self, write: &'c CatalogWrite<'c>) -> BoxFuture<'c, Result<WriteOutcome, CatalogError>> {
        Box::pin(async move {
            if self.writes_only_as_leader {
                self.confirm_leadership().await?;
            }
            let committed = self.consensus.propose(write).await.map_err(|error| match error {
                ProposeError::NotApplied(refused) => CatalogError::Refused(refused),
                ProposeError::NotCommitted(error) => CatalogError::Unavailable(error.into()),
            })?;
            let applied = self.consensus.watches().until_applied(committed.index);
            if tokio::time::timeout(APPLY_TIMEOUT, applied).await.is_err() {
                let index = committed.index.get();
                tracing::warn!(index, "a change of the catalog is committed and not yet seen here");
            }
            Ok(WriteOutcome { row_existed: committed.outcome, index: committed.index })
        })
    }

    fn watch_host(&self, host: &str) -> Box<dyn CatalogSubscription> {
        subscribe(self.consensus.watches(), host)
    }

    fn watch_health(&self, host: &str, service: Option<&str>) -> Box<dyn CatalogSubscription> {
        subscribe_to_health(self.consensus.watches(), host, service)
    }
}
