//! The checks of external hosts, on which nothing can be installed. The leader runs them with the same tasks as a host runs its own.

use super::catalog::Catalog;
use super::check_state::{CheckState, HostCatalog};
use super::definition::{CheckDefinition, Job, Probe};
use super::definition_files::lowercase_id;
use super::probe::CheckResult;
use super::runner::{self, CheckRunner, ProbeResources};
use crate::metrics::AgentMetrics;
use konsul_api::catalog::{CHECKED_META_KEY, has_masked_password};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::CheckTls;
use konsul_state::{Check, DecodeError, HostRows, Node, RegistrationOrigin, Row, SERF_HEALTH, StateError, View};
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(crate) const MASK_AS_PASSWORD: &str = "the password in the URL is the mask that responses show; send the real one";

/// Starts the checks of external hosts. Cheap to clone.
#[derive(Clone)]
pub struct ExternalChecks {
    resources: ProbeResources,
    may_probe_loopback: bool,
}

/// The checks that run, by host and id in lower case. They end when this is dropped.
#[derive(Default)]
pub(crate) struct RunningExternalChecks {
    by_place: HashMap<[String; 2], RunningCheck>,
    tasks: TaskTracker,
}

struct RunningCheck {
    definition: String,
    state: Arc<CheckState>,
    _task: AbortOnDropHandle<()>,
}

/// Returns whether a host has the metadata that asks the servers to run its checks.
pub(crate) fn asks_for_checks(host: &Node<'_>) -> bool {
    host.meta.iter().flatten().any(|pair| *pair == (CHECKED_META_KEY, "true"))
}

/// Returns the names of the hosts whose checks the servers run. A server or an agent runs its own, whatever its metadata says.
pub(crate) fn checked_hosts(view: &View) -> Result<Vec<String>, StateError> {
    let mut names = Vec::new();
    for Row { value: host, .. } in view.nodes()? {
        if !asks_for_checks(&host) {
            continue;
        }
        let is_server_or_agent =
            view.check(host.name, SERF_HEALTH)?.is_some_and(|row| row.value.origin == RegistrationOrigin::Cluster);
        if !is_server_or_agent {
            names.push(host.name.to_owned());
        }
    }
    Ok(names)
}

/// Returns the job for the `Definition` of a check in the catalog, or the reason why the servers do not run it.
pub(crate) fn external_job(definition: &str) -> Result<Job, String> {
    let mut fields: Map<String, Value> = serde_json::from_str(definition).map_err(|error| error.to_string())?;
    if !fields.contains_key("HTTP") && !fields.contains_key("TCP") {
        return Err("the servers run only HTTP and TCP checks of other hosts".to_owned());
    }
    // The parser requires a name, but only the job is used.
    fields.insert("Name".to_owned(), "external".into());
    let text = Value::Object(fields).to_string();
    let job = CheckDefinition::parse(text.as_bytes()).map_err(|error| error.client_message())?.job;
    // A definition with two types is invalid, so this only guards against a change of that rule.
    if !matches!(job.probe, Probe::Http(_) | Probe::Tcp { .. }) {
        return Err(format!("the servers run no check of the type {}", job.probe.kind()));
    }
    if matches!(&job.probe, Probe::Http(probe) if has_masked_password(&probe.url)) {
        return Err(MASK_AS_PASSWORD.to_owned());
    }
    if !job.deregister_after.is_zero() {
        return Err("DeregisterCriticalServiceAfter is not available for a host that the servers check".to_owned());
    }
    Ok(job)
}

impl ExternalChecks {
    /// `catalog` receives the results. `may_probe_loopback`: whether the whole cluster is on this host. In any other cluster, a client of
    /// one host could reach the local services of whichever server leads.
    pub fn new(
        catalog: Arc<dyn Catalog>,
        metrics: AgentMetrics,
        tls: CheckTls,
        may_probe_loopback: bool,
    ) -> ExternalChecks {
        let resources = ProbeResources::new(HostCatalog { catalog, node: "".into() }, metrics, tls);
        ExternalChecks { resources, may_probe_loopback }
    }

    /// Starts and stops checks until exactly those of these hosts run that have a definition.
    pub(crate) fn sync(&self, running: &mut RunningExternalChecks, hosts: &[HostRows]) -> Result<(), DecodeError> {
        let mut previous = std::mem::take(&mut running.by_place);
        for host in hosts {
            for row in host.checks()?.iter().filter(|row| !row.value.definition.is_empty()) {
                let key = [row.value.node, row.value.id].map(lowercase_id);
                let unchanged = previous.remove(&key).filter(|check| check.definition == row.value.definition);
                let check = unchanged.unwrap_or_else(|| self.start(row, &running.tasks));
                check.state.adopt_catalog_result(row);
                running.by_place.insert(key, check);
            }
        }
        // The checks that are left in `previous` stop when it is dropped.
        Ok(())
    }

    fn start(&self, row: &Row<Check<'_>>, tasks: &TaskTracker) -> RunningCheck {
        let mut resources = self.resources.clone();
        resources.host_catalog.node = row.value.node.into();
        let state = Arc::new(CheckState::new(row, Instant::now(), Duration::ZERO));
        let task = match external_job(row.value.definition) {
            Ok(job) => {
                let job = Job { is_from_other_host: !self.may_probe_loopback, ..job };
                runner::run_check(CheckRunner { resources, state: Arc::clone(&state), job })
            }
            // A check that cannot be run must not pass.
            Err(why) => {
                runner::report_constant_result(resources.host_catalog, Arc::clone(&state), CheckResult::critical(why))
            }
        };
        let definition = row.value.definition.to_owned();
        RunningCheck { definition, state, _task: AbortOnDropHandle::new(tasks.spawn(task)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_run_only_http_and_tcp_checks_and_never_a_command() {
        for (definition, expected) in [
            (r#"{"Interval":"10s","TCP":"db:5432"}"#, Ok("tcp")),
            (r#"{"Interval":"10s","HTTP":"https://db/","Header":{"A":["b"]},"TLSSkipVerify":true}"#, Ok("http")),
            (r#"{"Interval":"10s","ScriptArgs":["/bin/true"]}"#, Err("only HTTP and TCP")),
            (r#"{"Interval":"10s","TCP":"db:5432","ScriptArgs":["/bin/true"]}"#, Err("cannot both be specified")),
            (r#"{"OSService":"ssh"}"#, Err("only HTTP and TCP")),
            (r#"{"TCP":"db:5432"}"#, Err("Interval must be > 0")),
            (r#"{"Interval":"10s","TCP":"db"}"#, Err("contains no port")),
            (r#"{"Interval":"10s","TCP":"db:1","DeregisterCriticalServiceAfter":"1h0m0s"}"#, Err("is not available")),
        ] {
            match (external_job(definition), expected) {
                (Ok(job), Ok(kind)) => assert_eq!(job.probe.kind(), kind),
                (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
                (found, _) => panic!("{definition}: {found:?}"),
            }
        }
    }
}
