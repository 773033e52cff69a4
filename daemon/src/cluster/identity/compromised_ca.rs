//! The record of the newest CA whose key was stolen.
//!
//! A CA does not expire, so a client that keeps trusting a stolen one stays open to the thief for good. The HTTPS port therefore omits the
//! cross-certificates of that CA and of earlier ones, which makes such a client fail. Agents still get them, and replace their CA.

use super::cluster_ca::{ClusterCa, ClusterCaError};
use crate::cluster::ca::CaRecord;
use konsul_state::{WriteClusterRecord, decode_versioned, encode_versioned};

const RECORD_KEY: &[u8] = b"ca-compromised";
const RECORD_VERSION: u8 = 1;

/// Records that all CAs before the one with this number are compromised.
pub async fn mark_compromised_before(ca: &ClusterCa, number: u64) -> Result<(), ClusterCaError> {
    let index = ca.consensus().state().view()?.cluster_record(RECORD_KEY)?.map_or(0, |(_, index)| index.get());
    let value = encode_versioned(RECORD_VERSION, &number);
    let written = ca.consensus().propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await?;
    if written.outcome { Ok(()) } else { Err(ClusterCaError::ConcurrentChange) }
}

/// Applies the record to the HTTPS port of this node.
pub(super) fn withhold_cross_certs(ca: &ClusterCa, record: &CaRecord) -> Result<(), ClusterCaError> {
    let view = ca.consensus().state().view()?;
    let Some((stored, _)) = view.cluster_record(RECORD_KEY)? else { return Ok(()) };
    let first_safe: u64 = decode_versioned(RECORD_VERSION, "record of compromised CAs", stored)?;
    // Each rotation since then has added one cross-certificate.
    let rotations = record.active().number.saturating_sub(first_safe);
    ca.tls().limit_api_cross_certs(usize::try_from(rotations).unwrap_or(usize::MAX));
    Ok(())
}
