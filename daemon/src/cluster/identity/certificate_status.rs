//! The state of a node's identity for operators: its certificate, the CA that signed it, and the encryption of connections.

use super::certificate_files::CertificateFiles;
use super::cluster_ca::ClusterCa;
use super::join_setup::JoinPrerequisites;
use super::validity::{expiry_warning, is_overdue, issued_expiry, validity_of_chain, why_not_valid_now};
use konsul_replication::clock::Clock;
use konsul_replication::peer::{Encryption, Pool};
use konsul_replication::tls::{CertInfo, PeerTls, Validity, exposed_secret};
use std::time::Duration;

/// The name under which a host records the fault of its certificate.
pub const CERTIFICATE_FAULT: &str = "certificate";

/// Reports the state of this node's identity. Cheap to clone.
#[derive(Clone)]
pub struct CertificateStatus {
    /// TLS of this node; `None`: its connections are not encrypted.
    pub tls: Option<PeerTls>,
    /// The cluster's CA; `None`: static peers that do not require TLS.
    pub ca: Option<ClusterCa>,
    /// The certificate files, if the operator provides them.
    pub cert_files: Option<CertificateFiles>,
    /// The setup for other nodes to join, if this node lacked it when it started.
    pub join_prerequisites: Option<JoinPrerequisites>,
    pub pool: Pool,
    pub clock: Clock,
}

/// This node's own certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnCertificate {
    /// Its validity is that of the whole chain.
    pub info: CertInfo,
    /// Number of the cluster's CA that signed it; `None`: an external CA did.
    pub ca_generation: Option<u64>,
    /// Time until it expires; zero if it has expired.
    pub expires_in: Duration,
}

impl CertificateStatus {
    /// Returns the certificate that this node presents, if it has one.
    pub fn certificate(&self) -> Option<OwnCertificate> {
        let presented = self.tls.as_ref()?.presented_credentials()?;
        let info = CertInfo { validity: validity_of_chain(&presented.chain)?, ..presented.leaf()? };
        let ca_generation = self.signing_generation(&info);
        let left_ms = info.validity.not_after_ms.saturating_sub(self.clock.wall().as_millis());
        Some(OwnCertificate { ca_generation, expires_in: Duration::from_millis(left_ms), info })
    }

    /// Returns the number of the cluster's CA that has signed this certificate, if one has.
    fn signing_generation(&self, certificate: &CertInfo) -> Option<u64> {
        let stored = self.ca.as_ref()?.read_record().ok()??;
        let signer = stored.record.generations().iter().find(|generation| {
            CertInfo::parse(&generation.certificate).is_ok_and(|ca| certificate.is_signed_by(&ca))
        })?;
        Some(signer.number)
    }

    /// Returns the encryption of the connections to that member; `None`: there is no connection, or it is this node.
    pub fn encryption(&self, node_id: u64) -> Option<Encryption> {
        self.pool.encryption(node_id)
    }

    /// Returns the reason why this node's certificate keeps it from working, if there is one. Three certificates are checked in turn: that
    /// of the files, that of the cluster's CA, and one that this node has replaced before it became valid.
    pub fn not_ready_reason(&self) -> Option<String> {
        let now_ms = self.clock.wall().as_millis();
        if let Some(files) = &self.cert_files
            && let Some(why) = files.not_valid_reason(now_ms)
        {
            return Some(why);
        }
        let premature_validity = self.ca.as_ref().and_then(ClusterCa::premature_cert_validity);
        if let Some(why) = why_not_valid_now(self.issued_validity()?, now_ms, RENEWAL_ADVICE) {
            return Some(why);
        }
        why_not_valid_now(premature_validity?, now_ms, SELF_ISSUED_CERT_ADVICE)
    }

    /// Returns problems that will stop this node from working unless an operator acts.
    pub fn warnings(&self) -> Vec<String> {
        let now_ms = self.clock.wall().as_millis();
        let mut warnings = Vec::new();
        warnings.extend(self.renewal_reason());
        if let Some(validity) = self.issued_validity()
            && now_ms < validity.not_after_ms
            && let Some(warning) = expiry_warning("this node's certificate", issued_expiry(validity), now_ms)
        {
            warnings.push(format!("{warning}; {RENEWAL_ADVICE}"));
        }
        if let Some(files) = self.tls.as_ref().and_then(PeerTls::file_config)
            && let Some(exposed) = exposed_secret("the private key", &files.key_file)
        {
            warnings.push(exposed.to_string());
        }
        if let Some(ca) = &self.ca
            && let Some(exposed) = exposed_secret("the sealing key", &ca.sealing_key_file())
        {
            warnings.push(exposed.to_string());
        }
        warnings
    }

    /// Returns the end of this node's certificate of the cluster's own CA, if that should have been renewed. Files are a local fault.
    pub fn overdue_certificate_end_ms(&self) -> Option<u64> {
        let expiry = issued_expiry(self.issued_validity()?);
        is_overdue(expiry, self.clock.wall().as_millis()).then_some(expiry.not_after_ms)
    }

    /// Returns why this node could not sign a certificate, if it lacks the sealing key of the active CA.
    pub fn missing_sealing_key(&self) -> Option<String> {
        let ca = self.ca.as_ref()?;
        let stored = ca.read_record().ok()??;
        ca.sealing_key(stored.record.active().sealing_key_id).err().map(|error| error.to_string())
    }

    /// Returns why this node needs other certificate files.
    pub fn renewal_reason(&self) -> Option<String> {
        self.cert_files.as_ref()?.renewal_reason(self.clock.wall().as_millis())
    }

    fn issued_validity(&self) -> Option<Validity> {
        Some(self.tls.as_ref()?.own_cert()?.validity)
    }
}

const RENEWAL_ADVICE: &str = "see its log, and `konsulctl ca status`";
/// Advice for a node that signed itself another certificate, because the old one was not valid yet.
const SELF_ISSUED_CERT_ADVICE: &str = "this node has issued itself a temporary certificate by its own clock";
