//! Creates the CA of a new cluster, and the certificate of its first node.

use super::files::{IdentityError, IdentityFiles};
use crate::cluster::ca::{
    self, Ca, CaError, CaRecord, IssueTimeAndLifetime, RotationStage, SealingError, SealingKey, SealingKeys, Subject,
};
use konsul_replication::tls::TlsCredentials;

/// The reason why no CA was created.
#[derive(Debug, thiserror::Error)]
pub enum CreateCaError {
    #[error("create the certificate authority of the new cluster")]
    Ca(#[from] CaError),
    #[error("create its sealing key")]
    Sealing(#[from] SealingError),
    #[error("write it")]
    Store(#[from] IdentityError),
}

/// A new CA, and the certificate that it signed for the first node.
pub(super) struct NewCa {
    pub(super) record: CaRecord,
    pub(super) node_tls_credentials: TlsCredentials,
}

/// Creates both in memory. Only the sealing key is on disk when this returns.
pub(super) fn generate(
    keys: &mut SealingKeys,
    first: &Subject,
    term: IssueTimeAndLifetime,
) -> Result<NewCa, CreateCaError> {
    let cluster_id = first.member.cluster_id;
    let sealing_key = match keys.newest() {
        Some(newest) => newest.clone(),
        None => {
            let fresh = SealingKey::create()?;
            keys.add(fresh.clone())?;
            fresh
        }
    };
    let ca = Ca::create(cluster_id, term.now_ms)?;
    let record = CaRecord::for_new_cluster(ca.seal(cluster_id, (1, RotationStage::Active), &sealing_key, None)?);
    let (key, csr) = ca::new_csr()?;
    let chain = vec![ca.issue(&csr, first, term)?];
    let node_tls_credentials =
        TlsCredentials { chain, key: key.into(), roots: record.roots(), cross_signed: Vec::new() };
    Ok(NewCa { record, node_tls_credentials })
}

/// Creates the CA of a new cluster and the certificate of its first node. When this returns, everything is on disk:
/// the sealing key, the sealed CA (until the replicated state contains it, see [`super::CertificateRenewer`]) and the identity.
/// After a crash this can be repeated from the beginning.
pub fn create_ca(
    files: &IdentityFiles,
    keys: &mut SealingKeys,
    first: &Subject,
    term: IssueTimeAndLifetime,
) -> Result<TlsCredentials, CreateCaError> {
    let NewCa { record, node_tls_credentials } = generate(keys, first, term)?;
    files.store_pending_ca(&record)?;
    files.store(&node_tls_credentials)?;
    Ok(node_tls_credentials)
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_replication::tls::{CertInfo, MemberId};
    use std::time::Duration;

    #[test]
    fn a_new_ca_is_stored_completely_with_its_key_sealed() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        let mut keys = SealingKeys::in_data_dir(dir.path()).unwrap();
        let first = Subject {
            member: MemberId { cluster_id: [7; 16], node_id: 1 },
            name: "n1".to_owned(),
            extra_host_names: Vec::new(),
        };
        let term = IssueTimeAndLifetime { now_ms: 1_800_000_000_000, lifetime: Duration::from_secs(3600) };
        let made = create_ca(&files, &mut keys, &first, term).unwrap();
        let record = files.load_pending_ca().unwrap().unwrap();
        let keys = SealingKeys::in_data_dir(dir.path()).unwrap();
        let sealing_key = keys.find(record.active().sealing_key_id).unwrap();
        let ca = Ca::unseal([7; 16], record.active(), sealing_key).unwrap();
        let kept = files.load().unwrap().unwrap();
        assert_eq!((&kept.chain, &kept.roots), (&made.chain, &vec![ca.certificate().clone()]));
        let issuer = CertInfo::parse(&kept.chain[0]).unwrap().issuer_key_id;
        assert_eq!(issuer, CertInfo::parse(ca.certificate()).unwrap().key_id);
    }
}
