//! `/v1/agent/health/service/*`: the aggregated status of a service of this host, for load balancers that query the host. It needs no
//! leader, because an outage of the servers must not withdraw the instances that still work.

use super::service::{may_read_by_id, to_api};
use crate::acl::shown_checks;
use crate::http::agent_api::AgentApiContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiResult, status};
use crate::http::protocol::headers::{self, name, value};
use crate::http::route::Param;
use crate::http::routes::catalog::checks::aggregated_status;
use hyper::header::ACCEPT;
use hyper::{Response, StatusCode};
use konsul_api::agent::{AgentHealthCheck, AgentServiceHealth};
use konsul_state::{Check, CheckStatus, Level, Resource, Row, Service};
use std::time::Duration;

pub(super) const RESULT_AGE_MAX: Param = Param::new(
    "passed-within-ms",
    "Count a check of the service as critical unless its last probe or report has succeeded within this time.",
);

/// Returns the code by which load balancers recognize this status.
fn http_status_for(aggregated: &str) -> StatusCode {
    match aggregated {
        "passing" => status::OK,
        "warning" => status::STATUS_UNHEALTHY,
        _critical_or_maintenance => status::STATUS_NOT_READY,
    }
}

/// Returns whether this is a check of the service or of its host.
fn applies_to(check: &Check<'_>, service: &Service<'_>) -> bool {
    check.service_id.is_empty() || check.service_id.eq_ignore_ascii_case(service.id)
}

/// Returns the service with its own checks and those of the host.
fn health_of(checks: &[Row<Check<'_>>], service: &Service<'_>, datacenter: &str) -> AgentServiceHealth {
    let counted = checks.iter().map(|row| &row.value).filter(|check| applies_to(check, service));
    AgentServiceHealth {
        aggregated_status: aggregated_status(counted.clone()).to_owned(),
        service: Some(to_api(service, datacenter)),
        checks: Some(counted.map(check_to_api).collect()),
    }
}

fn check_to_api(check: &Check<'_>) -> AgentHealthCheck {
    let tags = check.service_tags.iter().flatten().map(|tag| (*tag).to_owned()).collect();
    AgentHealthCheck {
        node: check.node.to_owned(),
        check_id: check.id.to_owned(),
        name: check.name.to_owned(),
        status: check.status.api_name().to_owned(),
        notes: check.notes.to_owned(),
        output: check.output.to_owned(),
        service_id: check.service_id.to_owned(),
        service_name: check.service_name.to_owned(),
        service_tags: tags,
        ..AgentHealthCheck::default()
    }
}

/// Returns whether the client wants only the status, as text.
fn wants_text(request: &ApiRequest<'_>) -> bool {
    let accepts = request.headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/plain"));
    accepts || request.query.text("format") == "text"
}

/// Returns the response with its status code. The reason is in a header, and is the whole body if the client asked for text.
fn respond(request: &ApiRequest<'_>, code: StatusCode, reason: &str, json: &impl serde::Serialize) -> Response<Body> {
    let mut response = if wants_text(request) {
        headers::ok_response(value::MIME_RAW_VALUE, Body::from(reason.as_bytes().to_vec()))
    } else {
        request.respond_json(json)
    };
    *response.status_mut() = code;
    response.headers_mut().insert(name::REASON, headers::text_value(reason));
    response
}

pub(super) async fn read_by_id(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let id = request.name_in_path("Missing serviceID")?;
    let host_rows = context.host_checks.agent_service_rows(&id).await?;
    let services = host_rows.services()?;
    let found = services.iter().map(|row| &row.value).find(|service| service.id.eq_ignore_ascii_case(&id));
    let name = found.map(|service| service.name);
    let guard = context.servers.permissions_to_read(request, name.unwrap_or(&id)).await?;
    if may_read_by_id(&guard, &id, name)?
        && let Some(service) = found
    {
        let mut checks = host_rows.checks()?;
        if let Some(age_max) = request.query.uint(RESULT_AGE_MAX.name)?.map(Duration::from_millis) {
            for Row { value: check, .. } in &mut checks {
                let is_of_service = !check.service_id.is_empty();
                if is_of_service && context.host_checks.lacks_recent_success(check, age_max) {
                    check.status = CheckStatus::Critical;
                }
            }
        }
        let health = health_of(&shown_checks(&guard, &checks), service, request.datacenter);
        return Ok(respond(request, http_status_for(&health.aggregated_status), &health.aggregated_status, &health));
    }
    let absent = AgentServiceHealth { aggregated_status: "critical".to_owned(), service: None, checks: None };
    Ok(respond(request, status::STATUS_ABSENT, &format!("ServiceId {id} not found"), &absent))
}

/// Returns the worst status of all instances with this name.
pub(super) async fn read_by_name(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let wanted = request.name_in_path("Missing service Name")?;
    let host_rows = context.host_checks.agent_managed_rows().await?.of_service_name(&wanted)?;
    let guard = context.servers.permissions_to_read(request, &wanted).await?;
    guard.require(Resource::Service, wanted.as_bytes(), Level::Read)?;
    let services = host_rows.services()?;
    let checks = host_rows.checks()?;
    let instances = services.iter().map(|row| &row.value);
    let shown = shown_checks(&guard, &checks);
    let healths: Vec<AgentServiceHealth> =
        instances.clone().map(|service| health_of(&shown, service, request.datacenter)).collect();
    if healths.is_empty() {
        return Ok(respond(request, status::STATUS_ABSENT, &format!("ServiceName {wanted} Not Found"), &healths));
    }
    let applies_to_any = |check: &&Check<'_>| instances.clone().any(|service| applies_to(check, service));
    let worst = aggregated_status(checks.iter().map(|row| &row.value).filter(applies_to_any));
    Ok(respond(request, http_status_for(worst), worst, &healths))
}
