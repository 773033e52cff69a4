//! Checks the parts of this host that no other one can observe, and records their faults. Parts such as the DNS interface record their own.

use super::member_probe;
use super::rejoin::DISCARDED_WRITES_FILE;
use crate::cluster::identity::{CERTIFICATE_FAULT, CertificateFiles, CertificateStatus};
use crate::http::{HostContext, LiveLimits};
use crate::metrics::RefusalCounters;
use futures_util::future::join_all;
use konsul_api::number::majority;
use konsul_api::recover::SurveyReply;
use konsul_replication::clock::Clock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::peer::Pool;
use konsul_replication::raft::{Consensus, LocalFault, LocalFaults};
use konsul_replication::tls::AgentTls;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const HANDSHAKE_FAULT: &str = "handshakes";
const SEALING_KEY_FAULT: &str = "sealing-key";
/// A subject of its own, so that the warning about a missed renewal does not end when the certificate expires.
const VALIDITY_FAULT: &str = "certificate-validity";
/// A refused connection or blocking query is a fault for this time.
const REFUSAL_RETENTION: Duration = Duration::from_secs(60);

/// Returns the task that keeps the faults current that servers and agents can have, until `stop`.
pub(super) fn watch_host(
    host: &HostContext,
    http_runtime: &Handle,
    data_dir: &Path,
    stop: &CancellationToken,
) -> impl Future<Output = Option<()>> + use<> {
    let faults = host.faults.clone();
    let refusals = host.metrics.http.refusals.clone();
    let limits = host.limits.clone();
    let http_runtime = http_runtime.clone();
    let data_dir = data_dir.to_owned();
    stop.clone().run_until_cancelled_owned(Box::pin(async move {
        tokio::join!(
            faults.watch_thread("http", "answer HTTP requests", &http_runtime),
            watch_connections(&faults, &refusals),
            watch_blocking_queries(&faults, &limits),
            watch_refusals(&faults, "remote-requests", "a limit of a link", || limits.refused_link_requests()),
            watch_data_dir(&faults, &data_dir),
            watch_discarded_writes(&faults, &data_dir),
        );
    }))
}

/// Keeps the faults of a server's certificate current. Never returns.
pub(super) async fn watch_certificate(faults: LocalFaults, certificates: CertificateStatus, consensus: Consensus) {
    tokio::join!(
        watch_validity(&faults, &certificates),
        watch_sealing_key(&faults, &certificates),
        watch_handshakes(&faults, &certificates, &consensus),
    );
}

async fn watch_validity(faults: &LocalFaults, certificates: &CertificateStatus) {
    loop {
        let text = "has no valid certificate".to_owned();
        let invalid = certificates.not_ready_reason().map(|cause| LocalFault { text, cause, prevents_serving: true });
        faults.set(VALIDITY_FAULT, invalid);
        faults.set(CERTIFICATE_FAULT, certificates.renewal_reason().map(renewal_fault));
        next_tick(CHECK_INTERVAL).await;
    }
}

async fn watch_sealing_key(faults: &LocalFaults, certificates: &CertificateStatus) {
    loop {
        // A new member needs a moment to fetch it, so it has to be missing twice.
        let was_missing = certificates.missing_sealing_key().is_some();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let cause = if was_missing { certificates.missing_sealing_key() } else { None };
        let text = "lacks the sealing key".to_owned();
        faults.set(SEALING_KEY_FAULT, cause.map(|cause| LocalFault { text, cause, prevents_serving: false }));
    }
}

/// Keeps the handshake fault current. Probes the members only after new files or a failed handshake, and while the fault lasts. Returns at
/// once unless this node has certificate files.
async fn watch_handshakes(faults: &LocalFaults, certificates: &CertificateStatus, consensus: &Consensus) {
    let Some(tls) = certificates.tls.as_ref().filter(|tls| tls.file_config().is_some()) else { return };
    loop {
        next_tick(CHECK_INTERVAL).await;
        if certificates.not_ready_reason().is_some() {
            // This node's own certificate is invalid, which is a fault of its own and explains every failed handshake.
            faults.set(HANDSHAKE_FAULT, None);
        } else if tls.take_trust_doubt() || faults.cause_of(HANDSHAKE_FAULT).is_some() {
            faults.set(HANDSHAKE_FAULT, handshake_fault(consensus, &certificates.pool).await);
        }
    }
}

/// Makes a new handshake with each other member, and returns a fault if any is refused. Silent members and expired certificates do not
/// count. If a majority of the voters is affected, the fault prevents serving, as an expired certificate of this node does.
///
/// Open connections outlast a change of the CA. Without new handshakes, a server with outdated files looks healthy until the next election.
async fn handshake_fault(consensus: &Consensus, pool: &Pool) -> Option<LocalFault> {
    let members = consensus.status().members;
    let others = members.iter().filter(|member| member.peer.id != consensus.identity().node_id);
    let replies = others.map(|member| async move {
        match member_probe::probe(pool, &pool.address_of(member.peer.id, &member.peer.info)).await {
            SurveyReply::HandshakeFailed(why) => Some((member, why)),
            _ => None,
        }
    });
    let failed: Vec<_> = join_all(replies).await.into_iter().flatten().collect();
    let (_, first_error) = failed.first()?;
    let names: Vec<&str> = failed.iter().map(|(member, _)| member.peer.info.name.as_str()).collect();
    let voters = members.iter().filter(|member| member.is_voter).count();
    let failed_voters = failed.iter().filter(|(member, _)| member.is_voter).count();
    Some(LocalFault {
        text: format!("cannot open new connections to {}", names.join(", ")),
        cause: format!("{first_error}; tls.ca_file needs the CAs of all servers"),
        prevents_serving: failed_voters >= majority(voters),
    })
}

/// Keeps the fault of an agent's certificate files current. The agent serves as long as it has its connections. Never returns.
pub(super) async fn watch_agent_certificate(
    faults: LocalFaults,
    files: Option<CertificateFiles>,
    tls: AgentTls,
    clock: Clock,
) {
    loop {
        let renewal_reason = files.as_ref().and_then(|files| files.renewal_reason(clock.wall().as_millis()));
        let cause = renewal_reason.or_else(|| tls.last_mismatch());
        let has_changed = faults.set(CERTIFICATE_FAULT, cause.clone().map(renewal_fault));
        // No server can report the fault of an agent that it refuses.
        if has_changed && let Some(cause) = cause {
            tracing::warn!(cause, "this host needs new certificate files");
        }
        next_tick(CHECK_INTERVAL).await;
    }
}

fn renewal_fault(cause: String) -> LocalFault {
    LocalFault { text: "needs new certificate files".to_owned(), cause, prevents_serving: false }
}

/// Records a fault while this node refuses connections, because of a configured limit or for lack of file descriptors.
async fn watch_connections(faults: &LocalFaults, refusals: &RefusalCounters) {
    let mut failed_opens = 0;
    let count = || {
        // Without a free descriptor, no connection is accepted and no counter rises. So a failure to open a file counts as a refusal.
        if File::open("/dev/null").is_err() {
            failed_opens += 1;
        }
        refusals.connection_limit.get() + refusals.client_connection_limit.get() + failed_opens
    };
    let limits = "http.connections_max, http.connections_per_client_max or the limit of open files";
    watch_refusals(faults, "connections", limits, count).await;
}

async fn watch_blocking_queries(faults: &LocalFaults, limits: &LiveLimits) {
    watch_refusals(faults, "blocking-queries", "http.watches_max", || limits.refused_blocking_queries()).await;
}

/// Records a fault for a while after each rise of `count`. The node stays ready, because it serves the clients that it has admitted.
async fn watch_refusals(faults: &LocalFaults, subject: &str, limits: &str, mut count: impl FnMut() -> u64) {
    let text = format!("refuses {} of clients", subject.replace('-', " "));
    let cause = format!("they exceed {limits}");
    let mut known_count = 0;
    let mut refused_at = None;
    loop {
        let current_count = count();
        if current_count != known_count {
            known_count = current_count;
            refused_at = Some(Instant::now());
        }
        let is_recent = refused_at.is_some_and(|at| at.elapsed() < REFUSAL_RETENTION);
        let fault = is_recent.then(|| LocalFault { text: text.clone(), cause: cause.clone(), prevents_serving: false });
        let has_changed = faults.set(subject, fault);
        if has_changed && is_recent {
            tracing::warn!(cause, "this node {text}");
        }
        next_tick(CHECK_INTERVAL).await;
    }
}

/// Records a fault while the data directory is missing. Open files stay usable after their deletion, but the next start would find nothing.
async fn watch_data_dir(faults: &LocalFaults, data_dir: &Path) {
    loop {
        let is_gone = tokio::fs::try_exists(data_dir).await.is_ok_and(|exists| !exists);
        let fault = is_gone.then(|| LocalFault {
            text: "has lost its data directory".to_owned(),
            cause: format!("{} no longer exists; restart the node, and let it join again", data_dir.display()),
            prevents_serving: true,
        });
        faults.set("data-dir", fault);
        next_tick(CHECK_INTERVAL).await;
    }
}

/// Records a fault until an operator deletes the file about discarded writes. Returns then, because the file is written only before a
/// restart. The node works again after it has rejoined, but the operator has to learn of the loss.
async fn watch_discarded_writes(faults: &LocalFaults, data_dir: &Path) {
    let file = data_dir.join(DISCARDED_WRITES_FILE);
    while let Ok(why) = tokio::fs::read_to_string(&file).await {
        let fault = LocalFault {
            text: "had committed writes that the cluster has lost".to_owned(),
            cause: format!(
                "{why}; they remain in put-back-* beside {}; delete that file to end this warning",
                file.display()
            ),
            prevents_serving: false,
        };
        faults.set(DISCARDED_WRITES_FILE, Some(fault));
        next_tick(CHECK_INTERVAL).await;
    }
    faults.set(DISCARDED_WRITES_FILE, None);
}
