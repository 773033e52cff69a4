//! Reloads the configuration on SIGHUP, and applies the settings that may change while the node runs.
//!
//! Everything is read and checked first, and applied afterwards in steps that cannot fail, so a reload applies either all changes
//! or none. Only the definitions of services are always read, and each of their files counts on its own. The meaning of a key is
//! known only to the part that owns it.

use crate::checks::HostChecks;
use crate::cluster::identity::CertificateFiles;
use crate::config::{ConfigError, LoadedConfig, ReloadPlan};
use crate::http::{DefaultTokenError, HostContext};
use crate::metrics::{ReloadMetrics, ReloadedPart};
use crate::problems::{SharedSetting, record_shared_settings};
use crate::shutdown::{ReloadRequester, ReloadSignals};
use konsul_replication::raft::{Consensus, LocalFault};
use konsul_replication::systemd::Supervisor;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::{self, FilterReloadError, chain};
use konsul_replication::tls::TlsError;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How often the file is compared with the configuration in force.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A changed file is a fault after this time, which is enough to restart all hosts in turn.
const UNAPPLIED_AGE_MAX: Duration = Duration::from_secs(3_600);

/// The result of a successful reload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReloadOutcome {
    /// Keys whose new values are in force.
    pub(super) applied_keys: Vec<&'static str>,
    /// Keys whose new values need a restart.
    pub(super) keys_needing_restart: Vec<&'static str>,
    /// Whether the certificates have changed.
    pub(super) has_new_certificates: bool,
}

/// A reload that changed nothing.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    #[error("the configuration is not valid")]
    Config(#[source] ConfigError),
    #[error("the certificate files cannot be used")]
    Certificates(#[source] TlsError),
    #[error(transparent)]
    DefaultToken(DefaultTokenError),
    #[error("the log filter cannot be changed")]
    LogFilter(#[source] FilterReloadError),
}

/// Connects the agent of this host with the reloader in both directions.
pub(super) struct ReloadHandle {
    requester: ReloadRequester,
    host_checks: Arc<OnceLock<HostChecks>>,
    shared_settings: watch::Receiver<Vec<SharedSetting>>,
}

impl ReloadHandle {
    /// Records the settings of a member that should be equal on all voters, until `stop`.
    pub(super) fn spawn_settings_recorder(&self, consensus: &Consensus, tasks: &TaskTracker, stop: &CancellationToken) {
        let recording = Box::pin(record_shared_settings(consensus.clone(), self.shared_settings.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(recording));
    }

    pub(super) fn requester(&self) -> ReloadRequester {
        self.requester.clone()
    }

    /// Includes the definitions of the agent in later reloads.
    pub(super) fn set_host_checks(&self, agent: &HostChecks) {
        self.host_checks.get_or_init(|| agent.clone());
    }
}

/// Reloads the configuration, and holds the parts that a reload changes.
pub(super) struct Reloader {
    loaded_config: LoadedConfig,
    host: HostContext,
    /// The certificate files, if the operator provides certificates.
    cert_files: Option<CertificateFiles>,
    metrics: ReloadMetrics,
    supervisor: Supervisor,
    /// Set when the node is a member.
    host_checks: Arc<OnceLock<HostChecks>>,
    shared_settings: watch::Sender<Vec<SharedSetting>>,
}

impl Reloader {
    pub(super) fn new(
        loaded_config: LoadedConfig,
        host: &HostContext,
        cert_files: Option<CertificateFiles>,
        metrics: ReloadMetrics,
        supervisor: Supervisor,
    ) -> Reloader {
        let shared_settings = watch::Sender::new(loaded_config.shared_settings());
        let host = host.clone();
        let host_checks = Arc::default();
        Reloader { loaded_config, host, cert_files, metrics, supervisor, host_checks, shared_settings }
    }

    /// Returns a handle for the agent, which is created later.
    pub(super) fn create_handle(&self, hangups: &ReloadSignals) -> ReloadHandle {
        ReloadHandle {
            requester: hangups.requests(),
            host_checks: Arc::clone(&self.host_checks),
            shared_settings: self.shared_settings.subscribe(),
        }
    }

    /// Reloads at each SIGHUP or request until `stop`. In between, checks periodically whether the file has changes that are not in force.
    pub(super) async fn run(mut self, mut hangups: ReloadSignals, stop: CancellationToken) {
        while let Some(request) = stop.run_until_cancelled(timeout(FILE_POLL_INTERVAL, hangups.next())).await {
            // Reading files blocks, so it must not happen on a thread that serves peers. The task takes `self`, and hands it back.
            let work = tokio::task::spawn_blocking(move || {
                match request {
                    Ok(requester) => {
                        let result = self.reload_and_report();
                        if let Some(requester) = requester {
                            // A client that gave up needs no response.
                            drop(requester.send(result));
                        }
                    }
                    Err(_poll_interval_elapsed) => self.report_unapplied_file(),
                }
                self
            });
            let Ok(reloader) = work.await else { return };
            self = reloader;
        }
    }

    /// Reloads the configuration and the definitions of services. The error has one line for each mistake.
    fn reload_and_report(&mut self) -> Result<(), String> {
        self.supervisor.report_reloading();
        let reloaded = self.reload();
        self.report(&reloaded);
        self.report_unapplied_file();
        let mut mistakes = Vec::new();
        if let Err(error) = &reloaded {
            mistakes.push(chain(error));
        }
        if let Some(host_checks) = self.host_checks.get() {
            mistakes.extend(host_checks.reload_definitions().iter().map(ToString::to_string));
        }
        // The service manager is notified even if the reload was refused.
        self.supervisor.report_reloaded();
        if mistakes.is_empty() { Ok(()) } else { Err(mistakes.join("\n")) }
    }

    /// Reads everything again, and applies the settings that may change.
    pub(super) fn reload(&mut self) -> Result<ReloadOutcome, ReloadError> {
        let ReloadPlan { new_config, changed_keys, keys_needing_restart } =
            self.loaded_config.reread().map_err(ReloadError::Config)?;
        let config = new_config.config();
        let staged_certificates = match (&self.cert_files, &config.tls.files) {
            (Some(cert_files), Some(paths)) => Some(cert_files.read(paths).map_err(ReloadError::Certificates)?),
            _ => None,
        };
        let default_token = config.http.default_token().map_err(ReloadError::DefaultToken)?;
        // Everything has been read and is valid. The log filter comes first, because it is the only step that can fail.
        telemetry::set_filter(&config.log.filter).map_err(ReloadError::LogFilter)?;
        let mut has_new_certificates = false;
        if let Some(cert_files) = &self.cert_files
            && let Some((staged, stamp)) = staged_certificates
        {
            has_new_certificates = cert_files.install(staged, stamp);
        }
        self.host.default_token.store(default_token.map(Arc::new));
        self.host.limits.set(config.http.limits.clone());
        self.shared_settings.send_replace(new_config.shared_settings());
        self.loaded_config = new_config;
        Ok(ReloadOutcome { applied_keys: changed_keys, keys_needing_restart, has_new_certificates })
    }

    /// Records the fault of a valid file that was changed long ago, and is still not in force.
    fn report_unapplied_file(&self) {
        let path = self.loaded_config.path();
        let is_old = regular_file_age(path).is_some_and(|age| age >= UNAPPLIED_AGE_MAX);
        let keys = if is_old { self.loaded_config.unapplied_keys() } else { Vec::new() };
        let fault = (!keys.is_empty()).then(|| LocalFault {
            text: "needs a restart for its changed configuration".to_owned(),
            cause: format!("{} has other values than those in force for {}", path.display(), keys.join(", ")),
            prevents_serving: false,
        });
        self.host.faults.set("unapplied-config", fault);
    }

    /// Reports the result to the log, the metrics and the status.
    fn report(&self, reloaded: &Result<ReloadOutcome, ReloadError>) {
        // Without the details, which may quote a secret of the file.
        let fault = reloaded.as_ref().err().map(|error| LocalFault {
            text: "has refused to reload its configuration".to_owned(),
            cause: format!("{error}; correct what `konsuld --check-config` or the log names, and reload again"),
            prevents_serving: false,
        });
        self.host.faults.set("reload", fault);
        self.metrics.count_reload(ReloadedPart::Configuration, reloaded.is_ok());
        match reloaded {
            Ok(ReloadOutcome { applied_keys, keys_needing_restart, has_new_certificates: certificates }) => {
                tracing::info!(changed = applied_keys.join(" "), certificates, "configuration reloaded");
                if !keys_needing_restart.is_empty() {
                    let keys = keys_needing_restart.join(" ");
                    tracing::warn!(keys, "these changed keys need a restart");
                }
            }
            Err(error) => {
                tracing::error!(
                    error = chain(error),
                    "the configuration was not reloaded; the previous one stays in use"
                );
            }
        }
    }
}

/// Returns the time since the last change. `None` also for a pipe, which can be read only once.
fn regular_file_age(path: &Path) -> Option<Duration> {
    let metadata = path.metadata().ok()?;
    if !metadata.is_file() {
        return None;
    }
    metadata.modified().ok()?.elapsed().ok()
}
