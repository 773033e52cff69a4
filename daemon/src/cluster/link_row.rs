//! Changes the row with the links between this cluster and another one.

use konsul_replication::raft::{Consensus, Consistency, ProposeError, ReadError};
use konsul_state::{AuditEvent, Link, StateError, WriteLink};
use std::time::Duration;
use tokio::time::timeout;

/// How often a change is tried, because several servers may store new addresses at the same time.
const ATTEMPTS_MAX: usize = 5;
/// How long this node may take to apply the change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The remedy for two datacenters with one name.
pub const RENAME_ADVICE: &str = "set `datacenter` in the section [http] of /etc/konsul/konsul.toml on each of its \
                                 servers, and run `sudo systemctl restart konsul` on one server at a time. Tokens, \
                                 policies and DNS names that contain the former name have to change with it";

/// The reason why a link was not changed.
#[derive(Debug, thiserror::Error)]
pub enum LinkChangeError {
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Lets `edit` change the row of a datacenter, or an empty row for a new one. Returns when this node has applied the change.
pub async fn change(
    consensus: &Consensus,
    datacenter: &str,
    event: Option<AuditEvent<'_>>,
    edit: impl Fn(&mut Link) -> Result<(), String>,
) -> Result<(), LinkChangeError> {
    for _ in 0..ATTEMPTS_MAX {
        let permit = consensus.permit(Consistency::Strong).await?;
        let row = consensus.view(&permit)?.link(datacenter)?;
        let index = row.as_ref().map_or(0, |row| row.modify_index.get());
        let before = match row {
            Some(row) => row.value,
            None => Link { datacenter: datacenter.to_owned(), ..Link::default() },
        };
        let mut link = before.clone();
        edit(&mut link).map_err(LinkChangeError::Refused)?;
        if link == before {
            return Ok(());
        }
        let written = consensus.propose(&WriteLink { link, index, event }).await?;
        if written.outcome {
            // The change is committed in any case.
            timeout(APPLY_TIMEOUT, consensus.watches().until_applied(written.index)).await.unwrap_or(());
            return Ok(());
        }
    }
    Err(LinkChangeError::Refused("other clients change this link at the same time; try again".to_owned()))
}

/// Returns whether the name of this row already stands for another cluster.
pub fn is_of_other_cluster(link: &Link, cluster_id: [u8; 16]) -> bool {
    link.cluster_id != cluster_id && (link.outgoing.is_some() || link.incoming.is_some())
}
