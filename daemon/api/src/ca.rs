//! `/v1/cluster/ca`: the cluster's certificate authority and its replacement.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// No operator renews a certificate much earlier, however long its life is.
const WARNING_PERIOD_MAX: Duration = Duration::from_secs(14 * 24 * 3_600);

/// Returns how long before its end a certificate in a file counts as not renewed. Tools such as Vault's agent renew with a tenth left.
pub fn file_warning_period(lifetime: Duration) -> Duration {
    (lifetime / 12).min(WARNING_PERIOD_MAX)
}

/// The current function of a CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CaStage {
    /// Signs certificates.
    Active,
    /// Will sign certificates as soon as every member trusts it.
    Next,
    /// No longer signs. The members trust it until none of them uses a certificate that it signed.
    Retiring,
}

/// A certificate authority of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaInfo {
    /// The number of the CA. The first one has the number 1.
    pub number: u64,
    /// The current function of the CA.
    pub stage: CaStage,
    /// SHA-256 of its certificate, hex.
    pub fingerprint: String,
    /// The start of its validity.
    pub not_before: String,
    /// The end of its validity.
    pub not_after: String,
    /// The id of the sealing key that encrypts the CA's private key.
    pub sealing_key: String,
    /// Whether the answering node has that sealing key, and can therefore sign.
    pub can_sign: bool,
    /// The CA's certificate in PEM. Earlier servers do not send it.
    #[serde(default)]
    pub certificate: String,
}

/// A member that delays the replacement of the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationBlocker {
    /// The member's node id.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The reason for the delay.
    pub why: String,
}

/// `GET /v1/cluster/ca`: the CAs that the answering node trusts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaStatus {
    /// The CAs, oldest first. There are several only while the CA is being replaced.
    pub authorities: Vec<CaInfo>,
    /// Whether the CA is being replaced.
    pub rotating: bool,
    /// The members that delay the replacement; `null`: the answering node could not ask the leader, which has this list.
    pub waiting: Option<Vec<RotationBlocker>>,
    /// The CAs in `tls.ca_file` of the answering node, in PEM. Its certificate is from one of them, and not from the cluster's CA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_authorities: Vec<String>,
    /// Whether the HTTPS port of the answering node presents `https.cert_file`, whose CA the node does not know.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_https_cert_file: bool,
}

/// `POST /v1/cluster/ca/rotate`: the replacement has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// The number of the new CA.
    pub number: u64,
}

/// The certificate of the answering node, as a part of its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCertificateInfo {
    /// The start of its validity.
    pub not_before: String,
    /// The end of its validity.
    pub not_after: String,
    /// The number of seconds until it expires; 0: it has expired.
    pub expires_in_s: u64,
    /// The number of the cluster's CA that signed it; `null`: an external CA signed it.
    pub authority: Option<u64>,
}
