//! The rows of the catalog about an agent. It keeps a copy of them, and writes them through any member.

use crate::acl::{Caller, MissingPermission, Principal};
use crate::checks::{rows_hash, subscribe};
use crate::cluster::catalog_address::is_unicast;
use crate::cluster::cloned_hosts::AgentProcess;
use crate::cluster::identity::ClusterCa;
use crate::http::cluster_info::{CONNECTIONS_PER_HOST_MAX, ClusterInfo};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::host_grants::grant_advice;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::headers::{self, name, text_value, value};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::routes::catalog::own_node;
use crate::leader::CONSUL_SERVICE_NAME;
use crate::upstream::difference::{Offer, ReadKind, RequestKey, SharedDigest, mark_as_difference};
use hyper::Response;
use hyper::header::HeaderValue;
use konsul_api::text::hex;
use konsul_api::time::millis;
use konsul_api::unit_report::app_of_settings_service;
use konsul_replication::raft::{self, Consistency, ReadError};
use konsul_state::{
    AclMode, CatalogWrite, Command, Level, Node, Registration, RegistrationOrigin, Resource, SERF_HEALTH,
    VERSION_SERVED_MIN, View,
};
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long a request waits for a change if the host does not show that it is alive. The host then sends the next one. Hosts show it
/// every 2.5 seconds.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long this node may take to apply a committed change. It takes milliseconds, unless this node is far behind.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The servers know within this time whether a host is a copy, unless the leader changes.
const CLONE_DETECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// A registration contains one service and its checks.
const WRITE_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 1 << 20, error_advice: "Use shorter texts, or several registrations." };

/// The rows of a host, and the hash by which it recognizes them.
struct HashedRows {
    encoded: Vec<u8>,
    hash: String,
}

/// Returns the rows of a host as soon as they differ from those that it has. The request counts as a heartbeat, and fails if the host turns
/// out to be a clone. A host that names no process has just booted: it gets its rows at once, and does not count as alive yet.
pub(super) async fn watch_rows(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    require_supported_version(request)?;
    if !request.query.has("process") {
        return rows_response(context, request, read(context, request).await?);
    }
    let process = parse_agent_process(request)?;
    context.cluster.liveness.record_heartbeat(request.node_name, process);
    tokio::select! {
        biased;
        error = until_clone_detected(context, request, process) => Err(error),
        response = wait_for_changed_rows(context, request, process) => response,
    }
}

/// Answers as soon as the host is known not to be a copy. A copy must not change anything, because the rows belong to the first host.
pub(super) async fn confirm_host_not_cloned(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let process = parse_agent_process(request)?;
    let ended = request.query.text("ended");
    let ended: Result<Vec<u64>, _> = ended.split_terminator(',').map(str::parse).collect();
    let ended = ended.map_err(|_invalid| ApiError::bad_request("ended is not a list of numbers"))?;
    tokio::select! {
        error = until_clone_detected(context, request, process) => Err(error),
        () = context.cluster.liveness.until_known_as_original(request.node_name, process, &ended) => Ok(headers::empty_ok()),
        () = sleep(CLONE_DETECTION_TIMEOUT) => {
            let text = "the cluster does not know yet whether this host is a copy of another one; retry later";
            Err(ApiError::no_cluster(text))
        }
    }
}

fn require_supported_version(request: &ApiRequest<'_>) -> Result<(), ApiError> {
    if request.query.uint("version")?.unwrap_or_default() < u64::from(VERSION_SERVED_MIN) {
        return Err(super::too_old_error(request));
    }
    Ok(())
}

fn parse_agent_process(request: &ApiRequest<'_>) -> Result<AgentProcess, ApiError> {
    let random_id = request.query.uint("process")?;
    let age_ms = request.query.uint("age")?;
    match (random_id, age_ms) {
        (Some(random_id), Some(age_ms)) => Ok(AgentProcess { random_id, age: Duration::from_millis(age_ms) }),
        (None, _) | (_, None) => Err(ApiError::bad_request("Missing process or age")),
    }
}

/// Waits until this process is known to run on a copy, and returns the error for it.
async fn until_clone_detected(context: &MemberContext, request: &ApiRequest<'_>, process: AgentProcess) -> ApiError {
    let host = request.node_name;
    context.cluster.liveness.until_known_as_clone(host, process).await;
    let text = format!(
        "another machine has the identity of {host}, and its agent started earlier, so this one is a copy; it has to join \
         the cluster as a host of its own"
    );
    ApiError::conflict(text)
}

/// Returns the rows of the host as soon as their hash differs from `?hash=`. Reports them as unchanged if a response is due before that.
async fn wait_for_changed_rows(context: &MemberContext, request: &ApiRequest<'_>, process: AgentProcess) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let host = request.node_name;
    let hash = request.query.first("hash").unwrap_or_default();
    let mut changes = subscribe(consensus.watches(), host);
    let mut due = pin!(until_response_due(context, request, process));
    loop {
        // Only the hash is kept while the host waits, because it may have many rows.
        let unchanged_hash = {
            let rows = read(context, request).await?;
            if rows.hash.as_bytes() != hash {
                return rows_response(context, request, rows);
            }
            rows.hash
        };
        tokio::select! {
            () = changes.next() => {}
            due = &mut due => {
                due?;
                return with_cluster_info(context, &unchanged_hash, headers::response(status::STATUS_UNCHANGED, Body::EMPTY));
            }
        }
    }
}

/// Records the heartbeats of a waiting host. Returns when the host needs a response although its rows have not changed: because it has to
/// know other contacts, because its heartbeat is overdue, or because this server stops.
async fn until_response_due(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    process: AgentProcess,
) -> Result<(), ApiError> {
    let consensus = &context.cluster.consensus;
    let began = Instant::now();
    let known_fingerprint = request.query.uint("contacts")?;
    let mut heard = began;
    loop {
        let has_heartbeat = tokio::select! {
            () = next_heartbeat(request) => true,
            () = sleep_until(heard + HEARTBEAT_TIMEOUT) => false,
            () = context.stop.cancelled() => false,
            () = raft::until_outpaced(consensus) => false,
        };
        // A node that may not be read cannot say that nothing has changed. The leader does not hear the hosts of a member that is cut off, so
        // they have to look for another one. So do the hosts of a member that is outpaced.
        consensus.permit(Consistency::Stale).await?;
        if !context.leader_contact().is_leader_known || raft::is_outpaced(consensus) {
            return Err(ReadError::NoLeader { waited_ms: millis(heard.elapsed()) }.into());
        }
        if !has_heartbeat {
            return Ok(());
        }
        let cluster_info = context.cluster_info.get(|| read_cluster_info(context))?;
        if known_fingerprint != Some(cluster_info.fingerprint()) {
            return Ok(());
        }
        heard = Instant::now();
        let process = AgentProcess { age: process.age + began.elapsed(), ..process };
        context.cluster.liveness.record_heartbeat(request.node_name, process);
    }
}

/// Returns when the host shows that it is alive. This needs no waker, because the connection then polls the response.
async fn next_heartbeat(request: &ApiRequest<'_>) {
    let was_shown = || request.client.agent().is_some_and(|host| host.has_new_heartbeat.swap(false, Ordering::Relaxed));
    poll_fn(|_| if was_shown() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Writes a change of the host, and returns its rows with this change.
pub(super) async fn write(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    require_supported_version(request)?;
    let consensus = &context.cluster.consensus;
    let host = request.node_name;
    let body = upload::read(body, WRITE_LIMIT).await?;
    let Ok(Command::Catalog(write)) = Command::decode(&body) else {
        return Err(ApiError::bad_request("the body is not a change of the catalog"));
    };
    own_node::wait_until_registered(context, host).await?;
    authorize_write(&consensus.state().view()?, request, &write)?;
    let written = consensus.propose(&write).await.map_err(ApiError::conflict_if_refused)?;
    if timeout(APPLY_TIMEOUT, consensus.watches().until_applied(written.index)).await.is_err() {
        let index = written.index.get();
        tracing::warn!(index, host, "a change of a host is committed and not yet seen here");
    }
    let mut response = rows_response(context, request, read(context, request).await?)?;
    let existed = if written.outcome { value::TRUE } else { value::FALSE };
    response.headers_mut().insert(name::ROW_EXISTED, existed);
    headers::index(response.headers_mut(), written.index);
    Ok(response)
}

/// Refuses a write unless it is limited to the host's own rows. The host may change its address to the one from which it connects, or to a
/// unicast address that it has chosen explicitly.
fn authorize_write(view: &View, request: &ApiRequest<'_>, write: &CatalogWrite<'_>) -> Result<(), ApiError> {
    let host = request.node_name;
    // Behind NAT, a host that has not chosen its address proposes one that other hosts cannot reach.
    let source_ip = request.client.address().map(|ip| ip.to_canonical());
    let may_use_address = |ip| source_ip == Some(ip) || (request.query.has("chosen") && is_unicast(ip));
    let known = view.node(host)?.map(|row| with_new_address_if_allowed(row.value, write, may_use_address));
    if !may_write(host, known.as_ref(), write) {
        return Err(ApiError::forbidden("a host may only change its own services and checks, and not its identity"));
    }
    if let CatalogWrite::Register(Registration { service: Some(service), .. }) = write {
        require_grant(view, host, service.name)?;
    }
    Ok(())
}

/// Refuses the service of the servers, and the services of an application which the host was not granted.
fn require_grant(view: &View, host: &str, service: &str) -> Result<(), ApiError> {
    if view.acl_mode()? != AclMode::On {
        return Ok(());
    }
    let name = service.to_ascii_lowercase();
    if name == CONSUL_SERVICE_NAME {
        return Err(ApiError::forbidden("the service consul lists the servers; give this service another name"));
    }
    // A standby trusts the settings service of its pair, so it belongs to the application, unless it is an application itself.
    let app = match app_of_settings_service(&name) {
        Some(app) if !view.is_reserved_for_app(&name)? => app,
        Some(_) | None => name.as_str(),
    };
    if !view.lacks_grant_for_service(host, app)? {
        return Ok(());
    }
    let advice = grant_advice(host, app);
    let text = format!("Permission denied: the host {host} needs a grant to register the service {service}; {advice}");
    let missing =
        MissingPermission { resource: Resource::Service, name: service.into(), is_prefix: false, level: Level::Write };
    Err(ApiError::DeniedByServer { text, missing_permission: Some(missing.to_string()), reason: None })
}

/// Returns the row of a host, with the new address in the write if the host may have it.
fn with_new_address_if_allowed<'n>(
    known: Node<'n>,
    write: &CatalogWrite<'n>,
    is_allowed: impl Fn(IpAddr) -> bool,
) -> Node<'n> {
    match write {
        CatalogWrite::Register(wanted) if wanted.node.address.parse().is_ok_and(is_allowed) => {
            Node { address: wanted.node.address, ..known }
        }
        _ => known,
    }
}

/// Returns whether the host may make this change. Only the leader writes whether a host is alive, its id and its address. `known`: the
/// row of the host.
fn may_write(host: &str, known: Option<&Node<'_>>, write: &CatalogWrite<'_>) -> bool {
    let is_this_host = |name: &str| name.eq_ignore_ascii_case(host);
    let is_serf = |check: &str| check.eq_ignore_ascii_case(SERF_HEALTH);
    match write {
        CatalogWrite::Register(Registration { node, skip_node_update, service, checks, .. }) => {
            let matches_stored_identity =
                known.is_some_and(|known| known.id == node.id && known.address == node.address);
            // If this host has just been removed, the registration adds it again in spite of `skip_node_update`. With the id of another
            // host, it would replace that host.
            let keeps_identity = if *skip_node_update { node.id.is_empty() } else { matches_stored_identity };
            is_this_host(node.name)
                && keeps_identity
                && service.as_ref().is_none_or(|service| service.origin != RegistrationOrigin::Cluster)
                && checks.iter().all(|check| check.origin != RegistrationOrigin::Cluster && !is_serf(check.id))
        }
        CatalogWrite::Deregister(deregistration) => {
            let removes_host = deregistration.service_id.is_empty() && deregistration.check_id.is_empty();
            is_this_host(deregistration.node) && !removes_host && !is_serf(deregistration.check_id)
        }
        CatalogWrite::ReportCheck(report) => is_this_host(report.node) && !is_serf(report.check_id),
    }
}

/// Returns the rows of the host.
async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> Result<HashedRows, ApiError> {
    let rows = context.view(Consistency::Stale).await?.host_rows(request.node_name)?;
    let encoded = rows.encode();
    let hash = hex(&rows_hash(&encoded));
    Ok(HashedRows { encoded, hash })
}

/// Returns the rows, as a difference if the host accepts one. The difference is encoded on this thread: heartbeats must not wait for the
/// workers for large responses, and reading the rows has already taken longer than encoding does.
fn rows_response(context: &MemberContext, request: &ApiRequest<'_>, rows: HashedRows) -> ApiResult {
    let HashedRows { encoded, hash } = rows;
    let budget = context.host.limits.difference_budget();
    let offer = Offer::from_headers(request.headers);
    let Some(offer) = offer.filter(|offer| offer.applies_to(encoded.len(), ReadKind::Watch, budget)) else {
        return with_cluster_info(context, &hash, headers::ok_response(value::MIME_OCTET_STREAM, Body::from(encoded)));
    };
    let key = RequestKey::of(&("rows", request.node_name));
    let difference = context.differences.encode(key, offer, &encoded, &SharedDigest::default(), budget);
    let mut response = headers::ok_response(value::MIME_OCTET_STREAM, Body::FullUnbudgeted(difference));
    mark_as_difference(response.headers_mut());
    with_cluster_info(context, &hash, response)
}

/// Adds what the host has to know: the hash of its rows, the key of the cluster's CA, the members, and whether clients lost permissions.
fn with_cluster_info(context: &MemberContext, hash: &str, mut response: Response<Body>) -> ApiResult {
    let info = context.cluster_info.get(|| read_cluster_info(context))?;
    let headers = response.headers_mut();
    headers::add_last_contact(headers, context.leader_contact());
    headers.insert(name::CLUSTER_INFO_FINGERPRINT, HeaderValue::from(info.fingerprint()));
    let ClusterInfo { ca_pin, servers, revocation_index, dns_permissions_id, datacenter } = info;
    headers.insert(name::HOST_ROWS_HASH, text_value(hash));
    headers.insert(name::CA_PIN, ca_pin);
    // A starting server may know no member yet.
    if !servers.is_empty() {
        headers.insert(name::SERVER_ADDRESSES, servers);
    }
    headers.insert(name::REVOCATION_INDEX, revocation_index);
    headers.insert(name::DNS_PERMISSIONS_ID, dns_permissions_id);
    headers.insert(name::DATACENTER, datacenter);
    headers.insert(name::HOST_CONNECTIONS_MAX, HeaderValue::from(CONNECTIONS_PER_HOST_MAX));
    Ok(response)
}

/// Returns the key by which agents and linked datacenters recognize the members.
pub(crate) fn ca_pin(context: &MemberContext) -> Result<[u8; 32], ApiError> {
    let ca = context.cluster.certificates.ca.as_ref().map(ClusterCa::pin_valid_for_all_members);
    let Some(Ok(Some(pin))) = ca else {
        let what = "the cluster's CA certificate for agents cannot be read".to_owned();
        return Err(ApiError::Unexpected { what });
    };
    Ok(pin)
}

fn read_cluster_info(context: &MemberContext) -> Result<ClusterInfo, ApiError> {
    let pin = ca_pin(context)?;
    let members = context.cluster.consensus.status().members.into_iter();
    let servers: Vec<String> =
        members.map(|member| member.peer.info.peer_address).filter(|address| !address.is_empty()).collect();
    let view = context.cluster.consensus.state().view()?;
    let revoked = view.revocation_index()?;
    let permissions_of_dns =
        context.cluster.acl.guard_for(&Caller::without_address(Principal::Dns), &view)?.agent_permissions();
    let digest = rows_hash(&serde_json::to_vec(&permissions_of_dns).expect("permissions are JSON"));
    let dns_permissions_id = u64::from_le_bytes(std::array::from_fn(|at| digest[at]));
    Ok(ClusterInfo {
        ca_pin: text_value(&hex(&pin)),
        servers: text_value(&servers.join(",")),
        revocation_index: text_value(&revoked.to_string()),
        dns_permissions_id: HeaderValue::from(dns_permissions_id),
        datacenter: text_value(&context.host.datacenter.name()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{Check, CheckReport, CheckStatus, Deregistration, Service};

    #[test]
    fn a_host_writes_only_its_own_services_and_checks() {
        let known = Node { name: "web7", id: "u7", address: "10.0.0.7", ..Node::default() };
        let own = |registration: Registration<'static>| {
            CatalogWrite::Register(Registration { node: known.clone(), ..registration })
        };
        let check = |id, origin| {
            CatalogWrite::Register(Registration {
                node: Node { name: "web7", ..Node::default() },
                skip_node_update: true,
                checks: vec![Check { id, origin, ..Check::default() }],
                ..Registration::default()
            })
        };
        let node = |node| CatalogWrite::Register(Registration { node, ..Registration::default() });
        let gone = |node, service_id, check_id| CatalogWrite::Deregister(Deregistration { node, service_id, check_id });
        let report = |node, check_id| {
            CatalogWrite::ReportCheck(CheckReport { node, check_id, status: CheckStatus::Passing, output: "" })
        };
        let of_leader = Service { origin: RegistrationOrigin::Cluster, ..Service::default() };
        let table = [
            (check("ttl", RegistrationOrigin::Agent), true),
            (check("ttl", RegistrationOrigin::Cluster), false),
            (check("SerfHealth", RegistrationOrigin::Agent), false),
            (own(Registration { skip_node_update: true, ..Registration::default() }), false),
            (own(Registration { service: Some(Service::default()), ..Registration::default() }), true),
            (own(Registration { service: Some(of_leader), ..Registration::default() }), false),
            (node(Node { meta: Some(vec![("rack", "r1")]), ..known.clone() }), true),
            (node(Node { address: "10.0.0.8", ..known.clone() }), false),
            (node(Node { id: "u8", ..known.clone() }), false),
            (node(Node { name: "web8", ..known.clone() }), false),
            (gone("WEB7", "web", ""), true),
            (gone("web7", "", "ttl"), true),
            (gone("web7", "", ""), false),
            (gone("web7", "", "serfHealth"), false),
            (gone("web8", "web", ""), false),
            (report("web7", "ttl"), true),
            (report("web7", "serfHealth"), false),
            (report("web8", "ttl"), false),
        ];
        for (write, expected) in table {
            assert_eq!(may_write("web7", Some(&known), &write), expected, "{write:?}");
        }
    }
}
