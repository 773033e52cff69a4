//! `PUT /v1/txn`: executes a limited number of operations atomically. A transaction that only reads does not go through the log.

mod catalog;
mod operation;
mod permissions;
mod response;
mod result_size;

use crate::acl::AclGuard;
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::gzip;
use crate::http::protocol::headers::{self, value};
use crate::http::protocol::json;
use crate::http::protocol::reason;
use crate::http::protocol::upload::{self, Upload};
use crate::http::read::large::{PIECE_BYTES, QueryThrottle, SharedListView};
use crate::http::route::{
    Handler, LINKED_DC, Method, PRETTY, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
    WritesState,
};
use crate::http::routes::catalog::host_protection;
use crate::http::routes::catalog::json::is_checked_host;
use crate::http::routes::catalog::owner::ReplacedRows;
use crate::http::routes::catalog::secrets::restore_password;
use hyper::Response;
use hyper::header::CONTENT_TYPE;
use konsul_replication::raft::{Consistency, ProposeError};
use konsul_state::{TxnFailure, TxnOp, TxnOutcome, TxnResult, View};
use operation::{Op, OpEnvelope, PlannedOp};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const ROUTES: &[Route] =
    &[RouteBuilder::write(Method::Put, "/v1/txn", "Apply several operations, or none of them")
        .permission(RequiredPermission::PerOperation)
        .read_params(ReadParamSupport::Consistency)
        .writes_state(WritesState::DependsOnBody)
        .params(&[LINKED_DC, PRETTY])
        .crosses_links()
        .body(RequestBody::json::<Vec<OpEnvelope<'static>>>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(handle_txn(context, request, body))))];

/// Up to this size of its results, a transaction may share its log entry with others.
const GROUPED_RESULT_BYTES_MAX: usize = 64 << 10;
/// How often a transaction is tried if the key of a `get-or-empty` is created or deleted, or a host changes a written row, at the same time.
const TRIES_MAX: u32 = 20;
/// How long this node may take to apply the entry that revealed such a change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

async fn handle_txn(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let limits = context.host.limits.current_owned();
    let text = upload::read(body, context.txn_limit()).await?;
    let mut ops =
        operation::parse(&text).map_err(|why| ApiError::bad_request(format!("Failed to parse body: {why}")))?;
    operation::check_sizes(&ops, limits.txn_ops_max, limits.value_bytes_max)?;
    prepare_catalog_ops(context, request, &mut ops).await?;
    if ops.iter().any(Op::is_write) {
        run_write_txn(context, request, &ops).await
    } else {
        run_read_only_txn(context, request, &ops).await
    }
}

/// Completes the catalog operations from the current state. Refuses them if the request has come through a link.
async fn prepare_catalog_ops(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    ops: &mut [Op<'_>],
) -> Result<(), ApiError> {
    for op in ops {
        let Op::Catalog(row) = op else { continue };
        if request.caller.is_via_link() {
            return Err(ApiError::forbidden(
                "Permission denied: a transaction in another datacenter may only use keys",
            ));
        }
        if let Some(node) = row.written_node() {
            host_protection::keep_cluster_host_address(context, node)?;
        }
        if let Some(check) = row.written_check() {
            check.require_supported(context.cluster.consensus.state().cluster_clock().cluster_version())?;
            let node = check.node.clone();
            restore_password(context, &node, check).await?;
        }
        // The state machine finds hosts only by name.
        if let Some(node) = row.node_read_by_id() {
            let view = context.requested_view(request.query.read_options(request.headers)?).await?;
            node.name = view.node_with_id(&node.id)?.map(|row| row.value.name.to_owned()).unwrap_or_default();
        }
    }
    Ok(())
}

/// Commits a transaction that writes. Tries again while other clients change the state from which its operations were resolved.
async fn run_write_txn(context: &MemberContext, request: &ApiRequest<'_>, ops: &[Op<'_>]) -> ApiResult {
    if let Some(elsewhere) = context.leader_redirect(request)? {
        return Ok(elsewhere);
    }
    let planned = match operation::plan(ops) {
        Ok(planned) => planned,
        Err(failures) => return Ok(rolled_back(&failures, None)),
    };
    let guard = match context.acl_guard(request) {
        Ok(guard) => guard,
        // This node may not know the token yet.
        Err(_) => context.fresh_acl_guard(request).await?,
    };
    let (planned, positions) = permissions::remove_hidden_reads(&guard, planned);
    let respond_with = |outcome: TxnOutcome| match outcome {
        Ok(results) => respond(context, request, &results, &guard, None),
        Err(failures) => Ok(rolled_back(&permissions::remap_positions(failures, &positions), None)),
    };
    for _ in 0..TRIES_MAX {
        let ops = resolve_ops(context, &planned).await?;
        let takeovers = permissions::node_takeover_failures(context, request, &ops).await?;
        if !takeovers.is_empty() {
            return respond_with(Err(takeovers));
        }
        match propose(context, request, &guard, &planned, ops).await {
            Ok(Some(outcome)) => return respond_with(outcome),
            Err(TxnRefusal::Denied(denied)) => {
                let mut response = respond_with(Err(denied.failures))?;
                response.headers_mut().extend(denied.reason_headers);
                return Ok(response);
            }
            Err(TxnRefusal::Api(error)) => return Err(error),
            // A concurrent change has prevented the write, so it is tried again.
            Ok(None) => {}
        }
    }
    let text =
        "other clients repeatedly change keys of `get-or-empty`, or services and checks of this transaction; nothing was written, try again".to_owned();
    Err(ApiError::conflict(text))
}

/// The reason why a transaction was not tried.
#[derive(Debug, thiserror::Error)]
enum TxnRefusal {
    #[error("Permission denied")]
    Denied(Box<permissions::DeniedOps>),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<ProposeError> for TxnRefusal {
    fn from(error: ProposeError) -> TxnRefusal {
        TxnRefusal::Api(error.into())
    }
}

/// Converts to operations of the state machine.
async fn resolve_ops<'o>(context: &MemberContext, planned: &[PlannedOp<'o>]) -> Result<Vec<TxnOp<'o>>, ApiError> {
    let as_executable = |op: &PlannedOp<'o>| if let PlannedOp::Executable(op) = op { Some(op.clone()) } else { None };
    let ops_if_all_executable: Option<Vec<TxnOp<'o>>> = planned.iter().map(as_executable).collect();
    if let Some(ops) = ops_if_all_executable {
        return Ok(ops);
    }
    Ok(operation::resolve_get_or_empty(planned, &context.view(Consistency::Stale).await?)?)
}

/// Proposes the transaction and returns its result. Returns `None` if it had no effect because the key of a `get-or-empty` was created or
/// deleted meanwhile, or because a service or check that it replaces has changed.
async fn propose(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    guard_at_start: &AclGuard,
    planned: &[PlannedOp<'_>],
    ops: Vec<TxnOp<'_>>,
) -> Result<Option<TxnOutcome>, TxnRefusal> {
    host_protection::protect_hosts_in_txn(context, &ops).await?;
    let consensus = &context.cluster.consensus;
    let result_bytes = result_size::estimate_or_reject(context, &ops).await?;
    // Reserved until the results are encoded.
    let _reservation = context.host.limits.reserve(result_bytes).map_err(ApiError::from)?;
    let may_share = result_bytes <= GROUPED_RESULT_BYTES_MAX;
    let authorize_all = |guard: &AclGuard, view: &View| {
        let denied = permissions::denied_ops(guard, view, planned)?;
        if denied.failures.is_empty() { Ok(()) } else { Err(TxnRefusal::Denied(Box::new(denied))) }
    };
    let proposer = context.client_proposer(request);
    let replaced = ReplacedRows::read(context, &ops).await?;
    let txn = replaced.owner_preserving_txn(&ops).map_err(ApiError::from)?;
    let mut refusals = host_protection::refused_removals(context, &ops).await?;
    refusals.extend_from_slice(&txn.refusals);
    if !refusals.is_empty() {
        // The reasons show which rows exist.
        let guard = context.fresh_acl_guard(request).await?;
        authorize_all(&guard, &consensus.state().view().map_err(ApiError::from)?)?;
        refusals.sort_by_key(|failure| failure.op_index);
        return Ok(Some(Err(refusals)));
    }
    let proposing = proposer.propose_with_grouping(&txn.ops, may_share, authorize_all);
    let writes = ops.iter().filter_map(|op| if let TxnOp::Write(write) = op { Some(write) } else { None });
    let trees = audited::deleted_prefixes(writes);
    let committed = audited::audit_deletion(context, request, &trees, proposing, |done| done.outcome.is_ok()).await?;
    let Some(outcome) = txn.outcome_of_client_ops(committed.outcome) else { return Ok(None) };
    let mut failures = match outcome {
        Ok(results) => {
            // The token may have ended since the commit, which must not look like a refusal.
            let current_guard = context.acl_guard(request).ok();
            let guard = current_guard.as_ref().unwrap_or(guard_at_start);
            return Ok(Some(Ok(visible_results(results, planned, &ops, guard))));
        }
        Err(failures) => failures,
    };
    // A failed `get-or-empty` only shows that its key was created or deleted meanwhile, so it is not reported. Failures of the other
    // operations do not depend on that key.
    failures.retain(|failure| !matches!(operation::failed_op(failure, planned), Some(PlannedOp::GetOrEmpty(_))));
    let failures = operation::with_planned_failure_reasons(failures, planned);
    if failures.is_empty() {
        // The next try must read a state that includes this change. If the state is not applied in time, the current one is used.
        let applied = consensus.watches().until_applied(committed.index);
        tokio::time::timeout(APPLY_TIMEOUT, applied).await.unwrap_or(());
        return Ok(None);
    }
    Ok(Some(Err(failures)))
}

/// Returns the results that the client gets: with the empty entries of `get-or-empty`, and without those that it may not read.
fn visible_results(
    results: Vec<TxnResult>,
    planned: &[PlannedOp<'_>],
    ops: &[TxnOp<'_>],
    guard: &AclGuard,
) -> Vec<TxnResult> {
    let mut results = response::add_empty_entries(results, planned, ops);
    results.retain(|result| permissions::may_read(guard, result));
    results
}

async fn run_read_only_txn(context: &MemberContext, request: &ApiRequest<'_>, ops: &[Op<'_>]) -> ApiResult {
    let options = request.query.read_options(request.headers)?;
    let mut response = match operation::plan(ops) {
        Ok(planned) => respond_from_view(context, request, planned, context.requested_view(options).await?)?,
        Err(failures) => rolled_back(&failures, Some(context.leader_contact().is_leader_known)),
    };
    // There is no index, because a transaction cannot block.
    headers::add_last_contact(response.headers_mut(), context.leader_contact());
    Ok(response)
}

/// Executes a transaction that only reads. Large results are written while they are sent.
fn respond_from_view(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    planned: Vec<PlannedOp<'_>>,
    view: View,
) -> ApiResult {
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    let (planned, positions) = permissions::remove_hidden_reads(&guard, planned);
    let denied = permissions::denied_ops(&guard, &view, &planned)?;
    let ops = operation::resolve_get_or_empty(&planned, &view)?;
    let known_leader = context.leader_contact().is_leader_known;
    let outcome_if_small = if denied.failures.is_empty() {
        view.run_read_only_txn(&ops, PIECE_BYTES)?
    } else {
        Some(Err(denied.failures))
    };
    match outcome_if_small {
        Some(Ok(results)) => {
            let results = visible_results(results, &planned, &ops, &guard);
            respond(context, request, &results, &guard, Some(known_leader))
        }
        Some(Err(failures)) => {
            let failures = operation::with_planned_failure_reasons(failures, &planned);
            let failures = permissions::remap_positions(failures, &positions);
            let mut response = rolled_back(&failures, Some(known_leader));
            response.headers_mut().extend(denied.reason_headers);
            Ok(response)
        }
        None => {
            let document = response::read_only_txn_document(&planned, &view, guard, known_leader, request)?;
            let list = Arc::new(SharedListView::new(view, document, Arc::new(QueryThrottle::default())));
            let sender = &context.large_reader.large_responses;
            Ok(gzip::streamed_json_response(request.headers, |is_gzip| sender.stream_body(list, is_gzip))?)
        }
    }
}

/// Returns 200 with the results. `known_leader` is set for a transaction that only reads.
fn respond(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    results: &[TxnResult],
    guard: &AclGuard,
    known_leader: Option<bool>,
) -> ApiResult {
    let is_checked = |host: &str| match context.cluster.consensus.state().view() {
        Ok(view) => is_checked_host(&view, host),
        // In doubt, secrets stay hidden.
        Err(_) => true,
    };
    let out = response::encode_results(results, guard, known_leader, request.datacenter, is_checked)?;
    let out = if request.wants_pretty() { json::pretty_print(&out) } else { out };
    Ok(headers::ok_response(value::MIME_JSON, Body::from(out)))
}

/// Returns 409 with every failure.
fn rolled_back(failures: &[TxnFailure], known_leader: Option<bool>) -> Response<Body> {
    let out = response::encode_failures(failures, known_leader);
    let mut response = headers::response(status::STATUS_ROLLED_BACK, Body::from(out));
    response.headers_mut().insert(CONTENT_TYPE, value::MIME_JSON);
    reason::add_txn_header(response.headers_mut(), failures);
    response
}
