//! The services and checks that an agent runs. It registers them if its next start is in another cluster.
//!
//! A cluster that was restored from a backup has the registrations of that time. Applications register themselves only when they start, so
//! the host is the only one that knows what has changed since. In the same cluster the catalog decides, and the file is not used.

use super::remote_catalog::RemoteCatalog;
use crate::backup::group_into_registrations;
use crate::checks::{Catalog as _, Job, LOCAL_FAULTS_CHECK_ID, Probe, is_agent_managed};
use crate::cluster::agent_entry::AgentIdentity;
use crate::upstream::{self, Upstream, UpstreamError};
use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::{Method, StatusCode};
use konsul_api::catalog::{DEFINITION_ERRORS_CHECK_ID, SHUTDOWN_CHECK_ID};
use konsul_replication::durable;
use konsul_replication::telemetry::chain;
use konsul_state::{
    CatalogWrite, Check, CheckStatus, DecodeError, Deregistration, HostRows, Node, Proposal as _, Registration,
    Service, VERSION_MAX,
};
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::coop::unconstrained;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The file has the id of the cluster, followed by the encoded rows of the host.
const FILE_NAME: &str = "last-registrations";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Limits the flushes of a host whose checks change all the time.
const STORE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The checks with which a process describes itself. The next one writes its own.
const PROCESS_CHECK_IDS: [&str; 3] = [LOCAL_FAULTS_CHECK_ID, SHUTDOWN_CHECK_ID, DEFINITION_ERRORS_CHECK_ID];

/// The file, and the identity with which this process has started.
#[derive(Clone)]
pub(super) struct LastRegistrations {
    path: PathBuf,
    cluster_id: [u8; 16],
    host: String,
}

#[derive(Debug, thiserror::Error)]
enum RegisterError {
    #[error("read the file {FILE_NAME}")]
    ReadFile(#[from] io::Error),
    #[error("read the rows of this host")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error("the server answered {status}: {text}")]
    Status { status: StatusCode, text: String },
}

impl RegisterError {
    fn may_pass(&self) -> bool {
        match self {
            RegisterError::ReadFile(_) | RegisterError::Decode(_) => false,
            RegisterError::Upstream(_) => true,
            RegisterError::Status { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
        }
    }
}

impl LastRegistrations {
    pub(super) fn new(data_dir: &Path, identity: &AgentIdentity) -> LastRegistrations {
        LastRegistrations {
            path: data_dir.join(FILE_NAME),
            cluster_id: identity.cluster_id,
            host: identity.name.clone(),
        }
    }

    /// Stores the rows that this process has. If no server has sent any, the file of the previous process stays.
    pub(super) fn store(&self, catalog: &RemoteCatalog) {
        if let Some(Ok(rows)) = unconstrained(catalog.host(&self.host)).now_or_never() {
            self.write(&rows);
        }
    }

    fn write(&self, rows: &HostRows) {
        if let Err(error) = durable::write(&self.path, &[self.cluster_id.as_slice(), &rows.encode()].concat()) {
            tracing::warn!(
                error = chain(&error),
                "cannot store the services of this host; if it starts in another cluster, restart its applications"
            );
        }
    }

    /// Stores the rows after each change, so that the file survives a crash, until `stop`. A write is never left running after that.
    pub(super) async fn keep_current(self, catalog: Arc<RemoteCatalog>, stop: CancellationToken) {
        let mut changes = catalog.watch_host(&self.host);
        stop.run_until_cancelled(catalog.wait_for_rows()).await;
        while !stop.is_cancelled() {
            let file = self.clone();
            let catalog = Arc::clone(&catalog);
            // A panic ends the process.
            drop(tokio::task::spawn_blocking(move || file.store(&catalog)).await);
            let next_change = async {
                sleep(STORE_INTERVAL_MIN).await;
                changes.next().await;
            };
            stop.run_until_cancelled(next_change).await;
        }
    }

    /// Deletes the file.
    pub(super) fn remove(&self) {
        if let Err(error) = durable::remove(&self.path) {
            tracing::warn!(
                error = chain(&error),
                "the former services of this host were not deleted; delete {FILE_NAME}"
            );
        }
    }

    /// Makes the catalog match the file, if that is from another cluster. The caller asks for the rows only afterwards. Each change of a
    /// client waits for the rows, so it follows these writes.
    pub(super) async fn register_in_new_cluster(&self, upstream: &Upstream) {
        while let Err(error) = self.try_register(upstream).await {
            if !error.may_pass() {
                tracing::error!(
                    error = chain(&error),
                    "cannot register the services that this host ran in its former cluster; restart its applications"
                );
                return;
            }
            tracing::debug!(error = chain(&error), "the former services of this host are not registered yet");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_register(&self, upstream: &Upstream) -> Result<(), RegisterError> {
        let Some(former) = self.load_if_of_other_cluster()? else { return Ok(()) };
        let current = HostRows::decode(&call(upstream, Method::GET, "rows", Vec::new()).await?)?;
        for write in writes_to_match(&self.host, &former, &current)? {
            let mut command = Vec::new();
            write.encode(&mut command);
            match call(upstream, Method::PUT, "write", command).await {
                Ok(_rows) => {}
                Err(error) if error.may_pass() => return Err(error),
                Err(error) => tracing::warn!(error = chain(&error), "a former registration of this host was refused"),
            }
        }
        tracing::info!("the services and checks that this host ran in its former cluster were registered");
        Ok(())
    }

    fn load_if_of_other_cluster(&self) -> Result<Option<HostRows>, RegisterError> {
        let bytes = match std::fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let (cluster_id, rows) = bytes.split_first_chunk::<16>().ok_or(DecodeError::Invalid { what: "cluster id" })?;
        if *cluster_id == self.cluster_id {
            return Ok(None);
        }
        let rows = HostRows::decode(rows)?;
        // A disk image may have the file of another host.
        let is_own = rows.node()?.is_some_and(|node| node.value.name.eq_ignore_ascii_case(&self.host));
        Ok(is_own.then_some(rows))
    }
}

/// Sends a request to a server, and returns the body of its response. Unlike a heartbeat, it leaves the cached rows unchanged.
async fn call(upstream: &Upstream, method: Method, route: &str, body: Vec<u8>) -> Result<Bytes, RegisterError> {
    let path = format!("/v1/internal/agent/{route}?version={VERSION_MAX}");
    let request = upstream::build_request(method, &path, body).expect("the path is valid");
    let response = upstream.send_own_request(request).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(RegisterError::Status { status, text: String::from_utf8_lossy(response.body()).into_owned() }),
    }
}

fn own_services(rows: &HostRows) -> Result<Vec<Service<'_>>, DecodeError> {
    let services = rows.services()?.into_iter().map(|row| row.value);
    Ok(services.filter(|service| is_agent_managed(service.origin)).collect())
}

fn own_checks(rows: &HostRows) -> Result<Vec<Check<'_>>, DecodeError> {
    let checks = rows.checks()?.into_iter().map(|row| row.value);
    Ok(checks.filter(|check| is_agent_managed(check.origin) && !PROCESS_CHECK_IDS.contains(&check.id)).collect())
}

/// Makes a probe critical until it has run, because its status is from before the outage. A TTL check keeps its status until its stored
/// deadline, as after any restart.
fn without_probe_result(check: Check<'_>) -> Check<'_> {
    match Job::decode(check.agent_run_spec) {
        None | Some(Job { probe: Probe::Ttl(_), .. }) => check,
        Some(_) => Check { status: CheckStatus::Critical, output: "", ..check },
    }
}

/// Returns the writes that replace the host's own services and checks in `current` with those in `former`. Rows that clients have written
/// through the catalog stay. Checks are removed last, unless their id is needed, so that no instance is healthy for lack of one.
fn writes_to_match<'r>(
    host: &'r str,
    former: &'r HostRows,
    current: &'r HostRows,
) -> Result<Vec<CatalogWrite<'r>>, DecodeError> {
    let services = own_services(former)?;
    let checks: Vec<Check<'r>> = own_checks(former)?.into_iter().map(without_probe_result).collect();
    let service_ids: HashSet<String> = services.iter().map(|service| service.id.to_ascii_lowercase()).collect();
    let service_id_by_check: HashMap<String, &str> =
        checks.iter().map(|check| (check.id.to_ascii_lowercase(), check.service_id)).collect();
    let deregister =
        |service_id, check_id| CatalogWrite::Deregister(Deregistration { node: host, service_id, check_id });

    let mut writes = Vec::new();
    for service in own_services(current)? {
        if !service_ids.contains(&service.id.to_ascii_lowercase()) {
            writes.push(deregister(service.id, ""));
        }
    }
    let mut last_writes = Vec::new();
    for check in own_checks(current)? {
        match service_id_by_check.get(&check.id.to_ascii_lowercase()) {
            None => last_writes.push(deregister("", check.id)),
            // A check never changes its service.
            Some(id) if !id.eq_ignore_ascii_case(check.service_id) => writes.push(deregister("", check.id)),
            Some(_) => {}
        }
    }
    for registration in group_into_registrations(&Node { name: host, ..Node::default() }, services, checks) {
        writes.push(CatalogWrite::Register(Registration { skip_node_update: true, ..registration }));
    }
    writes.extend(last_writes);
    Ok(writes)
}
