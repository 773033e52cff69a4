//! Sends the same requests to Consul and to Konsul's side ports, after the first copy.
//!
//! Clients still use Consul meanwhile. So a difference is a loss only if no later change explains it, and if it lasts.

mod changes;
mod dns;
mod http;
mod requests;
mod response_summary;
mod scope;
mod tokens;

pub(super) use scope::{ComparisonScope, DnsComparisonScope, Endpoint, ListenerPair};

use super::loss::{LossKind, Losses};
use changes::PostCopyChangeDetector;
use dns::{LookupTarget, TTL_ITEM_LABEL};
use http::{ConnectionPool, HttpProbe};
use requests::{ComparedRequest, RequestKind};
use response_summary::{Difference, MISSING_ITEM_LABEL, ResponseSummary, differences};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The time for sending each request once, and for the whole comparison. The coordinator waits for 300 s.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_secs(200);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(270);
/// Both systems give up on their recursors earlier.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses before a request with different responses is repeated. Copied permissions reach Konsul's agents within 5 s.
const RETRY_DELAYS_MS: [u64; 5] = [250, 750, 2000, 3000, 4000];
const DIFFERENCES_PER_LINE_MAX: usize = 3;

/// A request with different responses.
struct Mismatch<'r> {
    request: &'r ComparedRequest<'r>,
    kind: LossKind,
    differences: Vec<Difference>,
}

struct Comparison<'s> {
    scope: &'s ComparisonScope<'s>,
    consul: ConnectionPool,
    konsul: ConnectionPool,
    /// The number of requests whose differences were all due to later changes.
    explained_mismatch_count: usize,
}

/// Sends each request once, repeats those whose responses differ, and returns the lasting differences as losses. A timeout also counts as
/// a loss.
pub(super) async fn run(scope: &ComparisonScope<'_>) -> anyhow::Result<Losses> {
    let began = Instant::now();
    let Ok(requests) = timeout(FIRST_ROUND_TIMEOUT, Box::pin(requests::requests_for_host(scope))).await else {
        return Ok(out_of_time("to list the services, keys and tokens"));
    };
    let requests = requests?;
    let mut comparison = Comparison {
        scope,
        consul: ConnectionPool::default(),
        konsul: ConnectionPool::default(),
        explained_mismatch_count: 0,
    };
    let mut losses = Losses::default();
    let mut mismatches = Vec::new();
    for (sent, request) in requests.iter().enumerate() {
        if began.elapsed() > FIRST_ROUND_TIMEOUT {
            losses = out_of_time(&format!(
                "for {} of {} requests, from {request} on",
                requests.len() - sent,
                requests.len()
            ));
            break;
        }
        mismatches.extend(comparison.compare_request(request).await);
    }
    if timeout_at(began + TOTAL_TIMEOUT, Box::pin(comparison.recheck_mismatches(&mut mismatches))).await.is_err() {
        losses.merge(&out_of_time("to confirm that the differences last"));
    }
    for Mismatch { request, kind, differences } in &mismatches {
        let words: Vec<String> = differences.iter().take(DIFFERENCES_PER_LINE_MAX).map(Difference::describe).collect();
        let rest = if differences.len() > words.len() { "; and more" } else { "" };
        losses.add(*kind, [format!("{request}: {}{rest}", words.join("; "))]);
    }
    if scope.http_listeners.is_empty() {
        losses.add(LossKind::NotCompared, ["reads and permissions: Konsul takes over no port for HTTP".to_owned()]);
    }
    tracing::info!(
        "of {} requests, {} differ, and {} were not compared because their subject changed after the copy",
        requests.len(),
        mismatches.len(),
        comparison.explained_mismatch_count
    );
    Ok(losses)
}

fn out_of_time(purpose: &str) -> Losses {
    Losses::with_kind(LossKind::NotCompared, [format!("the time did not suffice {purpose}")])
}

async fn send_and_summarize(
    content: &RequestKind,
    endpoint: &Endpoint,
    connections: &mut ConnectionPool,
) -> ResponseSummary {
    let sent = match content {
        RequestKind::Dns(lookup) => timeout(RESPONSE_TIMEOUT, Box::pin(lookup.send(endpoint))).await,
        RequestKind::Http(read, caller) => {
            timeout(RESPONSE_TIMEOUT, Box::pin(connections.send(read, caller, endpoint))).await
        }
    };
    let error = match sent {
        Ok(Ok(summary)) => return summary,
        Ok(Err(error)) => error,
        Err(elapsed) => elapsed.into(),
    };
    tracing::warn!("{} did not respond to the comparison: {error:#}", endpoint.address);
    ResponseSummary::default()
}

impl Comparison<'_> {
    /// Returns how the responses of both systems differ, if they do. Sends one request at a time, because all hosts do so at once, beside
    /// the clients.
    async fn compare_request<'r>(&mut self, request: &'r ComparedRequest<'r>) -> Option<Mismatch<'r>> {
        let ComparedRequest { listener, kind: content } = request;
        let (consul, konsul) = tokio::join!(
            send_and_summarize(content, &listener.consul, &mut self.consul),
            send_and_summarize(content, &listener.konsul, &mut self.konsul)
        );
        let mut differences = differences(&consul, &konsul);
        if let RequestKind::Http(HttpProbe::ResponseHeaders, _) = content {
            // Clients ignore further headers.
            differences.retain(|difference| difference.consul_value != MISSING_ITEM_LABEL);
        }
        if differences.is_empty() {
            return None;
        }
        let kind = match content {
            _ if consul.status.is_none() => LossKind::NotCompared,
            // `plan` names the settings behind these differences with the same kinds, so the operator need not accept a wider one.
            RequestKind::Dns(lookup) if lookup.target == LookupTarget::OutsideDomain => LossKind::Recursors,
            RequestKind::Dns(_)
                if differences.iter().all(|difference| difference.item.as_deref() == Some(TTL_ITEM_LABEL)) =>
            {
                LossKind::DnsRecords
            }
            RequestKind::Http(HttpProbe::ResponseHeaders, _) if consul.status == konsul.status => LossKind::Headers,
            RequestKind::Dns(_) => LossKind::DnsAnswers,
            RequestKind::Http(HttpProbe::Permissions(_) | HttpProbe::WithoutCertificate, _) => LossKind::Permissions,
            RequestKind::Http(..) => LossKind::Responses,
        };
        Some(Mismatch { request, kind, differences })
    }

    /// Repeats the mismatched requests after each retry delay. `findings` keeps only the mismatches that persist and that no change since
    /// the copy explains. The explained ones are counted.
    async fn recheck_mismatches(&mut self, findings: &mut Vec<Mismatch<'_>>) {
        for delay_ms in RETRY_DELAYS_MS {
            if findings.is_empty() {
                return;
            }
            sleep(Duration::from_millis(delay_ms)).await;
            let mut again = Vec::new();
            for finding in &*findings {
                again.extend(self.compare_request(finding.request).await);
            }
            let mut changes = PostCopyChangeDetector::new(self.scope);
            for finding in &mut again {
                finding.retain_unexplained(&mut changes).await;
            }
            let mismatch_count = again.len();
            again.retain(|finding| !finding.differences.is_empty());
            self.explained_mismatch_count += mismatch_count - again.len();
            *findings = again;
        }
    }
}

impl Mismatch<'_> {
    /// Drops the differences that a change since the copy explains. It keeps at most one more than a line shows, which is enough to say
    /// that there are more.
    async fn retain_unexplained(&mut self, changes: &mut PostCopyChangeDetector<'_>) {
        for difference in std::mem::take(&mut self.differences) {
            if self.differences.len() > DIFFERENCES_PER_LINE_MAX {
                break;
            }
            // A failed search explains nothing. The next round repeats it.
            let is_explained =
                Box::pin(changes.explains_difference(&self.request.kind, &difference)).await.unwrap_or(false);
            if !is_explained {
                self.differences.push(difference);
            }
        }
    }
}
