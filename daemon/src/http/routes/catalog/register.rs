//! Registers and removes hosts, services and checks.

use super::body::{CheckBody, NodeBody, ServiceBody};
use super::owner::ReplacedRows;
use super::{member, permissions};
use crate::acl::Guard;
use crate::go_format::object::{self, FieldList, Object};
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::query::{check_datacenter, quoted};
use crate::http::protocol::upload::{self, Upload};
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, CatalogWrite, Check, Deregistration, Registration, TxnFailure, TxnOp, View,
};

/// How often a registration is tried if the host changes the same rows at the same time.
const TRIES_MAX: u32 = 20;

pub(super) async fn register(context: &Context, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let mut request: Register = object::read(&text)?;
    check_datacenter(request.node.datacenter.as_bytes(), api_request.datacenter)?;
    if let Some(why) = request.refusal() {
        return Err(ApiError::refused(why));
    }
    member::keep_address(context, &mut request.node)?;
    request.checks.iter_mut().chain(&mut request.check).for_each(CheckBody::infer_kind);
    let registration = request.registration();
    for check in &registration.checks {
        member::protect_check(context, registration.node.name, check.id).await?;
    }
    let is_kept = registration.skip_node_update
        && context.cluster.consensus.state().view()?.node(registration.node.name)?.is_some();
    if !is_kept {
        let wrong = permissions::new_identities(context, api_request, &[&registration.node]).await?;
        wrong.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))?;
    }
    write(context, api_request, &registration, is_kept).await?;
    Ok(api_request.json(b"true".to_vec()))
}

/// Proposes the registration. On a host of the cluster it becomes a transaction, which keeps the owners of rows. `keeps_node`: the row of the
/// host exists and stays unchanged.
async fn write(
    context: &Context,
    request: &ApiRequest<'_>,
    wanted: &Registration<'_>,
    keeps_node: bool,
) -> Result<(), ApiError> {
    if let Some(why) = wanted.invalid_reason() {
        return Err(ApiError::refused(why));
    }
    let is_change = |view: &View| Ok(!permissions::repeats_host(view, wanted)?);
    if !context.target_exists(request, is_change).await? {
        return Ok(());
    }
    let allows = |guard: &Guard, view: &View| permissions::register(guard, view, wanted);
    let changes = context.client_proposer(request);
    let ops = operations(wanted, keeps_node);
    for _ in 0..TRIES_MAX {
        let replaced = ReplacedRows::read(context, &ops).await?;
        if replaced.is_empty() {
            return changes.propose(&CatalogWrite::Register(wanted.clone()), allows).await.map(drop);
        }
        let txn = replaced.txn(&ops)?;
        if let Some(response) = txn.client_response(changes.propose(&txn.ops, allows).await?.outcome) {
            return response.map(drop).map_err(refusal);
        }
    }
    Err(ApiError::conflict("the host repeatedly changes the same rows; nothing was written, try again".to_owned()))
}

fn operations<'r>(wanted: &Registration<'r>, keeps_node: bool) -> Vec<TxnOp<'r>> {
    let node = wanted.node.name;
    let host = (!keeps_node).then(|| CatalogRow::Node(wanted.node.clone()));
    let service = wanted.service.clone().map(|service| CatalogRow::Service { node, service });
    let checks = wanted.checks.iter().map(|check| CatalogRow::Check(Check { node, ..check.clone() }));
    let rows = host.into_iter().chain(service).chain(checks);
    rows.map(|row| TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Set, row })).collect()
}

/// Returns the first failure of a transaction with the text that a registration has for it.
fn refusal(failures: Vec<TxnFailure>) -> ApiError {
    let what = failures.into_iter().next().map(|failure| failure.what).unwrap_or_default();
    ApiError::refused(if what.starts_with("Missing service") {
        format!("failed inserting check: {what}")
    } else {
        what
    })
}

pub(super) async fn deregister(context: &Context, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let request: Deregister = object::read(&text)?;
    check_datacenter(request.datacenter.as_bytes(), api_request.datacenter)?;
    if request.node.is_empty() {
        return Err(ApiError::refused("Must provide node"));
    }
    let Deregister { node, service_id, check_id, .. } = &request;
    if service_id.is_empty() && check_id.is_empty() {
        member::protect_node(context, node).await?;
    } else if service_id.is_empty() {
        member::protect_check(context, node, check_id).await?;
    }
    let gone = Deregistration { node, service_id, check_id };
    let allows = |guard: &Guard, view: &View| permissions::deregister(guard, view, &gone);
    context.client_proposer(api_request).propose(&CatalogWrite::Deregister(gone), allows).await?;
    Ok(api_request.json(b"true".to_vec()))
}

/// The body of a registration.
#[derive(Debug, Default)]
pub(super) struct Register {
    node: NodeBody,
    skip_node_update: bool,
    service: Option<ServiceBody>,
    check: Option<CheckBody>,
    checks: Vec<CheckBody>,
}

impl Object<'_> for Register {
    const NAME: &'static str = "RegisterRequest";

    fn fields(&mut self, list: &mut FieldList<'_>) {
        self.node.shared_fields(list);
        list.field("SkipNodeUpdate", &mut self.skip_node_update, "Do not change a host that exists.");
        list.field("Service", &mut self.service, "A service of the host.");
        list.field("Check", &mut self.check, "A check of the host or of one of its services.");
        list.field("Checks", &mut self.checks, "Several checks.");
        list.ignored::<String>(&["Token"]);
        list.unsupported(&["Namespace"]);
    }
}

impl Register {
    /// Returns the error if the registration is invalid regardless of the catalog's content.
    fn refusal(&self) -> Option<String> {
        let Register { node, skip_node_update, service, .. } = self;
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
            let (other, name) = (quoted(check.node.as_bytes()), quoted(node.name.as_bytes()));
            format!("check node {other} does not match node {name}")
        })
    }

    fn checks(&self) -> impl Iterator<Item = &CheckBody> {
        self.checks.iter().chain(&self.check)
    }

    fn registration(&self) -> Registration<'_> {
        Registration {
            node: self.node.row(),
            skip_node_update: self.skip_node_update,
            service: self.service.as_ref().map(ServiceBody::row),
            checks: self.checks().map(CheckBody::row).collect(),
            replace_checks: false,
        }
    }
}

/// The body of a deregistration.
#[derive(Debug, Default)]
pub(super) struct Deregister {
    datacenter: String,
    node: String,
    service_id: String,
    check_id: String,
}

impl Object<'_> for Deregister {
    const NAME: &'static str = "DeregisterRequest";

    fn fields(&mut self, list: &mut FieldList<'_>) {
        list.field("Node", &mut self.node, "The name of the host. Alone: the host is removed, with everything on it.");
        list.field("ServiceID", &mut self.service_id, "Remove only this service, with its checks.");
        list.field("CheckID", &mut self.check_id, "Remove only this check.");
        list.field("Datacenter", &mut self.datacenter, "The name of the datacenter; there is one.");
        list.ignored::<String>(&["Address", "Token"]);
        list.unsupported(&["PeerName"]);
        list.scope();
        list.require(&["Node"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_registration_is_refused_with_the_text_of_consul() {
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
            let refusal = object::read::<Register>(text.as_bytes()).unwrap().refusal();
            assert_eq!(refusal.as_deref(), expected, "{text}");
        }
        let of_team = object::read::<Deregister>(br#"{"Node":"x","Namespace":"team"}"#).unwrap_err().to_string();
        assert_eq!(of_team, "unknown namespace \"team\"; there is only \"default\"");
    }
}
