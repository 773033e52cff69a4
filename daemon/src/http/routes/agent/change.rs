//! Changes of the services and checks of this host: registering, deregistering, and reports by clients.

use crate::checks::ChecksError;
use crate::http::agent_api::{AgentApiContext, HostChange, ServiceOrCheck};
use crate::http::change::RequestedChange;
use crate::http::context::ApiRequest;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::empty_ok;
use crate::http::protocol::upload::{self, BodyLimit, Upload};

/// A definition becomes at most one row of the catalog, and JSON takes more space than the row.
const DEFINITION_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 512 << 10, error_advice: "Use shorter texts, or several registrations." };

/// Reads the changes that a request describes.
pub(crate) async fn parse_changes(request: &ApiRequest<'_>, body: Upload) -> Result<Vec<RequestedChange>, ApiError> {
    RequestedChange::from_request(request.uri, &upload::read(body, DEFINITION_LIMIT).await?)
}

/// Makes the changes if the client has the permission for all of them.
pub(crate) async fn apply(
    context: AgentApiContext<'_>,
    request: &ApiRequest<'_>,
    changes: &[RequestedChange],
) -> ApiResult {
    let wanted: Vec<HostChange<'_>> = changes.iter().map(HostChange::ServiceOrCheck).collect();
    context.servers.authorize_changes(request, &wanted).await?;
    for change in changes {
        apply_one(context, request, change).await?;
    }
    Ok(empty_ok())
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
        // Deregistering what exists on no host succeeds, as in Consul 1.8.
        RequestedChange::DeregisterService(id) => {
            if !host_checks.deregister_service(id).await? {
                servers.refuse_if_on_other_host(request, ServiceOrCheck::Service(id)).await?;
            }
        }
        RequestedChange::DeregisterCheck(id) => {
            if !host_checks.deregister_check(id).await? {
                servers.refuse_if_on_other_host(request, ServiceOrCheck::Check(id)).await?;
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
