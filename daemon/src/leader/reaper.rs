//! The leader deregisters services that have been critical for longer than their checks allow (`DeregisterCriticalServiceAfter`),
//! because the hosts that registered them may be gone.

use super::LeaderDeps;
use crate::checks::Job;
use crate::clock::Timestamp;
use crate::raft::Consistency;
use crate::telemetry::chain;
use konsul_state::{CatalogOp, CatalogRow, CatalogVerb, Check, CheckStatus, Row, Service, StateError, TxnOp, View};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two searches for such services.
const ROUND: Duration = Duration::from_secs(30);
/// The minimum of `DeregisterCriticalServiceAfter`.
const AFTER_MIN: Duration = Duration::from_secs(60);

/// Runs until `stop`, the end of the term. A new leader starts to count again.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let mut critical = Critical::default();
    while stop.run_until_cancelled(tokio::time::sleep(ROUND)).await.is_some() {
        if let Err(error) = round(&deps, &mut critical).await {
            tracing::warn!(error, "the search for services that stay critical failed; the leader tries again");
        }
    }
}

/// Critical checks by host and id, with the time at which the leader first saw them critical.
#[derive(Debug, Default)]
struct Critical(BTreeMap<(String, String), Timestamp>);

/// A service to deregister, and the check that is the reason.
#[derive(Debug, PartialEq, Eq)]
struct Due {
    node: String,
    service_id: String,
    service_name: String,
    check_id: String,
    /// The modify index of the check, which proves that it has not changed since.
    modify_index: u64,
}

async fn round(deps: &LeaderDeps, critical: &mut Critical) -> Result<(), String> {
    let permit = deps.consensus.permit(Consistency::Leader).await.map_err(|error| chain(&error))?;
    let view = deps.consensus.view(&permit).map_err(|error| chain(&error))?;
    let now = deps.clock.now();
    let mut known = std::mem::take(critical);
    // Searching may block for long, because there may be very many checks.
    let looked = tokio::task::spawn_blocking(move || look(&view, &mut known, now).map(|due| (known, due)));
    let due;
    (*critical, due) = looked.await.map_err(|error| error.to_string())?.map_err(|error| chain(&error))?;
    for due in due {
        let removed = deps.consensus.propose(&due.ops()).await.map_err(|error| chain(&error))?;
        if removed.outcome.is_ok() {
            let Due { node, service_id, check_id, .. } = &due;
            tracing::info!(
                node,
                service = service_id,
                check = check_id,
                "a service was deregistered, because it was critical for too long"
            );
        }
    }
    Ok(())
}

fn look(view: &View, critical: &mut Critical, now: Timestamp) -> Result<Vec<Due>, StateError> {
    Ok(critical.due(&view.critical_checks()?, now))
}

impl Critical {
    /// Returns the services whose time is over, each with one of its checks.
    fn due(&mut self, checks: &[Row<Check<'_>>], now: Timestamp) -> Vec<Due> {
        let mut still = BTreeMap::new();
        let mut due: Vec<Due> = Vec::new();
        for row in checks {
            let check = &row.value;
            let Some(after) = limit(check) else { continue };
            let key = (check.node.to_owned(), check.id.to_owned());
            let since = self.0.get(&key).copied().unwrap_or(now);
            still.insert(key, since);
            let is_known = due.last().is_some_and(|due| due.node == check.node && due.service_id == check.service_id);
            if now.since(since) >= after && !is_known {
                due.push(Due {
                    node: check.node.to_owned(),
                    service_id: check.service_id.to_owned(),
                    service_name: check.service_name.to_owned(),
                    check_id: check.id.to_owned(),
                    modify_index: row.modify_index.get(),
                });
            }
        }
        self.0 = still;
        due
    }
}

/// Returns how long a service may have this critical check. Returns `None` if there is no limit, or if the check is not critical.
fn limit(check: &Check<'_>) -> Option<Duration> {
    if check.status != CheckStatus::Critical || check.service_id.is_empty() || check.job.is_empty() {
        return None;
    }
    let after = Job::decode(check.job)?.deregister_after;
    (!after.is_zero()).then(|| after.max(AFTER_MIN))
}

impl Due {
    /// Returns operations that deregister the service, unless the check has changed since it was read.
    fn ops(&self) -> Vec<TxnOp<'_>> {
        let Due { node, service_id, service_name, check_id, modify_index } = self;
        let check = Check { node, id: check_id, ..Check::default() };
        let service = Service { id: service_id, name: service_name, ..Service::default() };
        let remove = |verb, row| TxnOp::Catalog(CatalogOp { verb, row });
        vec![
            remove(CatalogVerb::DeleteCas(*modify_index), CatalogRow::Check(check)),
            remove(CatalogVerb::Delete, CatalogRow::Service { node, service }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::{Probe, Thresholds};
    use konsul_state::Index;

    fn job(after_s: u64) -> String {
        let job = Job {
            probe: Probe::Ttl(Duration::from_secs(10)),
            interval: Duration::ZERO,
            timeout: Duration::ZERO,
            thresholds: Thresholds::default(),
            deregister_after: Duration::from_secs(after_s),
            output_bytes_max: 0,
        };
        job.encode()
    }

    fn check<'a>(id: &'a str, service_id: &'a str, status: CheckStatus, job: &'a str) -> Row<Check<'a>> {
        let value = Check { node: "n1", id, service_id, service_name: "web", status, job, ..Check::default() };
        Row { value, create_index: Index::new(1), modify_index: Index::new(7) }
    }

    #[test]
    fn a_service_is_due_when_one_check_stayed_critical_for_long_enough() {
        use CheckStatus::{Critical as Down, Passing};
        let (never, short, long) = (job(0), job(1), job(90));
        let all = |status| {
            vec![
                check("a", "web1", status, &long),
                check("b", "web1", status, &long),
                check("c", "web2", Down, &never),
                check("d", "web3", Down, &short),
                check("e", "", Down, &short),
                check("f", "web4", Down, ""),
            ]
        };
        let mut critical = Critical::default();
        let mut due = |second: u64, status| {
            let due = critical.due(&all(status), Timestamp::from_start(Duration::from_secs(second)));
            due.into_iter().map(|due| due.service_id).collect::<Vec<_>>()
        };
        assert!(due(0, Down).is_empty());
        assert!(due(59, Down).is_empty(), "no check may ask for less than a minute");
        assert_eq!(due(60, Down), ["web3"]);
        assert_eq!(due(90, Down), ["web1", "web3"]);
        // The check passed in between.
        assert_eq!(due(100, Passing), ["web3"]);
        assert_eq!(due(180, Down), ["web3"]);
    }
}
