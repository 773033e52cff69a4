//! `POST /v1/cluster/{allow,withdraw}`: grants applications to an agent, and withdraws them.

use crate::acl::without_secrets;
use crate::audit::{self, event};
use crate::cluster::agent_release;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, RequestBody, RequiredPermission, Route, RouteBuilder};
use konsul_api::app::{GrantRequest, GrantResponse, invalid_name_reason};
use konsul_replication::raft::Consistency;
use konsul_state::{AclMode, HOST_APPS_MAX, NAME_BYTES_MAX, StateError, View, WriteGrants};
use std::collections::BTreeSet;

pub(crate) const ROUTES: &[Route] = &[
    route("/v1/cluster/allow", "Let an agent act for applications")
        .handler(Handler::OnMember(|context, request, body| Box::pin(change(context, request, body, Change::Allow)))),
    route("/v1/cluster/withdraw", "Withdraw applications from an agent").handler(Handler::OnMember(
        |context, request, body| Box::pin(change(context, request, body, Change::Withdraw)),
    )),
];

const BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 16 << 10, error_advice: "The body consists of the names of a host and its applications." };
/// The number of hosts that a warning names.
const NAMED_HOSTS_MAX: usize = 10;

const fn route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::cluster_api_write(Method::Post, template, summary)
        .permission(RequiredPermission::Management)
        .body(RequestBody::optional_json::<GrantRequest>())
}

impl Object<'_> for GrantRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("node", &mut self.node, "The name of the agent.");
        list.field("apps", &mut self.apps, "The names of the applications. A host can have 64.");
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Allow,
    Withdraw,
}

/// Returns the names in order and without repetitions, or refuses them.
pub(super) fn checked_apps(apps: &[String]) -> Result<Vec<&str>, ApiError> {
    if let Some(why) = apps.iter().find_map(|app| invalid_name_reason(app)) {
        return Err(ApiError::bad_request(why));
    }
    let apps: BTreeSet<&str> = apps.iter().map(String::as_str).collect();
    if apps.len() > HOST_APPS_MAX {
        return Err(ApiError::bad_request(format!("a host can have {HOST_APPS_MAX} applications, not {}", apps.len())));
    }
    Ok(apps.into_iter().collect())
}

async fn change(context: &MemberContext, request: &ApiRequest<'_>, body: Upload, change: Change) -> ApiResult {
    let invalid = |why: &str| {
        ApiError::bad_request(format!("grant request: {why}; send {{\"node\": \"n4\", \"apps\": [\"web\"]}}"))
    };
    let text = upload::read(body, BODY_LIMIT).await?;
    let GrantRequest { node, apps } = object::parse_konsul_body(&text).map_err(|why| invalid(&why.to_string()))?;
    if !(1..=NAME_BYTES_MAX).contains(&node.len()) || apps.is_empty() {
        return Err(invalid("it needs a host and an application"));
    }
    let apps = checked_apps(&apps)?;
    let agent = context.view(Consistency::Strong).await?.agent_host(&node)?.map(|row| row.value.spki_hash);
    let Some(spki_hash) = agent else { return respond_for_other_host(context, request, node, change) };
    let actor = context.audit_name(request);
    let origin = audit::format_origin(&request.client.to_string(), &context.host.node_name);
    let write = WriteGrants {
        host: &node,
        spki_hash,
        allows: change == Change::Allow,
        apps,
        now_ms: context.host.clock.wall().as_millis(),
        requested_by: &actor,
        client_address: &origin,
    };
    let changed = context.cluster.consensus.propose(&write).await.map_err(ApiError::conflict_if_refused)?.outcome;
    if changed {
        let kind = if write.allows { event::AGENT_ALLOW } else { event::AGENT_WITHDRAW };
        audited::log_without_audit_row(context, request, kind, format!("agent {node} apps={}", write.apps.join(",")));
    }
    let view = context.view(Consistency::Strong).await?;
    let warnings = warnings(&view, &write, changed)?;
    let apps = view.host_apps(&node)?.into_iter().map(str::to_owned).collect();
    Ok(request.respond_json(&GrantResponse { node, apps, changed, warnings }))
}

/// Answers for a host that is no agent. A server has every grant already, so scripts can treat all hosts alike.
fn respond_for_other_host(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    node: String,
    change: Change,
) -> ApiResult {
    let consensus = &context.cluster.consensus;
    if !consensus.status().members.iter().any(|member| member.peer.info.name.eq_ignore_ascii_case(&node)) {
        let name = without_secrets(consensus.state().view(), &node);
        return Err(ApiError::not_found(format!("no agent has the name {name:?}; `konsulctl nodes` lists all hosts")));
    }
    let fact = format!("{node} is a server, whose admin socket acts for every application");
    match change {
        Change::Allow => {
            Ok(request.respond_json(&GrantResponse { node, apps: Vec::new(), changed: false, warnings: vec![fact] }))
        }
        Change::Withdraw => Err(ApiError::conflict(format!("{fact}; that cannot be withdrawn"))),
    }
}

/// Returns the effects of a change that an operator may not expect.
fn warnings(view: &View, write: &WriteGrants<'_>, is_changed: bool) -> Result<Vec<String>, StateError> {
    if view.acl_mode()? != AclMode::On {
        return Ok(vec!["grants restrict nothing until the cluster is closed with `konsulctl acl enable`".to_owned()]);
    }
    let mut warnings = Vec::new();
    for app in &write.apps {
        if write.allows {
            warnings.extend(ungranted_instances_warning(view, app)?);
        } else if is_changed && !view.is_reserved_for_app(app)? {
            warnings.push(format!("no host has {app} now, so every agent may register a service with that name"));
        }
    }
    if !write.allows {
        warnings.extend(join_token_warning(view, write)?);
    } else if let Some(release) = agent_release::reported(view, write.host)?
        && release.starts_with("1.")
    {
        warnings.push(format!("{} runs Konsul {release}, and needs its token files until it is upgraded", write.host));
    }
    Ok(warnings)
}

/// Names the join token of a host if joining with it again would undo a withdrawal.
fn join_token_warning(view: &View, write: &WriteGrants<'_>) -> Result<Option<String>, StateError> {
    let Some(host) = view.agent_host(write.host)? else { return Ok(None) };
    let Some(token) = view.join_token(&host.value.join_token_id)? else { return Ok(None) };
    if token.is_unusable(write.now_ms) || !token.app_names().iter().any(|app| write.apps.contains(app)) {
        return Ok(None);
    }
    Ok(Some(format!(
        "{} could join again with its join token, which grants {}; `konsulctl cluster revoke-token {}` prevents that",
        write.host,
        token.apps,
        token.id_text()
    )))
}

/// Names the agents that registered the service before its name was reserved. Their instances stay, so that a first grant causes no outage.
fn ungranted_instances_warning(view: &View, app: &str) -> Result<Option<String>, StateError> {
    let mut hosts = BTreeSet::new();
    for instance in view.instances(app)? {
        let host = instance.node.value.name;
        if view.agent_host(host)?.is_some() && view.lacks_grant_for_service(host, app)? {
            hosts.insert(host);
        }
    }
    if hosts.is_empty() {
        return Ok(None);
    }
    let more = if hosts.len() > NAMED_HOSTS_MAX { " and others" } else { "" };
    let named: Vec<&str> = hosts.into_iter().take(NAMED_HOSTS_MAX).collect();
    Ok(Some(format!(
        "the service {app} also runs on {}{more}, where it cannot be registered again without a grant; run `konsulctl nodes \
         allow HOST {app}` for each, or `konsulctl nodes withdraw HOST {app}` to remove the instance",
        named.join(", ")
    )))
}
