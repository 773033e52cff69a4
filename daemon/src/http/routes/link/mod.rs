//! `/v1/cluster/links`: operators create, list, limit and remove links between datacenters.

pub(crate) mod internal;

use crate::acl::parse_link_policy;
use crate::audit::{self, event};
use crate::cluster::link_row::{self, LinkChangeError};
use crate::cluster::token::{CONTACTS_MAX, Token, is_contact_address};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::link::report;
use crate::link::setup::{self, NewLink, SetupError};
use konsul_api::link::{LinkPolicyRequest, LinkRequest};
use konsul_replication::raft::Consistency;
use konsul_state::{AuditEvent, Link};

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, LIST_PATH, "List the links with other datacenters, and their health")
        .read_params(ReadParamSupport::Consistency)
        .handler(Handler::OnMember(|context, request, _| Box::pin(list(context, request)))),
    change_route(Method::Post, LIST_PATH, "Link this cluster to another one, with a token of that one")
        .body(RequestBody::json::<LinkRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(create(context, request, body)))),
    change_route(Method::Put, ITEM_PATH, "Replace the policy that limits the requests of a linked datacenter")
        .params(&[DATACENTER, PRETTY])
        .body(RequestBody::json::<LinkPolicyRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(set_policy(context, request, body)))),
    change_route(Method::Delete, ITEM_PATH, "Remove the links with a datacenter")
        .params(&[DATACENTER, ONLY, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(remove(context, request)))),
];

const LIST_PATH: &str = "/v1/cluster/links";
const ITEM_PATH: &str = "/v1/cluster/links/{datacenter}";
const DATACENTER: Param = Param::new("datacenter", "The name of the other datacenter.");
const ONLY: Param = Param::new("only", "Remove only one direction: `outgoing` or `incoming`.");
const BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 48 << 10, error_advice: "Replace rules for single names by rules for prefixes." };

/// A link decides who gets the data of the cluster, as access control does.
const fn change_route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::cluster_api_write(method, template, summary).permission(RequiredPermission::Management)
}

impl Object<'_> for LinkRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("token", &mut self.token, "A token of the other cluster, for the role `datacenter`.");
        list.field("via", &mut self.via, "The only addresses to use, as `host:port`. Default: those of its servers.");
        list.require(&["token"]);
    }
}

impl Object<'_> for LinkPolicyRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("policy", &mut self.policy, "Rules for keys, and for reading hosts and services.");
        list.require(&["policy"]);
    }
}

impl From<LinkChangeError> for ApiError {
    fn from(error: LinkChangeError) -> ApiError {
        match error {
            LinkChangeError::Refused(why) => ApiError::conflict(why),
            LinkChangeError::Read(error) => error.into(),
            LinkChangeError::State(error) => error.into(),
            LinkChangeError::Propose(error) => ApiError::conflict_if_refused(error),
        }
    }
}

impl From<SetupError> for ApiError {
    fn from(error: SetupError) -> ApiError {
        match error {
            SetupError::Check(error) => error.into(),
            SetupError::Refused(_) | SetupError::Unreachable(_) | SetupError::Key(_) => {
                ApiError::conflict(error.to_string())
            }
            SetupError::NotStored { .. } => ApiError::timed_out(error.to_string()),
        }
    }
}

/// The client of a change, for the audit.
struct Operator {
    time_ms: u64,
    name: String,
    origin: String,
}

impl Operator {
    fn of(context: &MemberContext, request: &ApiRequest<'_>) -> Operator {
        Operator {
            time_ms: context.host.clock.wall().as_millis(),
            name: context.audit_name(request),
            origin: audit::format_origin(&request.client.to_string(), &context.host.node_name),
        }
    }

    fn event<'e>(&'e self, event: &'e str, target: &'e str) -> AuditEvent<'e> {
        let Operator { time_ms, name, origin } = self;
        AuditEvent { time_ms: *time_ms, event, client: name, client_address: origin, target, outcome: "ok" }
    }
}

async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    context.permit(request.options).await?;
    Ok(request.respond_json(&report::describe_all(&context.cluster.links, &context.cluster.consensus).await?))
}

/// Returns the links with one datacenter, or `null` if it is not linked.
async fn respond_with_link(context: &MemberContext, request: &ApiRequest<'_>, datacenter: &str) -> ApiResult {
    let links = report::describe_all(&context.cluster.links, &context.cluster.consensus).await?;
    Ok(request.respond_json(&links.iter().find(|link| link.datacenter.eq_ignore_ascii_case(datacenter))))
}

async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let body = upload::read(body, BODY_LIMIT).await?;
    let LinkRequest { token, via } = object::parse_konsul_body(&body).map_err(ApiError::bad_request)?;
    let token = Token::parse_for_link(&token).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if via.len() > CONTACTS_MAX || !via.iter().all(|address| is_contact_address(address)) {
        return Err(ApiError::bad_request(format!("`via` has up to {CONTACTS_MAX} addresses, each as host:port")));
    }
    let lacks_ca = || ApiError::conflict("links need tls.mode = \"required\" on all servers");
    // The key of a link is encrypted like that of the CA.
    let ca = context.cluster.certificates.ca.clone().ok_or_else(lacks_ca)?;
    super::cluster::join_token::ensure_own_ca(context).await?;
    let operator = Operator::of(context, request);
    let own_datacenter = request.datacenter.to_owned();
    // In a task, so that a client that disconnects does not leave the link on one side only.
    let creating = context.tasks.spawn(async move {
        let event = operator.event(event::LINK_CREATE, "");
        setup::create(&ca, NewLink { token: &token, via: &via, own_datacenter: &own_datacenter, event }).await
    });
    let datacenter = creating.await??;
    audited::log_without_audit_row(context, request, event::LINK_CREATE, format!("link to {datacenter}"));
    respond_with_link(context, request, &datacenter).await
}

async fn set_policy(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let body = upload::read(body, BODY_LIMIT).await?;
    let LinkPolicyRequest { policy } = object::parse_konsul_body(&body).map_err(ApiError::bad_request)?;
    parse_link_policy(&policy).map_err(ApiError::bad_request)?;
    let link = existing_link(context, request).await?;
    let name = &link.datacenter;
    let edit = |link: &mut Link| {
        let incoming = link.incoming.as_mut().ok_or_else(|| {
            format!("{name} has no link to this datacenter. What this one may do there is set on a server of {name}")
        })?;
        incoming.policy.clone_from(&policy);
        Ok(())
    };
    change(context, request, name, event::LINK_POLICY, format!("link from {name}"), edit).await
}

async fn remove(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let only = request.query.text(ONLY.name);
    if !["", "outgoing", "incoming"].contains(&only.as_str()) {
        return Err(ApiError::bad_request("`only` is `outgoing` or `incoming`"));
    }
    let link = existing_link(context, request).await?;
    let name = &link.datacenter;
    let removes_outgoing = link.outgoing.is_some() && only != "incoming";
    let removes_incoming = link.incoming.is_some() && only != "outgoing";
    let target = match (removes_outgoing, removes_incoming) {
        (true, true) => format!("links to and from {name}"),
        (true, false) => format!("link to {name}"),
        (false, true) => format!("link from {name}"),
        (false, false) => return Err(ApiError::not_found(format!("there is no {only} link with {name}"))),
    };
    let edit = |link: &mut Link| {
        if removes_outgoing {
            link.outgoing = None;
        }
        if removes_incoming {
            link.incoming = None;
        }
        Ok(())
    };
    change(context, request, name, event::LINK_REMOVE, target, edit).await
}

async fn existing_link(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Link, ApiError> {
    let name = request.name_in_path("Missing datacenter")?;
    let row = context.view(Consistency::Strong).await?.link(&name)?;
    let missing =
        || ApiError::not_found(format!("there is no link with {name:?}; `konsulctl cluster links` lists all"));
    Ok(row.ok_or_else(missing)?.value)
}

async fn change(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    datacenter: &str,
    kind: &'static str,
    target: String,
    edit: impl Fn(&mut Link) -> Result<(), String>,
) -> ApiResult {
    let operator = Operator::of(context, request);
    link_row::change(&context.cluster.consensus, datacenter, Some(operator.event(kind, &target)), edit).await?;
    audited::log_without_audit_row(context, request, kind, target);
    respond_with_link(context, request, datacenter).await
}
