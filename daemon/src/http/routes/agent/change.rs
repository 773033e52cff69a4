//! Changes of the services and checks of this host: registering, deregistering, and reports by clients.

use crate::checks::ChecksError;
use crate::http::change::Change;
use crate::http::context::ApiRequest;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::empty_ok;
use crate::http::protocol::upload::{self, Limit, Upload};
use crate::http::servers::{AgentContext, HostChange, ServiceOrCheck};

/// A definition becomes at most one row of the catalog, and JSON takes more space than the row.
const DEFINITION_LIMIT: Limit = Limit { bytes_max: 512 << 10, advice: "Use shorter texts, or several registrations." };

/// Reads the changes that a request describes.
pub(crate) async fn read(request: &ApiRequest<'_>, body: Upload) -> Result<Vec<Change>, ApiError> {
    Change::from_request(request.uri, &upload::read(body, DEFINITION_LIMIT).await?)
}

/// Makes the changes if the client has the permission for all of them.
pub(crate) async fn apply(context: AgentContext<'_>, request: &ApiRequest<'_>, changes: &[Change]) -> ApiResult {
    let wanted: Vec<HostChange<'_>> = changes.iter().map(HostChange::Requested).collect();
    context.servers.authorize_changes(request, &wanted).await?;
    for change in changes {
        apply_one(context, request, change).await?;
    }
    Ok(empty_ok())
}

async fn apply_one(context: AgentContext<'_>, request: &ApiRequest<'_>, change: &Change) -> Result<(), ApiError> {
    let AgentContext { agent, servers, .. } = context;
    match change {
        Change::RegisterService { service, replaces_checks } => {
            agent.register_service(service, *replaces_checks).await?;
        }
        Change::RegisterCheck(check) => agent.register_check(check).await?,
        // Deregistering what exists on no host succeeds, as in Consul 1.8.
        Change::DeregisterService(id) => {
            if !agent.deregister_service(id).await? {
                servers.refuse_other_host(request, ServiceOrCheck::Service(id)).await?;
            }
        }
        Change::DeregisterCheck(id) => {
            if !agent.deregister_check(id).await? {
                servers.refuse_other_host(request, ServiceOrCheck::Check(id)).await?;
            }
        }
        Change::Report { check_id, status, output } => {
            let reported = agent.report(check_id, *status, output).await;
            if let Err(ChecksError::NoCheck { id }) = &reported {
                servers.refuse_other_host(request, ServiceOrCheck::Check(id)).await?;
            }
            reported?;
        }
    }
    Ok(())
}
