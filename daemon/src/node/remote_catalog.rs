//! The catalog of an agent: a copy of the host's own rows, and writes over the network.
//!
//! One request for the rows is always open, on which this host and a server show each other that they are alive. The server answers it after a
//! change. During an outage the last rows stay in use, so that health checks continue.

mod errors;

use super::ended_processes;
use crate::checks::{Catalog, CatalogError, CatalogSubscription, RowSelection, WriteOutcome};
use crate::cluster::agent_entry::AgentIdentity;
use crate::cluster::datacenter::Datacenter;
use crate::cluster::local_address;
use crate::metrics::DifferenceMetrics;
use crate::upstream::difference::{Budget, DifferenceReceiver, Exchange, RequestKey, is_difference};
use crate::upstream::{self, Upstream, UpstreamError, channel_failure};
use bytes::Bytes;
use errors::{body_text, no_leader_error, refusal_error, unknown_outcome_error};
use futures_util::future::BoxFuture;
use hyper::header::HeaderMap;
use hyper::http::uri::InvalidUri;
use hyper::{Method, Request, Response, StatusCode};
use konsul_api::headers::{INDEX, KNOWN_LEADER};
use konsul_api::text::{from_hex, hex};
use konsul_replication::clock::Clock;
use konsul_replication::requester::Requester;
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogWrite, CheckStatus, DecodeError, HostRows, Index, Proposal as _, VERSION_MAX};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Headers of a response with rows.
const ROWS_HASH_HEADER: &str = "x-konsul-hash";
const CA_PIN_HEADER: &str = "x-konsul-pin";
const SERVERS_HEADER: &str = "x-konsul-servers";
const REVOCATION_INDEX_HEADER: &str = "x-konsul-revoked";
const DNS_ACL_VERSION_HEADER: &str = "x-konsul-dns-rights";
const CLUSTER_INFO_ID_HEADER: &str = "x-konsul-contacts";
const DATACENTER_HEADER: &str = "x-konsul-datacenter";
const ROW_EXISTED_HEADER: &str = "x-konsul-existed";
/// Pause before the next request after a failure. It doubles with each failure. It stays short, because a host that returns after an outage
/// is critical until a server hears it.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Silence of all servers that is logged. Changing the server usually takes less time, and is no event.
const OUTAGE_LOG_THRESHOLD: Duration = Duration::from_secs(10);
/// After an orderly restart, a registration waits this long for the first response of a server before it is queued.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a reboot, the first heartbeat waits this long for the reset of the checks.
const CHECK_RESET_TIMEOUT: Duration = Duration::from_secs(2);

/// The rows of this host, as a server has sent them last.
pub struct RemoteCatalog {
    /// The name of this host.
    host_name: String,
    /// A random number that distinguishes this process from others with the same identity.
    process_identity: u64,
    /// The numbers of the processes before this one, as far as they have stopped in order.
    ended_processes: Vec<u64>,
    /// Started with this process.
    clock: Clock,
    upstream: Upstream,
    /// How long a request waits for a server.
    server_wait_timeout: Duration,
    rows: watch::Sender<CachedHostRows>,
    /// Has the last response with rows. It is not the receiver for clients, whose responses would evict it.
    differences: DifferenceReceiver,
    /// Identifies what this host knows of the cluster.
    cluster_info_id: AtomicU64,
}

#[derive(Clone, Default)]
struct CachedHostRows {
    rows: Arc<HostRows>,
    /// The hash by which servers recognize these rows; `None`: no server has sent any yet.
    hash: Option<[u8; 16]>,
    /// The index of the last write that these rows contain.
    last_write_index: Index,
}

/// A server has not answered the request for the rows.
#[derive(Debug, thiserror::Error)]
enum PollError {
    #[error("this host was removed from the cluster")]
    HostRemoved,
    #[error("this host is a copy of another one")]
    HostIsClone,
    /// Also if this host has chosen another server meanwhile.
    #[error("the server does not answer")]
    NoResponse,
    #[error("create the request")]
    InvalidPath(#[from] InvalidUri),
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error("the server answered {status}: {text}")]
    Refused { status: StatusCode, text: String },
    #[error(transparent)]
    Rows(#[from] RowsError),
}

/// A response contains no valid rows.
#[derive(Debug, thiserror::Error)]
enum RowsError {
    #[error("the response has no valid header {name}")]
    InvalidHeader { name: &'static str },
    #[error("read the rows of this host")]
    Decode(#[from] DecodeError),
}

/// The catalog of this host has only its own rows.
#[derive(Debug, thiserror::Error)]
#[error("this host is not a member of the cluster, so its checks can only follow services of the host itself")]
struct NotOwnHostError;

impl RemoteCatalog {
    /// Creates the catalog of this host. `server_wait_timeout`: how long a request waits for a server.
    pub fn new(host: &str, clock: Clock, upstream: Upstream, server_wait_timeout: Duration) -> RemoteCatalog {
        let rows = watch::Sender::new(CachedHostRows::default());
        RemoteCatalog {
            host_name: host.to_owned(),
            process_identity: rand::random(),
            ended_processes: Vec::new(),
            clock,
            upstream,
            server_wait_timeout,
            rows,
            differences: DifferenceReceiver::new(DifferenceMetrics::default()),
            cluster_info_id: AtomicU64::default(),
        }
    }

    /// Allows writes at once if this host is new, so that no copy of it can exist.
    pub(super) fn skip_clone_check_if_new(self, is_new: bool) -> RemoteCatalog {
        if is_new {
            self.upstream.confirmed_not_cloned().set(()).expect("nothing was written yet");
        }
        self
    }

    /// Continues after the process that used this directory before.
    pub(super) fn resume_in(self, data_dir: &Path) -> RemoteCatalog {
        RemoteCatalog { ended_processes: ended_processes::take(data_dir), ..self }
    }

    /// Records for the next process that this one has stopped in order.
    pub(super) fn record_stop(&self, data_dir: &Path) {
        ended_processes::store(data_dir, [self.process_identity].into_iter().chain(self.ended_processes.clone()));
    }

    /// Keeps the rows current until the cluster refuses this host. Stores the servers and the datacenter when they change. Returns whether this
    /// host is a copy of another one; otherwise it was removed.
    pub async fn sync_until_refused(
        &self,
        mut identity: AgentIdentity,
        data_dir: &Path,
        datacenter: &Datacenter,
        has_rebooted: bool,
    ) -> bool {
        let mut pause = RETRY_DELAY_MIN;
        let mut is_outage_logged = false;
        loop {
            let error = match self.poll(has_rebooted).await {
                Ok(headers) => {
                    self.apply_headers(&headers, &mut identity, data_dir, datacenter);
                    if std::mem::take(&mut is_outage_logged) {
                        tracing::info!("a server answers this host again");
                    }
                    pause = RETRY_DELAY_MIN;
                    continue;
                }
                Err(PollError::HostRemoved) => return false,
                Err(PollError::HostIsClone) => return true,
                Err(error) => error,
            };
            if let PollError::Rows(_) = error {
                self.upstream.switch_to_next_server();
            }
            let is_outage = self.upstream.leader_contact_age().is_none_or(|silence| silence >= OUTAGE_LOG_THRESHOLD);
            if is_outage && !is_outage_logged {
                let error = chain(&error);
                tracing::warn!(error, "no server answers this host; it continues with the last known state");
                is_outage_logged = true;
            }
            sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
            pause = (pause * 2).min(RETRY_DELAY_MAX);
        }
    }

    /// Adopts what a server reports about its cluster, and stores the identity if that has changed.
    fn apply_headers(
        &self,
        headers: &HeaderMap,
        identity: &mut AgentIdentity,
        data_dir: &Path,
        datacenter: &Datacenter,
    ) {
        if header_text(headers, KNOWN_LEADER) == Some("false") {
            self.upstream.record_leaderless_contact();
        } else {
            self.upstream.record_leader_contact();
        }
        self.update_cluster_info(headers);
        let has_other_servers = self.update_servers(headers, identity);
        let has_other_name = learn_datacenter(headers, identity, datacenter);
        if (has_other_servers || has_other_name)
            && let Err(error) = identity.store(data_dir)
        {
            tracing::warn!(error = chain(&error), "the servers and the datacenter of this host were not stored");
        }
    }

    /// Waits for a change of the rows, and returns the headers of the response.
    async fn poll(&self, has_rebooted: bool) -> Result<HeaderMap, PollError> {
        if has_rebooted && self.rows.borrow().hash.is_none() {
            Box::pin(self.wait_for_check_reset()).await?;
        }
        let cached = self.rows.borrow().clone();
        let mut request = self.rows_request(cached.hash)?;
        let exchange = self.offer_difference(&mut request);
        let response = self.upstream.long_poll(request).await.ok_or(PollError::NoResponse)??;
        match response.status() {
            StatusCode::OK => {
                let last_write_index = cached.last_write_index;
                let rows = CachedHostRows { last_write_index, ..self.rows_in(&response, exchange).await? };
                // After a write in the meantime, these rows may be older than those that the response to the write had.
                replace_rows_if_newer(&self.rows, rows, |present_index| present_index == last_write_index);
            }
            StatusCode::NO_CONTENT => {}
            StatusCode::GONE => return Err(PollError::HostRemoved),
            StatusCode::CONFLICT => return Err(PollError::HostIsClone),
            status => return Err(PollError::Refused { status, text: body_text(&response) }),
        }
        Ok(response.into_parts().0.headers)
    }

    /// Reads the rows without sending a heartbeat, and waits a limited time until no check has its status from before the reboot. The first
    /// heartbeat makes the host passing, which would put its dead instances into DNS.
    async fn wait_for_check_reset(&self) -> Result<(), PollError> {
        let path = format!("/v1/internal/agent/rows?version={VERSION_MAX}");
        let request = upstream::build_request(Method::GET, &path, Bytes::new())?;
        let response = self.upstream.send_own_request(request).await?;
        // A refusal is ignored here, because the poll that follows gets the same one.
        if response.status() != StatusCode::OK {
            return Ok(());
        }
        let before = decode_rows(response.headers(), response.body())?;
        let boot_index = before.rows.newest_modify_index().map_err(RowsError::from)?;
        replace_rows_if_newer(&self.rows, before, |known| known == Index::ZERO);
        let mut rows = self.rows.subscribe();
        drop(timeout(CHECK_RESET_TIMEOUT, rows.wait_for(|known| are_checks_reset(&known.rows, boot_index))).await);
        Ok(())
    }

    /// Returns the request for the rows. A server answers as soon as they differ from the known ones.
    fn rows_request(&self, known_hash: Option<[u8; 16]>) -> Result<Request<upstream::Body>, PollError> {
        let hash = known_hash.map(|hash| hex(&hash)).unwrap_or_default();
        let contacts = self.cluster_info_id.load(Ordering::Relaxed);
        let path = format!(
            "/v1/internal/agent/rows?version={VERSION_MAX}&hash={hash}&contacts={contacts}&{}",
            self.process_query_params()
        );
        Ok(upstream::build_request(Method::GET, &path, Bytes::new())?)
    }

    fn offer_difference(&self, request: &mut Request<upstream::Body>) -> Exchange {
        self.differences.offer(RequestKey::of(&"rows"), Budget::MAX, request.headers_mut())
    }

    /// Returns the rows in a response. If that is a damaged difference, asks for all rows.
    async fn rows_in(&self, response: &Response<Bytes>, exchange: Exchange) -> Result<CachedHostRows, PollError> {
        if !is_difference(response.headers()) {
            return Ok(decode_rows(response.headers(), response.body())?);
        }
        match exchange.parse(response.body()).and_then(|difference| exchange.apply(difference, |rows| rows.to_vec())) {
            Ok(rows) => return Ok(decode_rows(response.headers(), &rows)?),
            Err(error) => tracing::warn!(error = chain(&error), "a difference is damaged, so all rows are requested"),
        }
        let response = self.upstream.send_own_request(self.rows_request(None)?).await?;
        if response.status() != StatusCode::OK {
            return Err(PollError::Refused { status: response.status(), text: body_text(&response) });
        }
        Ok(decode_rows(response.headers(), response.body())?)
    }

    /// Records the versions of permissions and of the cluster's description that a server has.
    fn update_cluster_info(&self, headers: &HeaderMap) {
        if let Some(revoked) = header_number(headers, REVOCATION_INDEX_HEADER).map(Index::new)
            && revoked > self.upstream.revocation_index()
        {
            self.upstream.record_revocation_index(revoked);
            // Wakes the clients that wait for a change of a service, because they may have lost the permission to read it.
            self.rows.send_modify(|_| ());
        }
        self.cluster_info_id
            .store(header_number(headers, CLUSTER_INFO_ID_HEADER).unwrap_or_default(), Ordering::Relaxed);
        self.upstream.set_dns_acl_version(header_number(headers, DNS_ACL_VERSION_HEADER));
    }

    /// Adopts the addresses of the servers and the key of their CA. Returns whether the identity has changed.
    fn update_servers(&self, headers: &HeaderMap, identity: &mut AgentIdentity) -> bool {
        let Some(pin) = header_text(headers, CA_PIN_HEADER).and_then(|pin| from_hex(pin.as_bytes())) else {
            return false;
        };
        let servers = parse_servers(header_text(headers, SERVERS_HEADER).unwrap_or_default());
        if servers.is_empty() {
            return false;
        }
        let has_changed = self.upstream.set_servers(pin, servers.clone());
        if has_changed {
            identity.pin = pin;
            identity.servers = servers;
        }
        has_changed
    }

    /// Waits until a server has sent the rows of this host.
    pub(super) async fn wait_for_rows(&self) {
        let mut rows = self.rows.subscribe();
        // The sender exists as long as this catalog.
        drop(rows.wait_for(|known| known.hash.is_some()).await);
    }

    /// Reads the rows of a host. After a start, waits until a server has sent them.
    async fn read(
        &self,
        name: &str,
        read: impl FnOnce(&HostRows) -> Result<HostRows, DecodeError>,
    ) -> Result<HostRows, CatalogError> {
        if !name.eq_ignore_ascii_case(&self.host_name) {
            return Err(CatalogError::Unavailable(NotOwnHostError.into()));
        }
        if timeout(self.server_wait_timeout, self.wait_for_rows()).await.is_err() {
            return Err(no_leader_error(self.server_wait_timeout));
        }
        read(&self.rows.borrow().rows).map_err(|error| CatalogError::Unavailable(error.into()))
    }

    /// Describes this process to servers, as parameters of a request.
    fn process_query_params(&self) -> String {
        format!("process={}&age={}", self.process_identity, self.clock.now().as_millis())
    }

    /// Sends a request to a server, and returns its response if that is a success.
    async fn call(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Response<Bytes>, CatalogError> {
        let request = upstream::build_request(method, path, body)
            .map_err(|too_long| CatalogError::Unavailable(too_long.into()))?;
        self.send(request).await
    }

    async fn send(&self, request: Request<upstream::Body>) -> Result<Response<Bytes>, CatalogError> {
        let began = Instant::now();
        match self.upstream.with_server_wait_timeout(self.server_wait_timeout).send_own_request(request).await {
            Ok(response) if response.status() == StatusCode::OK => Ok(response),
            Ok(response) => Err(refusal_error(&response, began.elapsed())),
            Err(UpstreamError::NoServer { .. } | UpstreamError::TooManyRequests { .. }) => {
                Err(no_leader_error(began.elapsed()))
            }
            Err(UpstreamError::LostAfterSend) => Err(unknown_outcome_error(began.elapsed())),
        }
    }

    /// Waits until a server confirms that this host is no copy of another one.
    async fn confirm_not_cloned(&self) -> Result<(), CatalogError> {
        let ended: Vec<String> = self.ended_processes.iter().map(u64::to_string).collect();
        let path = format!("/v1/internal/agent/first?{}&ended={}", self.process_query_params(), ended.join(","));
        self.call(Method::POST, &path, Vec::new()).await.map(drop)
    }

    /// Writes the row of this host with an address that need not be that of its connection. The new row arrives like a change of the leader.
    pub(super) async fn write_chosen_address(&self, write: &CatalogWrite<'_>) -> Result<(), CatalogError> {
        self.upstream.confirmed_not_cloned().get_or_try_init(|| self.confirm_not_cloned()).await?;
        let mut command = Vec::new();
        write.encode(&mut command);
        self.call(Method::PUT, &format!("{}&chosen", write_path()), command).await.map(drop)
    }

    /// Writes over a separate connection, which works even if the channel or its threads fail. The cached rows change with the next poll.
    pub(super) async fn write_without_channel(&self, write: &CatalogWrite<'_>) -> Result<(), CatalogError> {
        let began = Instant::now();
        let sent = async {
            self.upstream.confirmed_not_cloned().get_or_try_init(|| self.confirm_not_cloned()).await?;
            let mut command = Vec::new();
            write.encode(&mut command);
            let request = upstream::build_request(Method::PUT, &write_path(), command);
            let response =
                channel_failure::send_without_channel(&self.upstream, request.expect("the path is valid")).await;
            let response = response.ok_or_else(|| unknown_outcome_error(began.elapsed()))?;
            if response.status() == StatusCode::OK { Ok(()) } else { Err(refusal_error(&response, began.elapsed())) }
        };
        timeout(self.server_wait_timeout, sent).await.unwrap_or_else(|_| Err(unknown_outcome_error(began.elapsed())))
    }

    fn has_catalog_address(&self) -> bool {
        let rows = Arc::clone(&self.rows.borrow().rows);
        let Ok(Some(node)) = rows.node() else { return false };
        is_own_non_loopback_address(node.value.address, &local_address::permanent_addresses())
    }

    fn subscribe(&self) -> Box<dyn CatalogSubscription> {
        Box::new(HostRowsSubscription(self.rows.subscribe()))
    }
}

/// Returns whether other hosts reach this one at this address. `own`: its interfaces, and their addresses.
fn is_own_non_loopback_address(address: &str, own: &[(String, IpAddr)]) -> bool {
    own.iter().any(|(_, ip)| !ip.is_loopback() && address.parse() == Ok(*ip))
}

/// Returns whether each check that this host runs is critical, or has changed after `boot_index`.
fn are_checks_reset(rows: &HostRows, boot_index: Index) -> bool {
    let Ok(checks) = rows.checks() else { return false };
    let mut own_checks = checks.iter().filter(|row| !row.value.agent_run_spec.is_empty());
    own_checks.all(|row| row.modify_index > boot_index || row.value.status == CheckStatus::Critical)
}

/// Adopts the name of the datacenter that a server uses. Returns whether the identity has changed.
fn learn_datacenter(headers: &HeaderMap, identity: &mut AgentIdentity, datacenter: &Datacenter) -> bool {
    let Some(name) = header_text(headers, DATACENTER_HEADER) else { return false };
    if identity.datacenter.as_deref() == Some(name) {
        return false;
    }
    datacenter.set_name_in_cluster(name);
    identity.datacenter = Some(name.to_owned());
    true
}

impl Catalog for RemoteCatalog {
    fn can_read_other_hosts(&self) -> bool {
        false
    }

    fn has_leader(&self) -> bool {
        !self.upstream.is_leader_unreachable()
    }

    fn takes_writes_soon(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            if self.upstream.confirmed_not_cloned().initialized() {
                return true;
            }
            let has_previous_process_crashed = self.ended_processes.is_empty();
            if has_previous_process_crashed {
                // The servers need some seconds to rule out that this host is a copy.
                return false;
            }
            timeout(FIRST_RESPONSE_TIMEOUT, self.wait_for_rows()).await.is_ok()
        })
    }

    fn host<'c>(&'c self, name: &'c str) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(self.read(name, |rows| Ok(rows.clone())))
    }

    fn selected_rows<'c>(
        &'c self,
        name: &'c str,
        part: &'c RowSelection,
    ) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(self.read(name, |rows| part.read_from(rows)))
    }

    fn write<'c>(&'c self, write: &'c CatalogWrite<'c>) -> BoxFuture<'c, Result<WriteOutcome, CatalogError>> {
        Box::pin(async move {
            // Waits until a server has ruled out that this host is a copy, which would change the services of the first host. Check results
            // do not wait if this host has the address in the catalog: clients reach it there, and after a power cut they are urgent.
            let confirmation = self.upstream.confirmed_not_cloned();
            let is_urgent = || matches!(write, CatalogWrite::ReportCheck(_)) && self.has_catalog_address();
            if !confirmation.initialized() && !is_urgent() {
                confirmation.get_or_try_init(|| self.confirm_not_cloned()).await?;
            }
            debug_assert!(
                confirmation.initialized() || matches!(write, CatalogWrite::ReportCheck(_)),
                "only the results of checks are written before a server has ruled out a copy"
            );
            let mut command = Vec::new();
            write.encode(&mut command);
            let mut request = upstream::build_request(Method::PUT, &write_path(), command).expect("the path is valid");
            let exchange = self.offer_difference(&mut request);
            let began = Instant::now();
            let response = Box::pin(self.send(request)).await?;
            Requester::current().mark_started();
            let index = write_index(&response).map_err(|error| CatalogError::Unavailable(error.into()))?;
            // If the new rows are unreadable, the outcome is reported as unknown: the change was made, but this host cannot show it yet.
            let rows =
                self.rows_in(&response, exchange).await.map_err(|_error| unknown_outcome_error(began.elapsed()))?;
            let rows = CachedHostRows { last_write_index: index, ..rows };
            replace_rows_if_newer(&self.rows, rows, |known| known < index);
            let row_existed = response.headers().get(ROW_EXISTED_HEADER).is_some_and(|value| value == "true");
            Ok(WriteOutcome { row_existed, index })
        })
    }

    fn watch_host(&self, _own: &str) -> Box<dyn CatalogSubscription> {
        self.subscribe()
    }

    fn watch_health(&self, _own: &str, _service: Option<&str>) -> Box<dyn CatalogSubscription> {
        self.subscribe()
    }
}

fn write_path() -> String {
    format!("/v1/internal/agent/write?version={VERSION_MAX}")
}

struct HostRowsSubscription(watch::Receiver<CachedHostRows>);

impl CatalogSubscription for HostRowsSubscription {
    fn next(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.0.changed().await.is_err() {
                // The catalog is gone, so nothing changes any more.
                std::future::pending::<()>().await;
            }
        })
    }
}

/// Replaces the rows if they are newer. `is_newer` receives the index of the last write that the present rows contain. Returns whether the
/// rows have changed.
fn replace_rows_if_newer(
    rows: &watch::Sender<CachedHostRows>,
    new: CachedHostRows,
    is_newer: impl FnOnce(Index) -> bool,
) -> bool {
    rows.send_if_modified(|known| {
        if !is_newer(known.last_write_index) {
            return false;
        }
        let has_changed = known.hash != new.hash;
        *known = new;
        has_changed
    })
}

fn decode_rows(headers: &HeaderMap, body: &[u8]) -> Result<CachedHostRows, RowsError> {
    let hash = headers.get(ROWS_HASH_HEADER).and_then(|value| from_hex(value.as_bytes()));
    let hash = hash.ok_or(RowsError::InvalidHeader { name: ROWS_HASH_HEADER })?;
    Ok(CachedHostRows { rows: Arc::new(HostRows::decode(body)?), hash: Some(hash), last_write_index: Index::ZERO })
}

/// Returns the index of a write.
fn write_index(response: &Response<Bytes>) -> Result<Index, RowsError> {
    header_number(response.headers(), INDEX).map(Index::new).ok_or(RowsError::InvalidHeader { name: INDEX })
}

fn header_text<'h>(headers: &'h HeaderMap, name: &'static str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

fn header_number(headers: &HeaderMap, name: &'static str) -> Option<u64> {
    header_text(headers, name)?.parse().ok()
}

fn parse_servers(list: &str) -> Vec<String> {
    list.split_terminator(',').map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_list_of_servers_contains_no_address() {
        assert_eq!(parse_servers(""), Vec::<String>::new());
        assert_eq!(parse_servers("n1:8300,[::2]:8300"), ["n1:8300", "[::2]:8300"]);
    }

    #[test]
    fn a_host_counts_as_reachable_only_at_its_own_non_loopback_addresses() {
        let own = [("lo", [127, 0, 0, 1]), ("eth0", [10, 0, 0, 7])].map(|(name, ip)| (name.to_owned(), ip.into()));
        assert_eq!(
            ["10.0.0.7", "10.0.0.8", "127.0.0.1"].map(|known| is_own_non_loopback_address(known, &own)),
            [true, false, false]
        );
    }

    #[test]
    fn a_late_response_does_not_replace_the_cached_rows_of_a_newer_write() {
        let rows = watch::Sender::new(CachedHostRows::default());
        let (none, tenth, twentieth) = (Index::ZERO, Index::new(10), Index::new(20));
        let own = |hash: u8, last_write_index| CachedHostRows {
            hash: Some([hash; 16]),
            last_write_index,
            ..CachedHostRows::default()
        };
        assert!(replace_rows_if_newer(&rows, own(2, twentieth), |known| known < twentieth));
        assert!(
            !replace_rows_if_newer(&rows, own(1, tenth), |known| known < tenth),
            "the answer to an earlier write came later"
        );
        assert!(!replace_rows_if_newer(&rows, own(0, none), |known| known == none), "the poll began before the writes");
        assert!(replace_rows_if_newer(&rows, own(3, twentieth), |known| known == twentieth));
        assert_eq!(rows.borrow().hash, Some([3; 16]));
    }
}
