//! Registers and removes hosts, services and checks.

use super::body::{CheckBody, NodeBody, ServiceBody};
use super::owner::ReplacedRows;
use super::{host_protection, permissions, secrets};
use crate::acl::AclGuard;
use crate::checks::{asks_for_checks, external_job};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::query::{check_datacenter, quoted};
use crate::http::protocol::upload::{self, Upload};
use crate::http::refusal_log;
use crate::http::route::Param;
use konsul_replication::raft::Consistency;
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, CatalogWrite, Check, Deregistration, Level, Registration, Resource, TxnFailure,
    TxnFailureCause, TxnOp, View,
};

/// How often a registration is tried if the host changes the same rows at the same time.
const CONFLICT_TRIES_MAX: u32 = 20;

pub(super) const COMPARE_URLS: Param = Param::flag(
    "compare-urls",
    "Return whether the stored checks have these URLs, including their passwords. Needs `node:write` for the host.",
);

pub(super) async fn register(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let registered = apply_registration(context, api_request, &text).await;
    registered.inspect_err(|error| refusal_log::log_registration(&context.host, api_request, &text, error))
}

async fn apply_registration(context: &MemberContext, api_request: &ApiRequest<'_>, text: &[u8]) -> ApiResult {
    let mut request: RegisterBody = object::parse_body(text)?;
    check_datacenter(request.node.datacenter.as_bytes(), api_request.datacenter)?;
    if let Some(why) = request.validation_error() {
        return Err(ApiError::refused_with_500(why));
    }
    let concerns_only_host =
        request.service.is_none() && request.checks().all(|check| check.to_row().service_id.is_empty());
    if concerns_only_host {
        permissions::refuse_if_node_hidden(context, api_request, &request.node.name).await?;
    }
    host_protection::keep_cluster_host_address(context, &mut request.node)?;
    for check in request.checks.iter_mut().chain(&mut request.check) {
        check.require_supported(context.cluster.consensus.state().cluster_clock().cluster_version())?;
        check.infer_kind();
        secrets::restore_password(context, &request.node.name, check).await?;
    }
    let registration = request.registration();
    require_runnable_checks(&registration)?;
    for check in &registration.checks {
        host_protection::refuse_serf_check_change(context, registration.node.name, check.id).await?;
    }
    let keeps_node = registration.skip_node_update
        && context.cluster.consensus.state().view()?.node(registration.node.name)?.is_some();
    if !keeps_node {
        let refused = permissions::refused_node_id_changes(context, api_request, &[&registration.node]).await?;
        if let Some((_, error)) = refused.into_iter().next() {
            return Err(error);
        }
    }
    propose_registration(context, api_request, &registration, keeps_node).await?;
    Ok(api_request.respond_encoded_json(b"true".to_vec()))
}

/// Refuses a registration that is invalid regardless of the client and of the rows that exist. Responds with `true`, unless the client asks
/// to compare the URLs of the checks and one differs from the stored URL.
pub(super) async fn validate(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    context.acl_guard(api_request)?;
    let request: RegisterBody = object::parse_body(&text)?;
    let registration = request.registration();
    if let Some(why) = request.validation_error().or_else(|| registration.invalid_reason()) {
        return Err(ApiError::bad_request(why));
    }
    require_runnable_checks(&registration)?;
    let mut has_same_urls = true;
    if api_request.query.has(COMPARE_URLS.name) {
        let view = context.view(Consistency::Strong).await?;
        let node = registration.node.name;
        // The comparison needs the permission to write, so that other clients cannot test guesses of a password.
        let guard = context.cluster.acl.guard_for(&api_request.caller, &view)?;
        guard.require(Resource::Node, node.as_bytes(), Level::Write)?;
        for check in &registration.checks {
            has_same_urls &= secrets::has_stored_url(&view, node, check)?;
        }
    }
    Ok(api_request.respond_json(&has_same_urls))
}

/// Refuses a registration that asks the servers for a check that they do not run. One that arrives in another way becomes critical.
fn require_runnable_checks(wanted: &Registration<'_>) -> Result<(), ApiError> {
    if !asks_for_checks(&wanted.node) {
        return Ok(());
    }
    for check in wanted.checks.iter().filter(|check| !check.definition.is_empty()) {
        external_job(check.definition).map_err(ApiError::bad_request)?;
    }
    Ok(())
}

/// Proposes the registration. On a host of the cluster it becomes a transaction, which keeps the owners of rows. `keeps_node`: the row of the
/// host exists and stays unchanged.
async fn propose_registration(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: &Registration<'_>,
    keeps_node: bool,
) -> Result<(), ApiError> {
    if let Some(why) = wanted.invalid_reason() {
        return Err(ApiError::refused_with_500(why));
    }
    let is_change = |view: &View| Ok(!permissions::only_repeats_stored_host(view, wanted)?);
    if !context.target_exists(request, is_change).await? {
        return Ok(());
    }
    let allows = |guard: &AclGuard, view: &View| permissions::authorize_register(guard, view, wanted);
    let proposer = context.client_proposer(request);
    let ops = to_txn_ops(wanted, keeps_node);
    // An attempt is repeated if one of the replaced rows changes between the read and the write.
    for _ in 0..CONFLICT_TRIES_MAX {
        let replaced = ReplacedRows::read(context, &ops).await?;
        if replaced.is_empty() {
            return proposer.propose(&CatalogWrite::Register(wanted.clone()), allows).await.map(drop);
        }
        let txn = replaced.owner_preserving_txn(&ops)?;
        if let Some(refusal) = txn.refusals.first() {
            return Err(conflict_if_authorized(context, request, allows, &refusal.what).await?);
        }
        if let Some(response) = txn.outcome_of_client_ops(proposer.propose(&txn.ops, allows).await?.outcome) {
            return response.map(drop).map_err(first_failure_error);
        }
    }
    Err(ApiError::conflict("the host repeatedly changes the same rows; nothing was written, try again".to_owned()))
}

/// Returns the error for a write that conflicts with a stored row. `why` shows that this row exists, so the permissions are checked first.
async fn conflict_if_authorized(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    allows: impl Fn(&AclGuard, &View) -> Result<(), ApiError>,
    why: &str,
) -> Result<ApiError, ApiError> {
    let guard = context.fresh_acl_guard(request).await?;
    allows(&guard, &context.cluster.consensus.state().view()?)?;
    Ok(ApiError::conflict(why.to_owned()))
}

fn to_txn_ops<'r>(wanted: &Registration<'r>, keeps_node: bool) -> Vec<TxnOp<'r>> {
    let node = wanted.node.name;
    let host = (!keeps_node).then(|| CatalogRow::Node(wanted.node.clone()));
    let service = wanted.service.clone().map(|service| CatalogRow::Service { node, service });
    let checks = wanted.checks.iter().map(|check| CatalogRow::Check(Check { node, ..check.clone() }));
    let rows = host.into_iter().chain(service).chain(checks);
    rows.map(|row| TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Set, row })).collect()
}

/// Returns the first failure of a transaction with the text that a registration has for it.
fn first_failure_error(failures: Vec<TxnFailure>) -> ApiError {
    ApiError::refused_with_500(match failures.into_iter().next() {
        Some(TxnFailure { what, cause: TxnFailureCause::CheckRefused, .. }) => {
            format!("failed inserting check: {what}")
        }
        first => first.map(|failure| failure.what).unwrap_or_default(),
    })
}

pub(super) async fn deregister(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let request: DeregisterBody = object::parse_body(&text)?;
    check_datacenter(request.datacenter.as_bytes(), api_request.datacenter)?;
    if request.node.is_empty() {
        return Err(ApiError::refused_with_500("Must provide node"));
    }
    let DeregisterBody { node, service_id, check_id, .. } = &request;
    let protection = match (service_id.as_str(), check_id.as_str()) {
        ("", "") => host_protection::refuse_host_removal(context, node).await,
        ("", _) => host_protection::refuse_serf_check_change(context, node, check_id).await,
        _ => Ok(()),
    };
    if let Err(error) = protection {
        permissions::refuse_if_node_hidden(context, api_request, node).await?;
        return Err(error);
    }
    let gone = Deregistration { node, service_id, check_id };
    let allows = |guard: &AclGuard, view: &View| permissions::authorize_deregister(guard, view, &gone);
    let refusal = host_protection::removal_refusal(context, &context.view(Consistency::Strong).await?, &gone)?;
    if let Some(why) = refusal {
        return Err(conflict_if_authorized(context, api_request, allows, &why).await?);
    }
    context.client_proposer(api_request).propose(&CatalogWrite::Deregister(gone), allows).await?;
    Ok(api_request.respond_encoded_json(b"true".to_vec()))
}

/// The body of a registration.
#[derive(Debug, Default)]
pub(super) struct RegisterBody {
    node: NodeBody,
    skip_node_update: bool,
    service: Option<ServiceBody>,
    check: Option<CheckBody>,
    checks: Vec<CheckBody>,
}

impl Object<'_> for RegisterBody {
    const GO_NAME: &'static str = "RegisterRequest";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        self.node.visit_registration_fields(list);
        list.field("SkipNodeUpdate", &mut self.skip_node_update, "Do not change a host that exists.");
        list.field("Service", &mut self.service, "A service of the host.");
        list.field("Check", &mut self.check, "A check of the host or of one of its services.");
        list.field("Checks", &mut self.checks, "Several checks.");
        list.ignored_fields::<String>(&["Token"]);
        list.unsupported_fields(&["Namespace"]);
    }
}

impl RegisterBody {
    /// Returns the error if the registration is invalid regardless of the catalog's content.
    fn validation_error(&self) -> Option<String> {
        let RegisterBody { node, skip_node_update, service, .. } = self;
        if node.name.is_empty() {
            return Some("Must provide node".to_owned());
        }
        if node.address.is_empty() && !skip_node_update {
            return Some("Must provide address if SkipNodeUpdate is not set".to_owned());
        }
        if let Some(why) = node.id_error() {
            return Some(why);
        }
        if let Some(service) = service {
            if service.name.is_empty() {
                return Some("Must provide service name with ID".to_owned());
            }
            if service.has_wildcard_address() {
                return Some("Invalid service address".to_owned());
            }
        }
        let other = self.checks().find(|check| !check.node.is_empty() && !check.node.eq_ignore_ascii_case(&node.name));
        other.map(|check| {
            let other = quoted(check.node.as_bytes());
            let name = quoted(node.name.as_bytes());
            format!("check node {other} does not match node {name}")
        })
    }

    fn checks(&self) -> impl Iterator<Item = &CheckBody> {
        self.checks.iter().chain(&self.check)
    }

    fn registration(&self) -> Registration<'_> {
        Registration {
            node: self.node.to_row(),
            skip_node_update: self.skip_node_update,
            service: self.service.as_ref().map(ServiceBody::to_row),
            checks: self.checks().map(CheckBody::to_row).collect(),
            replace_checks: false,
        }
    }
}

/// The body of a deregistration.
#[derive(Debug, Default)]
pub(super) struct DeregisterBody {
    datacenter: String,
    node: String,
    service_id: String,
    check_id: String,
}

impl Object<'_> for DeregisterBody {
    const GO_NAME: &'static str = "DeregisterRequest";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Node", &mut self.node, "The name of the host. Alone: the host is removed, with everything on it.");
        list.field("ServiceID", &mut self.service_id, "Remove only this service, with its checks.");
        list.field("CheckID", &mut self.check_id, "Remove only this check.");
        list.field("Datacenter", &mut self.datacenter, "The name of the datacenter; there is one.");
        list.ignored_fields::<String>(&["Address", "Token"]);
        list.unsupported_fields(&["PeerName"]);
        list.enterprise_scope_fields();
        list.require(&["Node"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_registration_is_refused_with_consuls_error_message() {
        let table = [
            (r#"{"Node":"x"}"#, Some("Must provide address if SkipNodeUpdate is not set")),
            (r#"{"Address":"1.2.3.4"}"#, Some("Must provide node")),
            (r#"{"Node":"x","SkipNodeUpdate":true}"#, None),
            (r#"{"Node":"x","Address":"a","Service":{"ID":"s"}}"#, Some("Must provide service name with ID")),
            (r#"{"Node":"x","Address":"a","Service":{"Service":"s","Address":"::"}}"#, Some("Invalid service address")),
            (r#"{"Node":"x","Address":"a","ID":"zzz"}"#, Some("Bad node ID: uuid string is wrong length")),
            (r#"{"Node":"x","Address":"a","Check":{"Node":"y"}}"#, Some("check node \"y\" does not match node \"x\"")),
            (r#"{"Node":"x","Address":"a","Check":null,"Service":null,"Datacenter":"dc1"}"#, None),
        ];
        for (text, expected) in table {
            let refusal = object::parse_body::<RegisterBody>(text.as_bytes()).unwrap().validation_error();
            assert_eq!(refusal.as_deref(), expected, "{text}");
        }
        let of_team =
            object::parse_body::<DeregisterBody>(br#"{"Node":"x","Namespace":"team"}"#).unwrap_err().to_string();
        assert_eq!(of_team, "unknown namespace \"team\"; there is only \"default\"");
    }
}
