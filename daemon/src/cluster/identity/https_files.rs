//! The certificate files of the ports for HTTPS. They are reloaded and reported like those for other nodes.

use super::file_watch::{CREDENTIAL_RENEWAL_ADVICE, FileStamp, FileWatch, POLL_INTERVAL, is_systemd_credential};
use super::validity::{chain_expiry_warning, first_file_expiry};
use crate::metrics::{CertificateMetric, Metrics};
use konsul_replication::clock::Clock;
use konsul_replication::raft::{LocalFault, LocalFaults};
use konsul_replication::tls::ApiServerTls;

const HTTPS_FAULT: &str = "https-certificate";

/// Returns a warning if a certificate that this port presents from a file has expired, or will soon.
pub fn https_expiry_warning(tls: &ApiServerTls, now_ms: u64) -> Option<String> {
    let warning =
        chain_expiry_warning(&tls.file_chain(), "the certificate in https.cert_file", "https.cert_file", now_ms)?;
    let is_copied = tls.paths().any(|path| is_systemd_credential(path));
    Some(if is_copied { format!("{warning}; {CREDENTIAL_RENEWAL_ADVICE}") } else { warning })
}

/// Keeps the files of these ports, their gauge and their fault current. The first port uses all files that the others use.
pub async fn watch_https_files(ports: Vec<ApiServerTls>, metrics: Metrics, faults: LocalFaults, clock: Clock) {
    let Some(first) = ports.first().cloned() else { return };
    let uses_files = first.paths().next().is_some();
    if !uses_files {
        return;
    }
    let mut watch = FileWatch::new(FileStamp::of(first.paths()), &metrics);
    loop {
        if let Some(expiry) = first_file_expiry(&first.file_chain()) {
            metrics.identity.set_expiry(CertificateMetric::Https, expiry);
        }
        let cause = watch.refusal().or_else(|| https_expiry_warning(&first, clock.wall().as_millis()));
        // The node stays ready, because its other ports work.
        let text = "needs new certificate files for HTTPS".to_owned();
        faults.set(HTTPS_FAULT, cause.map(|cause| LocalFault { text, cause, prevents_serving: false }));
        tokio::time::sleep(POLL_INTERVAL).await;
        let ports = ports.clone();
        // On a blocking thread, because the files may be on a network file system.
        let Ok(polled) = tokio::task::spawn_blocking(move || poll(&ports, watch)).await else { return };
        watch = polled;
    }
}

/// Reloads the files of all ports if that is due, and returns the updated watch. Only the files of the first port are watched, because
/// they include those of the other ports.
fn poll(ports: &[ApiServerTls], mut watch: FileWatch) -> FileWatch {
    let stamp = FileStamp::of(ports[0].paths());
    if watch.is_due(&stamp) {
        match ports.iter().try_for_each(ApiServerTls::reload_files) {
            Ok(()) => {
                watch.record_accepted(stamp);
                tracing::info!("new certificate files are in use for clients");
            }
            Err(error) => watch.record_refused(&error),
        }
    }
    watch
}
