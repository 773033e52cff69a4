//! Certificates in files that an operator provides. They are reloaded when the files change, and on request.
//!
//! The files are checked at regular intervals. Notifications of the kernel would arrive sooner, but not for every file system,
//! not for a link whose target is replaced, and not after a watched directory was replaced. Checking three inodes every
//! two seconds costs almost nothing and misses no change.

use super::validity::{expiry_warning, validity_of_chain, why_not_valid_now};
use crate::metrics::{CertificateMetric, Metrics, ReloadedPart};
use crate::telemetry::chain;
use crate::tls::{
    CertInfo, PeerTls, StagedTls, TlsConfig, TlsCredentials, TlsError, Validity, format_date, verify_chain,
};
use konsul_api::sync::lock;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval of the checks. Files are read once two checks find them unchanged, because someone may be replacing the three.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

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

#[derive(Default)]
struct PollState {
    /// State of the files at the last check.
    stamp_at_last_poll: Option<FileStamp>,
    /// State of the files when they were last read, whether they were accepted or not. `None`: they may become valid unchanged.
    stamp_at_last_read: Option<FileStamp>,
    /// The reason why they were not accepted.
    last_error: Option<String>,
    /// The dates of the root that the certificate in use depends on.
    root_validity: Option<Validity>,
}

/// Returns the dates of the root that this host's certificate depends on. Other roots in the file may expire without an effect.
fn root_validity(files: &TlsCredentials) -> Option<Validity> {
    let (leaf, between) = files.chain.split_first()?;
    let issuers = files.roots.iter().filter(|root| verify_chain(leaf, between, std::slice::from_ref(root)).is_ok());
    issuers.filter_map(|root| Some(CertInfo::parse(root).ok()?.validity)).max_by_key(|validity| validity.not_after_ms)
}

/// Identifies a state of the files: device, inode, size, modification and change time of each; `None`: the file does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamp([Option<[i128; 7]>; 3]);

impl FileStamp {
    fn of(config: &TlsConfig) -> FileStamp {
        FileStamp([&config.cert_file, &config.key_file, &config.ca_file].map(|path| FileStamp::of_file(path)))
    }

    fn of_file(path: &Path) -> Option<[i128; 7]> {
        let found = std::fs::metadata(path).ok()?;
        let (dev, ino, size) = (found.dev(), found.ino(), found.size());
        let times = [found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()].map(i128::from);
        let [mtime, mtime_nsec, ctime, ctime_nsec] = times;
        Some([dev.into(), ino.into(), size.into(), mtime, mtime_nsec, ctime, ctime_nsec])
    }
}

impl CertificateFiles {
    /// Creates this for a node that has just read its files; `None`: it uses no files.
    pub fn if_configured(tls: &PeerTls, metrics: &Metrics) -> Option<CertificateFiles> {
        let config = tls.file_config()?;
        let seen = PollState { stamp_at_last_read: Some(FileStamp::of(&config)), ..PollState::default() };
        let inner = Inner { tls: tls.clone(), metrics: metrics.clone(), state: Mutex::new(seen) };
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
    pub fn read(&self, config: &TlsConfig) -> Result<(StagedTls, FileStampAtRead), TlsError> {
        let stamp = FileStamp::of(config);
        match self.inner.tls.stage(config.clone()) {
            Ok(fresh) => Ok((fresh, FileStampAtRead(stamp))),
            Err(error) => {
                self.record_invalid_files(stamp, &error);
                Err(error)
            }
        }
    }

    /// Uses the new certificate for all further connections. Returns whether it differs from the old one.
    pub fn install(&self, fresh: StagedTls, read: FileStampAtRead) -> bool {
        let new = self.inner.tls.activate(fresh);
        let mut seen = self.state();
        (seen.stamp_at_last_read, seen.last_error) = (Some(read.0), None);
        drop(seen);
        self.inner.metrics.supervision.reload.count_reload(ReloadedPart::Certificates, true);
        self.record_expiries();
        if let Some(validity) = self.validity().filter(|_| new) {
            tracing::info!(valid_until = format_date(validity.not_after_ms), "new certificate files are in use");
        }
        new
    }

    fn validity(&self) -> Option<Validity> {
        validity_of_chain(&self.inner.tls.file_credentials()?.chain)
    }

    /// Returns the reason why other hosts refuse the certificate in use, if its dates are one.
    pub fn not_valid_reason(&self, now_ms: u64) -> Option<String> {
        why_not_valid_now(self.validity()?, now_ms, RENEWAL_ADVICE)
    }

    /// Returns why this host needs other files, before it loses its connections or is started again.
    pub fn renewal_reason(&self, now_ms: u64) -> Option<String> {
        if let Some(why) = &self.state().last_error {
            return Some(format!(
                "the changed certificate files cannot be used, so the previous ones stay in use: {why}"
            ));
        }
        let files = self.inner.tls.file_credentials()?;
        let kinds =
            std::iter::once("this node's certificate").chain(std::iter::repeat("an intermediate CA in tls.cert_file"));
        let chain =
            files.chain.iter().zip(kinds).filter_map(|(it, what)| Some((CertInfo::parse(it).ok()?.validity, what)));
        let root = self.state().root_validity.map(|validity| (validity, "a CA in tls.ca_file"));
        chain.chain(root).find_map(|(validity, what)| {
            // These certificates may be dated back, but it is unknown by how much.
            Some(format!("{}; replace the files", expiry_warning(what, validity, validity.length(), now_ms)?))
        })
    }

    fn poll(&self) {
        let Some(config) = self.inner.tls.file_config() else { return };
        let now = FileStamp::of(&config);
        let mut seen = self.state();
        let quiet = seen.stamp_at_last_poll.as_ref() == Some(&now);
        let known = seen.stamp_at_last_read.as_ref() == Some(&now);
        seen.stamp_at_last_poll = Some(now);
        drop(seen);
        if known || !quiet {
            return;
        }
        if let Ok((fresh, read)) = self.read(&config) {
            self.install(fresh, read);
        }
    }

    fn record_invalid_files(&self, stamp: FileStamp, error: &TlsError) {
        let why = chain(error);
        let mut seen = self.state();
        // The clock of the CA may be ahead. Then each poll reads the files again, and only the first one reports them.
        let is_early = matches!(error, TlsError::NotYetValid { .. });
        let is_repeated = is_early && seen.last_error.as_ref() == Some(&why);
        (seen.stamp_at_last_read, seen.last_error) = ((!is_early).then_some(stamp), Some(why.clone()));
        drop(seen);
        if is_repeated {
            return;
        }
        self.inner.metrics.supervision.reload.count_reload(ReloadedPart::Certificates, false);
        tracing::error!(error = why, "changed certificate files cannot be used; the old certificate stays in use");
    }

    /// Records the expiry of the certificates in use, for the warning and the metrics.
    fn record_expiries(&self) {
        let Some(files) = self.inner.tls.file_credentials() else { return };
        let end = |certificate| CertInfo::parse(certificate).ok().map(|facts| facts.validity.not_after_ms);
        let own = files.chain.first().and_then(end).map(|ms| (CertificateMetric::Node, ms));
        let root = root_validity(&files);
        self.state().root_validity = root;
        let authorities = files.chain.iter().skip(1).filter_map(end).chain(root.map(|root| root.not_after_ms));
        let first = authorities.min().map(|ms| (CertificateMetric::Authority, ms));
        self.inner.metrics.identity.set_expiries(&own.into_iter().chain(first).collect::<Vec<_>>());
    }

    fn state(&self) -> MutexGuard<'_, PollState> {
        lock(&self.inner.state)
    }
}

/// The state of the files that were read.
#[derive(Debug)]
pub struct FileStampAtRead(FileStamp);
