//! Keeps a node's identity valid. The renewer renews the certificate when a third of its life is left, follows the CAs in
//! the replicated state, and collects the sealing keys. Existing connections are not affected.
//!
//! The leader signs certificates. A member that reaches no leader before its certificate expires signs for itself. It has the keys for
//! that, and a cluster whose certificates all expired while it was switched off could not elect a leader otherwise. The
//! same applies to a certificate that is not valid yet, because the clocks were ahead when it was created.

use super::cluster_ca::{ClusterCa, ClusterCaError, StoredCa, host_names_of};
use super::compromised_ca::withhold_cross_certs;
use super::files::{IdentityError, IdentityFiles};
use super::full_name;
use super::message::{CaRequest, CaResponse, SignedChain};
use super::secret_sealer::SecretSealer;
use super::validity::{CA_WARNING_PERIOD_MS, issued_expiry};
use crate::cluster::ca::{self, CaError, CaRecord, RotationStage, SealingKeyId};
use crate::metrics::{CertificateExpiry, CertificateMetric, IdentityMetrics};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::Peer;
use konsul_replication::storage::Identity;
use konsul_replication::telemetry::{chain, events};
use konsul_replication::tls::{CertIdentity, CertInfo, MemberId, TlsCredentials, TlsError, Validity};
use rand::RngExt;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Longest interval between checks. A short-lived certificate needs more frequent ones.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How long after the start the checks are frequent. A node that has just joined lacks the sealing key, and may soon be the only one that is
/// left.
const STARTUP_FAST_POLL_PERIOD: Duration = Duration::from_secs(10);
/// Longest pause after a failed renewal.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
/// A short-lived certificate is renewed when this much is left, or half of its life if that is less, so that one try may fail.
const RENEW_MARGIN_MIN: Duration = Duration::from_secs(5);
/// How much earlier than necessary a renewal may happen, as a factor of the threshold. It spreads the renewals of nodes whose certificates
/// were signed together.
const JITTER_FACTOR_RANGE: std::ops::Range<f64> = 1.0..1.15;

/// The reason why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("make a certificate signing request")]
    CreateCsr(#[source] CaError),
    #[error("request a certificate from the leader")]
    CallLeader(#[source] ClusterCaError),
    #[error("issue a certificate for this node itself")]
    Sign(#[source] ClusterCaError),
    #[error("the received certificate is not for this node's key and name, or not from a known CA")]
    WrongCertificate,
    #[error("write the certificate")]
    Store(#[source] IdentityError),
    #[error("use the certificate")]
    Install(#[source] TlsError),
}

/// Keeps one node's identity valid.
pub struct CertificateRenewer {
    ca: ClusterCa,
    files: IdentityFiles,
    metrics: IdentityMetrics,
    /// The jitter factor of the current certificate.
    jitter_factor: f64,
    /// Earliest time of the next renewal. It does not use the time of day, which may be the reason for the failure.
    retry_at: Instant,
    /// The last message that was logged, to log it only once.
    last_logged: Option<String>,
    /// The hosts for which a certificate was last requested.
    last_requested_host_names: Vec<String>,
    /// The leader at that time. One of an earlier version leaves out the full name, so its successor is asked again.
    last_asked_leader: Option<u64>,
    full_name: watch::Sender<Option<String>>,
}

impl CertificateRenewer {
    /// Loads the cross-certificates from the state at once, because clients may already be waiting at the ports.
    pub fn new(ca: ClusterCa, files: IdentityFiles, metrics: IdentityMetrics) -> CertificateRenewer {
        let mut renewer = CertificateRenewer {
            ca,
            files,
            metrics,
            jitter_factor: jitter(),
            retry_at: Instant::now(),
            last_logged: None,
            last_requested_host_names: Vec::new(),
            last_asked_leader: None,
            full_name: watch::Sender::new(None),
        };
        // The first poll reports an error.
        if let Ok(Some(stored)) = renewer.ca.read_record() {
            renewer.update_roots(&stored.record);
        }
        renewer
    }

    /// Checks the identity at intervals, and renews what is due, until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let lookups = full_name::look_up_periodically(self.full_name.clone());
        tokio::select! {
            never = lookups => match never {},
            () = self.poll_until(stop) => {}
        }
    }

    async fn poll_until(&mut self, stop: CancellationToken) {
        let usual_interval = (self.ca.cert_lifetime() / 100).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        let start = Instant::now();
        while !stop.is_cancelled() {
            let pause = if start.elapsed() < STARTUP_FAST_POLL_PERIOD { POLL_INTERVAL_MIN } else { usual_interval };
            stop.run_until_cancelled(self.poll()).await;
            stop.run_until_cancelled(next_tick(pause)).await;
        }
    }

    async fn poll(&mut self) {
        match self.ca.read_record() {
            Ok(Some(stored)) => {
                self.clean_up_pending_ca(&stored);
                self.update_roots(&stored.record);
                self.fetch_missing_sealing_keys(&stored.record).await;
                self.renew_if_due(&stored.record).await;
            }
            Ok(None) => self.publish_initial_ca().await,
            Err(error) => self.log_error(&error),
        }
        // With certificate files, the metrics show the expiry of those instead, because the operator has to renew them.
        if self.ca.tls().file_config().is_none() {
            self.metrics.set_expiries(&self.expiries());
        }
    }

    fn expiries(&self) -> Vec<(CertificateMetric, CertificateExpiry)> {
        let mut expiries = Vec::new();
        if let Some(own_cert) = self.ca.tls().own_cert() {
            expiries.push((CertificateMetric::Node, issued_expiry(own_cert.validity)));
        }
        let Ok(Some(stored)) = self.ca.read_record() else { return expiries };
        let warning_period = Duration::from_millis(CA_WARNING_PERIOD_MS);
        for generation in stored.record.generations() {
            let Ok(ca) = CertInfo::parse(&generation.certificate) else { continue };
            let metric = match generation.stage {
                RotationStage::Active => CertificateMetric::Authority,
                RotationStage::Next => CertificateMetric::NextAuthority,
                RotationStage::Retiring => CertificateMetric::RetiringAuthority,
            };
            expiries.push((metric, CertificateExpiry { not_after_ms: ca.validity.not_after_ms, warning_period }));
        }
        expiries
    }

    /// Writes the record of a new cluster into the replicated state. Until then it is in a file of the node that formed the cluster.
    async fn publish_initial_ca(&mut self) {
        let founding = match self.files.load_pending_ca() {
            Ok(Some(record)) if self.ca.consensus().leader_contact().is_leader => record,
            Ok(_none_or_not_now) => return,
            Err(error) => return self.log_error(&error),
        };
        match self.ca.write_record_if_absent(&founding).await {
            Ok(()) => tracing::info!("the cluster has its own CA"),
            Err(error) => self.log_error(&error),
        }
    }

    /// Removes the file with the CA record of a new cluster, now that the replicated state has a record.
    fn clean_up_pending_ca(&mut self, stored: &StoredCa) {
        match self.files.load_pending_ca() {
            Ok(None) => {}
            Ok(Some(_)) => {
                if let Err(error) = self.files.remove_pending_ca() {
                    self.log_error(&error);
                }
                tracing::debug!(index = stored.index, "the CA record is in the state");
            }
            Err(error) => self.log_error(&error),
        }
    }

    /// Trusts the CAs in the record, and no others.
    fn update_roots(&mut self, record: &CaRecord) {
        if let Err(error) = withhold_cross_certs(&self.ca, record) {
            self.log_error(&error);
        }
        let tls = self.ca.tls();
        let roots = record.roots();
        let cross_certs = record.cross_cert_chain();
        let Some(mut credentials) = tls.credentials() else { return };
        if credentials.roots == roots && credentials.cross_signed == cross_certs {
            return;
        }
        credentials.roots = roots;
        credentials.cross_signed = cross_certs;
        // Stored on disk first, so that a restart does not lose the CAs that are in use.
        if let Err(error) = self.files.store_roots(&credentials.roots) {
            return self.log_error(&error);
        }
        match tls.replace_credentials(&credentials) {
            Ok(()) => {
                tracing::info!(
                    authorities = credentials.roots.len(),
                    "the trusted certificate authorities have changed"
                )
            }
            Err(error) => self.log_error(&error),
        }
    }

    /// Requests missing sealing keys. Every member needs them: a voter may become the leader, and a learner may be the only node that is left to
    /// continue the cluster.
    async fn fetch_missing_sealing_keys(&mut self, record: &CaRecord) {
        let of_secrets = SecretSealer::of(&self.ca).required_sealing_key_ids().unwrap_or_default();
        let lacking = self.ca.missing_sealing_keys(record, of_secrets);
        if lacking.is_empty() {
            return;
        }
        if self.ca.keys_are_external() {
            let keys: Vec<String> = lacking.iter().map(ToString::to_string).collect();
            return self.log_once(format!("the file of sealing keys lacks {}; add it", keys.join(", ")));
        }
        // The leader is asked first, because it created the key.
        let status = self.ca.consensus().status();
        let mut others: Vec<_> = status.members.iter().filter(|member| member.peer.id != status.node.id).collect();
        others.sort_by_key(|member| !member.is_leader);
        for id in lacking {
            for other in &others {
                if self.fetch_sealing_key(id, &other.peer).await {
                    break;
                }
            }
        }
    }

    /// Requests a sealing key from one member. Returns whether this node has stored it.
    async fn fetch_sealing_key(&mut self, id: SealingKeyId, member: &Peer) -> bool {
        match self.ca.call(member, &CaRequest::GetSealingKey { id }).await {
            Ok(CaResponse::SealingKey(key)) if key.id() == id => match self.ca.add_key(key) {
                Ok(()) => {
                    tracing::info!(key = %id, from = %member.info.name, "sealing key received");
                    return true;
                }
                Err(error) => self.log_error(&error),
            },
            Ok(CaResponse::Refused { why }) => tracing::debug!(key = %id, %why, "no sealing key"),
            Ok(_other) => tracing::warn!(key = %id, from = %member.info.name, "another key was sent"),
            Err(error) => tracing::debug!(key = %id, error = chain(&error), "no sealing key"),
        }
        false
    }

    /// Renews this node's certificate if it is due or lacks a host name. After a failure it does nothing until `retry_at`.
    async fn renew_if_due(&mut self, record: &CaRecord) {
        let now_ms = self.ca.now_ms();
        let Some(own_cert) = self.ca.tls().own_cert() else { return self.issue_first_certificate(record).await };
        if Instant::now() < self.retry_at {
            return;
        }
        let timing = RenewalTiming { now_ms, lifetime: self.ca.cert_lifetime(), jitter_factor: self.jitter_factor };
        let due = renewal_urgency(&own_cert, record, timing);
        let needs_renewal = due != RenewalDue::No || self.record_missing_host_names(&own_cert);
        if !needs_renewal {
            return;
        }
        let mut renewed = self.renew(record).await;
        // A certificate that is invalid, or will be soon, does not wait for a leader: there may be none for that reason.
        if due == RenewalDue::Urgent
            && let Err(RenewError::CallLeader(why)) = &renewed
        {
            tracing::warn!(
                error = chain(why),
                "no leader renewed this node's certificate in time, so the node issues one for itself"
            );
            renewed = self.issue_own_certificate(record);
            if renewed.is_ok() && now_ms < own_cert.validity.not_before_ms {
                self.ca.record_premature_cert(own_cert.validity);
            }
        }
        match renewed {
            Ok(validity) => self.record_renewal(validity),
            Err(error) => self.schedule_retry(&error),
        }
    }

    fn record_renewal(&mut self, validity: Validity) {
        self.metrics.count_renewal(true);
        self.last_logged = None;
        self.jitter_factor = jitter();
        tracing::info!(
            valid_until = konsul_replication::tls::format_date(validity.not_after_ms),
            "certificate renewed"
        );
    }

    /// Counts a failed renewal, and sets the time of the next attempt. A repeated error is not logged again.
    fn schedule_retry(&mut self, error: &RenewError) {
        self.metrics.count_renewal(false);
        self.last_requested_host_names.clear();
        let pause = (self.ca.cert_lifetime() / 20).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX).mul_f64(jitter());
        self.retry_at = Instant::now() + pause;
        let text = chain(error);
        if self.last_logged.as_ref() != Some(&text) {
            let message_id = events::CERTIFICATE_NOT_RENEWED;
            tracing::warn!(message_id, error = text, "the certificate was not renewed; the node tries again");
            self.last_logged = Some(text);
        }
    }

    /// Lets a static peer issue its own first certificate, which proves its membership. That needs the sealing key. A leader without the
    /// key replaces the CA if no other member has the key either.
    async fn issue_first_certificate(&mut self, record: &CaRecord) {
        if !self.ca.tls().lacks_join_tokens() {
            return;
        }
        let lacks_sealing_key = self.ca.sealing_key(record.active().sealing_key_id).is_err();
        if lacks_sealing_key {
            if self.ca.consensus().leader_contact().is_leader
                && let Err(error) = self.ca.create_record_unless_usable().await
            {
                self.log_error(&error);
            }
            return;
        }
        match self.issue_own_certificate(record) {
            Ok(_) => tracing::info!("this node proves its membership with a certificate of the cluster's own CA now"),
            Err(error) => self.log_error(&error),
        }
    }

    /// Returns whether a new certificate is needed because this node's own lacks a host name that clients use. If so, the names are
    /// recorded, so that a certificate is requested only once for the same names.
    fn record_missing_host_names(&mut self, own: &CertInfo) -> bool {
        let consensus = self.ca.consensus();
        // The leader writes the address that it knows for this node, which is the old one until it has learned of a change.
        let Some(member) = consensus.member(consensus.identity().node_id) else { return false };
        let mut hosts = host_names_of(&member.info);
        hosts.extend(self.full_name.borrow().clone());
        let leader = consensus.leader().map(|leader| leader.id);
        let has_all_hosts = hosts.iter().all(|host| own.hosts.contains(host));
        if has_all_hosts || (hosts == self.last_requested_host_names && leader == self.last_asked_leader) {
            return false;
        }
        self.last_requested_host_names = hosts;
        self.last_asked_leader = leader;
        true
    }

    fn new_csr(&self) -> Result<(KeyPair, Vec<u8>), RenewError> {
        let key = ca::new_key().map_err(RenewError::CreateCsr)?;
        let csr = ca::csr_with_host_name(&key, self.full_name.borrow().as_deref()).map_err(RenewError::CreateCsr)?;
        Ok((key, csr))
    }

    async fn renew(&self, record: &CaRecord) -> Result<Validity, RenewError> {
        let (key, csr) = self.new_csr()?;
        match self.ca.call_leader(&CaRequest::RenewCertificate { csr }).await {
            Ok(CaResponse::Signed(signed)) => self.install(signed, key.into(), record),
            Ok(_other) => Err(RenewError::WrongCertificate),
            Err(error) => Err(RenewError::CallLeader(error)),
        }
    }

    fn issue_own_certificate(&self, record: &CaRecord) -> Result<Validity, RenewError> {
        let (key, csr) = self.new_csr()?;
        let identity = self.ca.consensus().identity();
        let signed = self.ca.sign(&csr, identity.node_id, &identity.name).map_err(RenewError::Sign)?;
        self.install(signed, key.into(), record)
    }

    /// Uses a new certificate if it is for this node and from a CA in the replicated state.
    fn install(
        &self,
        signed: SignedChain,
        key: rustls::pki_types::PrivateKeyDer<'static>,
        record: &CaRecord,
    ) -> Result<Validity, RenewError> {
        let leaf =
            signed.chain.first().and_then(|leaf| CertInfo::parse(leaf).ok()).ok_or(RenewError::WrongCertificate)?;
        let is_from_known_ca = record.generations().iter().any(|generation| signed_by(&leaf, &generation.certificate));
        let Identity { cluster_id, node_id, name, .. } = self.ca.consensus().identity().clone();
        let own_identity = CertIdentity { name, member: Some(MemberId { cluster_id, node_id }) };
        let is_for_this_node = leaf.identity == Some(own_identity);
        if !is_for_this_node || !is_from_known_ca {
            return Err(RenewError::WrongCertificate);
        }
        let tls = self.ca.tls();
        let roots = record.roots();
        let cross_signed = record.cross_cert_chain();
        let credentials = TlsCredentials { chain: signed.chain, key, roots, cross_signed };
        // Used before it is stored, so that a key that does not match never ends up in the files.
        tls.replace_credentials(&credentials).map_err(RenewError::Install)?;
        self.files.store(&credentials).map_err(RenewError::Store)?;
        Ok(leaf.validity)
    }

    fn log_error(&mut self, error: &(dyn std::error::Error + 'static)) {
        self.log_once(chain(error));
    }

    fn log_once(&mut self, text: String) {
        if self.last_logged.as_ref() != Some(&text) {
            tracing::warn!(error = text, "this node's identity");
            self.last_logged = Some(text);
        }
    }
}

fn jitter() -> f64 {
    rand::rng().random_range(JITTER_FACTOR_RANGE)
}

fn signed_by(leaf: &CertInfo, ca: &CertificateDer<'_>) -> bool {
    CertInfo::parse(ca).is_ok_and(|ca| leaf.is_signed_by(&ca))
}

/// Whether a certificate must be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalDue {
    No,
    Soon,
    /// Less than a tenth of its life is left, it has expired, or it is not valid yet.
    Urgent,
}

/// The values that decide on a renewal, in addition to the certificate.
#[derive(Debug, Clone, Copy)]
struct RenewalTiming {
    now_ms: u64,
    /// Configured life of certificates.
    lifetime: Duration,
    /// How much earlier than necessary to renew, as a factor.
    jitter_factor: f64,
}

/// Decides whether to renew a certificate. That is urgent in the last tenth of its life, or if it is not valid now. It is due in about the
/// last third, or if the active CA has not signed it.
fn renewal_urgency(
    own: &CertInfo,
    record: &CaRecord,
    RenewalTiming { now_ms, lifetime: configured_lifetime, jitter_factor }: RenewalTiming,
) -> RenewalDue {
    let Validity { not_before_ms, not_after_ms } = own.validity;
    // Stored certificates of earlier releases are dated back less. For them, the whole length is the life.
    let lifetime_if_not_backdated = own.validity.length().min(configured_lifetime);
    let lifetime = ca::lifetime_of(own.validity).max(lifetime_if_not_backdated);
    let time_left = Duration::from_millis(not_after_ms.saturating_sub(now_ms));
    if time_left < lifetime / 10 || now_ms < not_before_ms {
        return RenewalDue::Urgent;
    }
    let is_from_other_ca = !signed_by(own, &record.active().certificate);
    let renewal_threshold = (lifetime / 3).max(RENEW_MARGIN_MIN.min(lifetime / 2));
    if is_from_other_ca || time_left < renewal_threshold.mul_f64(jitter_factor) {
        RenewalDue::Soon
    } else {
        RenewalDue::No
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ca::{Ca, IssueTimeAndLifetime, SealingKey, Subject};

    const NOW_MS: u64 = 1_800_000_000_000;
    const CERT_LIFETIME: Duration = Duration::from_secs(72 * 3600);

    fn issue_node_certificate(ca: &Ca, lifetime: Duration) -> CertInfo {
        let subject = Subject {
            member: MemberId { cluster_id: [7; 16], node_id: 1 },
            name: "n1".to_owned(),
            extra_host_names: Vec::new(),
        };
        let term = IssueTimeAndLifetime { now_ms: NOW_MS, lifetime };
        CertInfo::parse(&ca.issue(&ca::new_csr().unwrap().1, &subject, term).unwrap()).unwrap()
    }

    fn record(ca: &Ca) -> CaRecord {
        CaRecord::for_new_cluster(
            ca.seal([7; 16], (1, RotationStage::Active), &SealingKey::create().unwrap(), None).unwrap(),
        )
    }

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_lifetime_and_at_once_when_it_runs_out() {
        let ca = Ca::create([7; 16], NOW_MS).unwrap();
        let (own, record) = (issue_node_certificate(&ca, CERT_LIFETIME), record(&ca));
        let at = |now_ms: u64, jitter_factor: f64| {
            renewal_urgency(&own, &record, RenewalTiming { now_ms, lifetime: CERT_LIFETIME, jitter_factor })
        };
        let after = |hours: u64| at(NOW_MS + hours * 3_600_000, 1.0);
        let table = [
            (0, RenewalDue::No),
            (47, RenewalDue::No),
            (49, RenewalDue::Soon),
            (64, RenewalDue::Soon),
            (65, RenewalDue::Urgent),
            (73, RenewalDue::Urgent),
        ];
        for (hours, expected) in table {
            assert_eq!(after(hours), expected, "after {hours} h");
        }
        assert_eq!(at(NOW_MS + 47 * 3_600_000, 1.15), RenewalDue::Soon, "some come earlier");
        assert_eq!(
            at(NOW_MS - 71 * 3_600_000, 1.0),
            RenewalDue::No,
            "the clock was set back, and it is valid all the same"
        );
        assert_eq!(at(NOW_MS - 73 * 3_600_000, 1.0), RenewalDue::Urgent, "it is not valid yet");
    }

    #[test]
    fn the_lifetime_is_derived_from_certificates_of_every_release() {
        let ca = Ca::create([7; 16], NOW_MS).unwrap();
        let (mut own, record) = (issue_node_certificate(&ca, CERT_LIFETIME), record(&ca));
        let after = |own: &CertInfo, hours: u64, lifetime| {
            renewal_urgency(
                own,
                &record,
                RenewalTiming { now_ms: NOW_MS + hours * 3_600_000, lifetime, jitter_factor: 1.0 },
            )
        };
        // This node is configured for a longer or shorter life than the leader that signed.
        assert_eq!(
            [CERT_LIFETIME * 10, CERT_LIFETIME / 10].map(|lifetime| after(&own, 23, lifetime)),
            [RenewalDue::No, RenewalDue::No]
        );
        // Signed the way earlier releases do.
        own.validity.not_before_ms = NOW_MS - 300_000;
        assert_eq!([47, 49].map(|hours| after(&own, hours, CERT_LIFETIME)), [RenewalDue::No, RenewalDue::Soon]);
    }

    #[test]
    fn a_lifetime_of_half_a_minute_leaves_time_for_several_tries() {
        let ca = Ca::create([7; 16], NOW_MS).unwrap();
        let lifetime = Duration::from_secs(30);
        let (own, record) = (issue_node_certificate(&ca, lifetime), record(&ca));
        let after = |seconds: u64| {
            renewal_urgency(
                &own,
                &record,
                RenewalTiming { now_ms: NOW_MS + seconds * 1_000, lifetime, jitter_factor: 1.0 },
            )
        };
        assert_eq!(
            [10, 19, 21, 26, 28, 31].map(after),
            [
                RenewalDue::No,
                RenewalDue::No,
                RenewalDue::Soon,
                RenewalDue::Soon,
                RenewalDue::Urgent,
                RenewalDue::Urgent
            ]
        );
    }

    #[test]
    fn a_certificate_is_renewed_at_once_if_its_ca_is_no_longer_the_signer() {
        let (old, new) = (Ca::create([7; 16], NOW_MS).unwrap(), Ca::create([7; 16], NOW_MS).unwrap());
        let now = RenewalTiming { now_ms: NOW_MS, lifetime: CERT_LIFETIME, jitter_factor: 1.0 };
        assert_eq!(renewal_urgency(&issue_node_certificate(&old, CERT_LIFETIME), &record(&new), now), RenewalDue::Soon);
    }
}
