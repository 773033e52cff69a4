//! The state of a node's identity for operators: its certificate, the CA that signed it, and the encryption of connections.

use super::certificate_files::CertificateFiles;
use super::cluster_ca::ClusterCa;
use super::join_setup::JoinPrerequisites;
use crate::clock::Clock;
use crate::cluster::ca::lifetime_of;
use crate::peer::{Encryption, Pool};
use crate::tls::{CertInfo, PeerTls, Validity, exposed_secret, format_date};
use std::time::Duration;

/// Reports the state of this node's identity. Cheap to clone.
#[derive(Clone)]
pub struct CertificateStatus {
    /// TLS of this node; `None`: its connections are not encrypted.
    pub tls: Option<PeerTls>,
    /// The cluster's CA; `None`: certificates come from files, or there are none.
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
    pub info: CertInfo,
    /// Number of the cluster's CA that signed it; `None`: an external CA did.
    pub ca_generation: Option<u64>,
    /// Time until it expires; zero if it has expired.
    pub expires_in: Duration,
}

impl CertificateStatus {
    /// Returns this node's own certificate, if it has one.
    pub fn certificate(&self) -> Option<OwnCertificate> {
        let info = self.tls.as_ref()?.own_cert()?;
        let stored = self.ca.as_ref().and_then(|ca| ca.read_record().ok().flatten());
        let signer = stored.as_ref().and_then(|stored| {
            let signed = |certificate| CertInfo::parse(certificate).is_ok_and(|signer| info.is_signed_by(&signer));
            stored.record.generations().iter().find(|generation| signed(&generation.certificate))
        });
        let left_ms = info.validity.not_after_ms.saturating_sub(self.clock.wall().as_millis());
        Some(OwnCertificate {
            ca_generation: signer.map(|generation| generation.number),
            expires_in: Duration::from_millis(left_ms),
            info,
        })
    }

    /// Returns the encryption of the connections to that member; `None`: there is no connection, or it is this node.
    pub fn encryption(&self, node_id: u64) -> Option<Encryption> {
        self.pool.encryption(node_id)
    }

    /// Returns the reason why this node's certificate keeps it from working, if there is one.
    pub fn not_ready_reason(&self) -> Option<String> {
        let now_ms = self.clock.wall().as_millis();
        let replaced = self.ca.as_ref().and_then(ClusterCa::premature_cert_validity);
        let own = self.tls.as_ref()?.own_cert()?;
        why_not_valid_now(own.validity, now_ms, self.renewal_advice())
            .or_else(|| why_not_valid_now(replaced?, now_ms, SELF_ISSUED_CERT_ADVICE))
    }

    /// Returns problems that will stop this node from working unless an operator acts.
    pub fn warnings(&self) -> Vec<String> {
        let refused = self.cert_files.as_ref().and_then(CertificateFiles::last_error);
        let refused = refused.map(|why| {
            format!("the changed certificate files cannot be used, so the previous ones stay in use: {why}")
        });
        refused.into_iter().chain(self.expiry_warning()).chain(self.exposed_secret_warnings()).collect()
    }

    fn exposed_secret_warnings(&self) -> impl Iterator<Item = String> {
        let key = self.tls.as_ref().and_then(PeerTls::file_config).map(|files| ("the private key", files.key_file));
        let sealing = self.ca.as_ref().map(|ca| ("the sealing key", ca.sealing_key_file()));
        let secrets = key.into_iter().chain(sealing);
        secrets.filter_map(|(what, path)| exposed_secret(what, &path)).map(|exposed| exposed.to_string())
    }

    fn expiry_warning(&self) -> Option<String> {
        let own = self.certificate()?;
        let validity = own.info.validity;
        // Certificates from files may be dated back as well, but it is unknown by how much.
        let lifetime = if self.ca.is_some() { lifetime_of(validity) } else { validity.length() };
        // Certificates are renewed at a third of their life. If less than a fifth is left, the renewal failed.
        let short = own.expires_in < lifetime / 5;
        (short && !own.expires_in.is_zero()).then(|| {
            let until = format_date(own.info.validity.not_after_ms);
            format!("this node's certificate expires on {until} and was not renewed; {}", self.renewal_advice())
        })
    }

    fn renewal_advice(&self) -> &'static str {
        match self.ca {
            Some(_) => "see its log, and `konsulctl ca status`",
            None => "put a new one into the files of tls.cert_file and tls.key_file",
        }
    }
}

/// Advice for a node that signed itself another certificate, because the old one was not valid yet.
const SELF_ISSUED_CERT_ADVICE: &str = "this node has issued itself a temporary certificate by its own clock";

/// Returns the reason why a certificate is not valid now, if it is not.
fn why_not_valid_now(validity: Validity, now_ms: u64, advice: &str) -> Option<String> {
    let Validity { not_before_ms, not_after_ms } = validity;
    if now_ms >= not_after_ms {
        let end = format_date(not_after_ms);
        return Some(format!("this node's certificate expired on {end}: other nodes refuse it; {advice}"));
    }
    (now_ms < not_before_ms).then(|| {
        format!(
            "the certificate is not valid before {}, but this host's clock says {}: correct the clock if it is wrong; \
             otherwise {advice}",
            format_date(not_before_ms),
            format_date(now_ms),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_for_an_expired_or_not_yet_valid_certificate_gives_its_date_and_the_current_time() {
        let validity = Validity { not_before_ms: 1_800_000_000_000, not_after_ms: 1_800_100_000_000 };
        let reported = |now_ms| why_not_valid_now(validity, now_ms, "renew it");
        assert_eq!(reported(1_800_000_000_000), None);
        let early = reported(1_799_999_999_000).unwrap();
        assert!(early.starts_with("the certificate is not valid before Jan 15 08:00:00 2027"), "{early}");
        assert!(early.contains("clock says Jan 15 07:59:59 2027") && early.ends_with("renew it"), "{early}");
        let late = reported(1_800_100_000_000).unwrap();
        assert!(late.contains("expired on Jan 16 11:46:40 2027") && late.ends_with("renew it"), "{late}");
    }
}
