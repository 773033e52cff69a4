//! Changes of the services and checks of this host: registering, deregistering, and reports by clients.

use crate::checks::ChecksError;
use crate::http::agent_api::{AgentApiContext, HostChange, ServiceOrCheck};
use crate::http::change::RequestedChange;
use crate::http::context::ApiRequest;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{empty_ok, name};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use bytes::Bytes;
use hyper::Response;
use hyper::header::HeaderValue;

/// A definition becomes at most one row of the catalog, and JSON takes more space than the row.
const DEFINITION_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 512 << 10, error_advice: "Use shorter texts, or several registrations." };

/// Reads the body of a request for changes.
pub(crate) async fn read_body(body: Upload) -> Result<Bytes, ApiError> {
    upload::read(body, DEFINITION_LIMIT).await
}

/// Returns the response for a change that is made as soon as there is a leader.
pub(crate) fn queued_response() -> Response<Body> {
    let mut response = empty_ok();
    response.headers_mut().insert(name::CHANGE_QUEUED, HeaderValue::from_static("1"));
    response
}

/// Makes the changes if the client has the permission for all of them.
pub(crate) async fn apply(
    context: AgentApiContext<'_>,
    request: &ApiRequest<'_>,
    changes: &[RequestedChange],
) -> ApiResult {
    let wanted: Vec<HostChange<'_>> = changes.iter().map(HostChange::ServiceOrCheck).collect();
    context.servers.authorize_changes(request, &wanted).await?;
    // The definitions of a file are written one by one, and a refusal must not leave a part of them behind.
    if changes.len() > 1 {
        require_runnable(context, changes)?;
        refuse_conflicts(context, changes).await?;
    }
    for change in changes {
        apply_one(context, request, change).await?;
    }
    Ok(empty_ok())
}

/// Refuses changes with a check that this host may not or cannot run.
pub(crate) fn require_runnable(context: AgentApiContext<'_>, changes: &[RequestedChange]) -> Result<(), ChecksError> {
    changes.iter().flat_map(RequestedChange::checks).try_for_each(|check| context.host_checks.require_runnable(check))
}

/// Refuses registrations that would take or change the row of another owner.
pub(crate) async fn refuse_conflicts(
    context: AgentApiContext<'_>,
    changes: &[RequestedChange],
) -> Result<(), ChecksError> {
    for change in changes {
        let service = match change {
            RequestedChange::RegisterService { service, .. } => Some(service),
            RequestedChange::RegisterCheck(_) => None,
            RequestedChange::DeregisterService(_)
            | RequestedChange::DeregisterCheck(_)
            | RequestedChange::Report { .. } => continue,
        };
        context.host_checks.refuse_conflicts(service, change.checks()).await?;
    }
    Ok(())
}

async fn apply_one(
    context: AgentApiContext<'_>,
    request: &ApiRequest<'_>,
    change: &RequestedChange,
) -> Result<(), ApiError> {
    let AgentApiContext { host_checks, servers, .. } = context;
    match change {
        RequestedChange::RegisterService { service, replaces_checks } => {
            host_checks.register_service(service, *replaces_checks).await?;
        }
        RequestedChange::RegisterCheck(check) => host_checks.register_check(check).await?,
        RequestedChange::DeregisterService(id) => {
            let existed = host_checks.deregister_service(id).await?;
            if !existed {
                refuse_mistaken_id(context, request, ServiceOrCheck::Service(id)).await?;
            }
        }
        RequestedChange::DeregisterCheck(id) => {
            let existed = host_checks.deregister_check(id).await?;
            if !existed {
                refuse_mistaken_id(context, request, ServiceOrCheck::Check(id)).await?;
            }
        }
        RequestedChange::Report { check_id, status, output } => {
            let reported = host_checks.report_ttl_result(check_id, *status, output).await;
            if let Err(ChecksError::NoCheck { id }) = &reported {
                servers.refuse_if_on_other_host(request, ServiceOrCheck::Check(id)).await?;
            }
            reported?;
        }
    }
    Ok(())
}

/// Handles the deregistration of an id that this host does not have. Fails if the client has sent a name instead of an id, or an id on
/// another host. Any other id succeeds, so that a client can repeat its request.
async fn refuse_mistaken_id(
    context: AgentApiContext<'_>,
    request: &ApiRequest<'_>,
    target: ServiceOrCheck<'_>,
) -> Result<(), ApiError> {
    let host_rows = context.host_checks.agent_managed_rows().await?;
    let guard = context.servers.cached_permissions(request).await?;
    let (kind, name) = target.kind_and_id();
    let ids: Vec<&str> = match target {
        ServiceOrCheck::Service(_) => host_rows
            .services()?
            .iter()
            .filter(|row| row.value.name.eq_ignore_ascii_case(name) && guard.may_see_service(row.value.name))
            .map(|row| row.value.id)
            .collect(),
        ServiceOrCheck::Check(_) => host_rows
            .checks()?
            .iter()
            .filter(|row| row.value.name.eq_ignore_ascii_case(name) && guard.may_see_local_check(&row.value))
            .map(|row| row.value.id)
            .collect(),
    };
    if ids.is_empty() {
        return context.servers.refuse_if_on_other_host(request, target).await;
    }
    let ids = ids.join(", ");
    Err(ApiError::not_found(format!(
        "Unknown {kind} ID {name:?}. It is the name of a {kind}; deregister it by its ID: {ids}"
    )))
}
