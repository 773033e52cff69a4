//! The record of how this cluster was formed. With it, every member can say for good that a bootstrap token was used.

use super::token::TokenId;
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields};

const RECORD_KEY: &[u8] = b"origin";
const FORMAT_VERSION: u8 = 1;
/// The creator of a bootstrap token in the list of join tokens.
pub(super) const BOOTSTRAP_TOKEN_CREATOR: &str = "bootstrap";

/// How a cluster was formed. Clusters of static peers have no such record, and neither have those that 1.0.0 or earlier formed with `init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The id of the bootstrap token; `None`: it was formed with `init`.
    pub bootstrap_token_id: Option<[u8; 8]>,
    /// The number of voters that the cluster needs before it serves its first client; 0: it has had them.
    pub awaited_voters: usize,
}

fields!(Origin { bootstrap_token_id, awaited_voters });

/// The reason why the record was not written.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    #[error("read how the cluster was formed")]
    Read(#[from] StateError),
    #[error("record how the cluster was formed")]
    Write(#[from] ProposeError),
}

impl Origin {
    pub const INIT: Origin = Origin { bootstrap_token_id: None, awaited_voters: 0 };

    /// Reads the record, with the index of its last change.
    pub fn read(view: &View) -> Result<Option<(Origin, u64)>, StateError> {
        let Some((record, index)) = view.cluster_record(RECORD_KEY)? else { return Ok(None) };
        let origin = decode_versioned(FORMAT_VERSION, "origin", record);
        let origin = origin.map_err(|source| StateError::DamagedRecord { table: "records", source })?;
        Ok(Some((origin, index.get())))
    }

    /// Returns the origin as far as the state shows it. Releases up to 1.0.0 only list the bootstrap token, and delete it after its expiry.
    pub fn find(view: &View) -> Result<Option<Origin>, StateError> {
        if let Some((origin, _)) = Origin::read(view)? {
            return Ok(Some(origin));
        }
        let mut tokens = view.join_tokens()?.into_iter();
        let listed =
            tokens.find(|token| token.created_by == BOOTSTRAP_TOKEN_CREATOR && token.client_address.is_empty());
        Ok(listed.map(|token| Origin { bootstrap_token_id: Some(token.id), awaited_voters: 0 }))
    }

    pub(super) fn is_token(&self, id: TokenId) -> bool {
        self.bootstrap_token_id == Some(id.bytes())
    }

    /// Writes the record, unless it has changed since `index`.
    pub async fn write_if_unchanged(&self, consensus: &Consensus, index: u64) -> Result<(), ProposeError> {
        let value = encode_versioned(FORMAT_VERSION, self);
        consensus.propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await.map(drop)
    }
}

/// Returns whether the cluster still waits for a majority of the nodes of its bootstrap token.
pub fn is_incomplete(consensus: &Consensus) -> bool {
    match consensus.state().view().and_then(|view| Origin::read(&view)) {
        Ok(record) => record.is_some_and(|(origin, _)| origin.awaited_voters > 0),
        Err(error) => {
            tracing::warn!(error = chain(&error), "cannot read how the cluster was formed");
            true
        }
    }
}

/// Writes the record of a cluster that an earlier release has formed, before the cluster deletes its bootstrap token.
pub async fn record_if_missing(consensus: &Consensus) -> Result<(), OriginError> {
    let unrecorded_origin = {
        let view = consensus.state().view()?;
        if Origin::read(&view)?.is_some() { None } else { Origin::find(&view)? }
    };
    if let Some(origin) = unrecorded_origin {
        origin.write_if_unchanged(consensus, 0).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_record_do_not_change() {
        let origin = Origin { bootstrap_token_id: Some(*b"abcdefg2"), awaited_voters: 2 };
        assert_eq!(encode_versioned(FORMAT_VERSION, &origin), b"\x01\x01abcdefg2\x02");
        assert_eq!(encode_versioned(FORMAT_VERSION, &Origin::INIT), [1, 0, 0]);
    }
}
