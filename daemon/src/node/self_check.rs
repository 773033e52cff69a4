//! Checks the parts of a server that no other member can observe, and reports their faults to the cluster.

use crate::cluster::identity::CertificateStatus;
use crate::dns::DnsForAgents;
use crate::raft::{Consensus, LocalFault, LocalFaults, local_faults};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The DNS thread has stopped if it has not answered for this many intervals. A pause of the whole process counts as one.
const DNS_SILENT_INTERVALS_MAX: u32 = 15;

/// The parts that are checked.
pub(super) struct SelfCheck {
    faults: LocalFaults,
    certificates: CertificateStatus,
    agent_dns: DnsForAgents,
    data_dir: PathBuf,
}

impl SelfCheck {
    pub(super) fn new(
        consensus: &Consensus,
        certificates: &CertificateStatus,
        agent_dns: &DnsForAgents,
        data_dir: &Path,
    ) -> SelfCheck {
        SelfCheck {
            faults: local_faults(consensus).clone(),
            certificates: certificates.clone(),
            agent_dns: agent_dns.clone(),
            data_dir: data_dir.to_owned(),
        }
    }

    /// Keeps the faults current. Never returns.
    pub(super) async fn run(self) {
        tokio::join!(self.watch_certificate(), self.watch_data_dir(), self.watch_agent_dns());
    }

    fn report(&self, subject: &str, text: &str, cause: Option<String>) {
        let fault = cause.map(|cause| LocalFault { text: text.to_owned(), cause, prevents_serving: true });
        self.faults.set(subject, fault);
    }

    async fn watch_certificate(&self) {
        loop {
            self.report("certificate", "has no valid certificate", self.certificates.not_ready_reason());
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Open files stay usable after their deletion, but the next start would find nothing.
    async fn watch_data_dir(&self) {
        loop {
            let is_gone = tokio::fs::try_exists(&self.data_dir).await.is_ok_and(|exists| !exists);
            let cause =
                || format!("{} no longer exists; restart the node, and let it join again", self.data_dir.display());
            self.report("data-dir", "has lost its data directory", is_gone.then(cause));
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn watch_agent_dns(&self) {
        let report = |cause| self.report("agent-dns", "does not answer the DNS queries of agents", cause);
        loop {
            let mut probe = pin!(self.agent_dns.probe());
            let mut silent_intervals = 0;
            while timeout(CHECK_INTERVAL, &mut probe).await.is_err() {
                silent_intervals += 1;
                if silent_intervals == DNS_SILENT_INTERVALS_MAX {
                    report(Some("the thread dns-agents makes no progress; restart the node".to_owned()));
                }
            }
            report(None);
            sleep(CHECK_INTERVAL).await;
        }
    }
}
