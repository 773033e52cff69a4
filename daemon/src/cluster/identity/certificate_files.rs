//! Certificates in files that an operator provides. They are reloaded when the files change, and on request.

use super::file_watch::{CREDENTIAL_RENEWAL_ADVICE, FileStamp, FileWatch, POLL_INTERVAL, is_systemd_credential};
use super::validity::{
    chain_expiry_warning, expiry_warning, file_expiry, first_file_expiry, validity_of_chain, why_not_valid_now,
};
use crate::metrics::{CertificateMetric, Metrics};
use konsul_api::sync::lock;
use konsul_replication::tls::{
    CertInfo, PeerTls, StagedTls, TlsConfig, TlsCredentials, TlsError, Validity, format_date, verify_chain,
};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

const RENEWAL_ADVICE: &str = "put a new one into the files of tls.cert_file and tls.key_file";

/// The certificate files of a host. Cheap to clone.
#[derive(Clone)]
pub struct CertificateFiles {
    inner: Arc<Inner>,
}

struct Inner {
    tls: PeerTls,
    metrics: Metrics,
    state: Mutex<PollState>,
}

struct PollState {
    watch: FileWatch,
    /// The dates of the root that the certificate in use depends on.
    root_validity: Option<Validity>,
}

/// Returns the dates of the root that this host's certificate depends on. Other roots in the file may expire without an effect.
fn root_validity(files: &TlsCredentials) -> Option<Validity> {
    let (leaf, intermediates) = files.chain.split_first()?;
    let issuers =
        files.roots.iter().filter(|root| verify_chain(leaf, intermediates, std::slice::from_ref(root)).is_ok());
    let validities = issuers.filter_map(|root| CertInfo::parse(root).ok()).map(|info| info.validity);
    validities.max_by_key(|validity| validity.not_after_ms)
}

fn stamp_of(config: &TlsConfig) -> FileStamp {
    FileStamp::of([&config.cert_file, &config.key_file, &config.ca_file])
}

impl CertificateFiles {
    /// Creates this for a node that has just read its files; `None`: it uses no files.
    pub fn if_configured(tls: &PeerTls, metrics: &Metrics) -> Option<CertificateFiles> {
        let config = tls.file_config()?;
        let state = PollState { watch: FileWatch::new(stamp_of(&config), metrics), root_validity: None };
        let inner = Inner { tls: tls.clone(), metrics: metrics.clone(), state: Mutex::new(state) };
        let cert_files = CertificateFiles { inner: Arc::new(inner) };
        cert_files.record_expiries();
        Some(cert_files)
    }

    /// Checks the files until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
            let me = self.clone();
            // On a blocking thread, because the files may be on a network file system.
            if tokio::task::spawn_blocking(move || me.poll()).await.is_err() {
                return;
            }
        }
    }

    /// Reads and validates these files, without using them yet. If they are invalid, that is logged, and the old certificate stays in use.
    pub fn read(&self, config: &TlsConfig) -> Result<(StagedTls, FileStamp), TlsError> {
        let stamp = stamp_of(config);
        match self.inner.tls.stage(config.clone()) {
            Ok(staged) => Ok((staged, stamp)),
            Err(error) => {
                self.state().watch.record_refused(&error);
                Err(error)
            }
        }
    }

    /// Uses the new certificate for all further connections. Returns whether it differs from the old one.
    pub fn install(&self, staged: StagedTls, stamp: FileStamp) -> bool {
        let has_changed = self.inner.tls.activate(staged);
        self.state().watch.record_accepted(stamp);
        self.record_expiries();
        if has_changed && let Some(validity) = self.validity() {
            tracing::info!(valid_until = format_date(validity.not_after_ms), "new certificate files are in use");
        }
        has_changed
    }

    fn validity(&self) -> Option<Validity> {
        validity_of_chain(&self.inner.tls.file_credentials()?.chain)
    }

    /// Returns the reason why other hosts refuse the certificate in use, if its dates are one.
    pub fn not_valid_reason(&self, now_ms: u64) -> Option<String> {
        why_not_valid_now(self.validity()?, now_ms, self.advice_or(RENEWAL_ADVICE))
    }

    /// Returns why this host needs new certificate files: the last ones were refused, its certificate expires, or a CA does. The first of
    /// these reasons that applies is returned.
    pub fn renewal_reason(&self, now_ms: u64) -> Option<String> {
        let state = self.state();
        if let Some(refusal) = state.watch.refusal() {
            return Some(refusal);
        }
        let chain = self.inner.tls.file_credentials()?.chain;
        let warning = match chain_expiry_warning(&chain, "this node's certificate", "tls.cert_file", now_ms) {
            Some(warning) => warning,
            None => expiry_warning("a CA in tls.ca_file", file_expiry(state.root_validity?), now_ms)?,
        };
        Some(format!("{warning}; {}", self.advice_or("replace the files")))
    }

    /// Returns the usual advice for a renewal, unless that would have no effect.
    fn advice_or(&self, usual: &'static str) -> &'static str {
        let Some(config) = self.inner.tls.file_config() else { return usual };
        let paths = [&config.cert_file, &config.key_file, &config.ca_file];
        if paths.iter().any(|path| is_systemd_credential(path)) { CREDENTIAL_RENEWAL_ADVICE } else { usual }
    }

    fn poll(&self) {
        let Some(config) = self.inner.tls.file_config() else { return };
        let stamp = stamp_of(&config);
        let is_due = self.state().watch.is_due(&stamp);
        if is_due && let Ok((staged, stamp)) = self.read(&config) {
            self.install(staged, stamp);
        }
    }

    /// Records the expiry of the certificates in use, for the warning and the metrics.
    fn record_expiries(&self) {
        let Some(files) = self.inner.tls.file_credentials() else { return };
        let (leaf, intermediates) = files.chain.split_at(1);
        let root = root_validity(&files);
        self.state().root_validity = root;
        let mut expiries = Vec::new();
        if let Some(expiry) = first_file_expiry(leaf) {
            expiries.push((CertificateMetric::Node, expiry));
        }
        let ca_expiries = [first_file_expiry(intermediates), root.map(file_expiry)];
        if let Some(earliest) = ca_expiries.into_iter().flatten().min_by_key(|expiry| expiry.not_after_ms) {
            expiries.push((CertificateMetric::Authority, earliest));
        }
        self.inner.metrics.identity.set_expiries(&expiries);
    }

    fn state(&self) -> MutexGuard<'_, PollState> {
        lock(&self.inner.state)
    }
}
