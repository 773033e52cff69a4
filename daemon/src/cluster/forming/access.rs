//! The access control with which a cluster begins, and the record that an operator wants it open.

use konsul_replication::raft::{Consensus, ProposeError};
use konsul_state::{
    AclMode, AclToken, AclWrite, EnableAcl, StateError, VERSION_OF_SAFE_DEFAULTS, View, WriteClusterRecord,
};

/// The record has no content.
const OPEN_RECORD_KEY: &[u8] = b"confirmed-open";

/// Enforces access control in a new cluster of this version. No token exists afterwards, so only the admin socket can create one.
pub async fn close(consensus: &Consensus, cluster_version: u32) -> Result<(), ProposeError> {
    // A cluster that forms together with nodes of 1.1.0 lacks this setting, and grants nothing without a token.
    if cluster_version >= VERSION_OF_SAFE_DEFAULTS {
        consensus.propose(&AclWrite::LocalLookup(true)).await?;
    }
    consensus.propose(&EnableAcl { mode: AclMode::On, token: AclToken::anonymous() }).await.map(drop)
}

/// Records that an operator has chosen to run the cluster without access control.
pub async fn confirm_open(consensus: &Consensus) -> Result<(), ProposeError> {
    consensus.propose(&WriteClusterRecord { key: OPEN_RECORD_KEY, value: &[], index: 0 }).await.map(drop)
}

/// Returns whether [`confirm_open`] was ever called.
pub fn is_confirmed_open(view: &View) -> Result<bool, StateError> {
    Ok(view.cluster_record(OPEN_RECORD_KEY)?.is_some())
}
