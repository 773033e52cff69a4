//! Services and checks of this host: listing and maintenance.

use super::{MAINTENANCE_DURATION, enable_param, encode_json, respond_keyed_by_id};
use crate::acl::{AclGuard, Visibility, shown_check};
use crate::checks::{AgentManagedRows, ChecksError, Maintenance};
use crate::http::agent_api::{AgentApiContext, HostChange};
use crate::http::change::RequestedChange;
use crate::http::context::ApiRequest;
use crate::http::filter::{CHECK_FIELDS, SERVICE_FIELDS};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, empty_ok, name};
use crate::http::protocol::query::parse_nanos;
use crate::http::read::blocking::with_jitter;
use crate::http::routes::catalog::json::{self, UnsetTagsFormat};
use konsul_api::agent::AgentService;
use konsul_api::catalog::{Locality, MaintenanceEnd, ServiceAddress, Weights};
use konsul_api::text::hex;
use konsul_api::time::rfc3339;
use konsul_state::{Check, Level, Resource, Row, Service};
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Converts a service to the form in which Consul's agent returns it.
pub(crate) fn to_api(service: &Service<'_>, datacenter: &str) -> AgentService {
    let locality = service.locality;
    let pairs = service.meta.iter().flatten();
    let tagged = service.tagged_addresses.iter().flatten();
    AgentService {
        id: service.id.to_owned(),
        service: service.name.to_owned(),
        tags: service.tags.iter().flatten().map(|tag| (*tag).to_owned()).collect(),
        meta: pairs.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        port: service.port,
        address: service.address.to_owned(),
        tagged_addresses: tagged
            .map(|(name, address, port)| {
                ((*name).to_owned(), ServiceAddress { address: (*address).to_owned(), port: *port })
            })
            .collect(),
        weights: Weights { passing: service.weight_passing, warning: service.weight_warning },
        enable_tag_override: service.enable_tag_override,
        socket_path: service.socket_path.to_owned(),
        content_hash: None,
        datacenter: datacenter.to_owned(),
        locality: if locality.is_empty() {
            None
        } else {
            Some(Locality { region: locality.region.to_owned(), zone: locality.zone.to_owned() })
        },
    }
}

/// Returns whether the client may read a service that it has given by id. `name`: `None` if there is none. A hidden service looks like
/// one that does not exist. A client that may read no service is refused in both cases.
pub(super) fn may_read_by_id(guard: &AclGuard, id: &str, name: Option<&str>) -> Result<bool, ApiError> {
    if guard.visibility(Resource::Service) == Visibility::Nothing {
        guard.require(Resource::Service, id.as_bytes(), Level::Read)?;
    }
    let Some(name) = name else { return Ok(false) };
    Ok(guard.require(Resource::Service, name.as_bytes(), Level::Read).is_ok())
}

pub(super) async fn list(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let datacenter = request.datacenter.to_owned();
    let elements = move |host_rows: &AgentManagedRows, guard: &AclGuard| {
        let services = host_rows.services()?;
        let shown = services.iter().filter(|row| guard.may_see_service(row.value.name));
        Ok(shown.map(|row| (row.value.id.to_owned(), encode_json(&to_api(&row.value, &datacenter)))).collect())
    };
    respond_keyed_by_id(context, request, SERVICE_FIELDS, elements).await
}

/// Lists the checks of this host.
pub(super) async fn list_checks(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let id_and_json = |row: &Row<Check<'_>>| {
        let mut element = Vec::new();
        json::write_check(&mut element, row, UnsetTagsFormat::Empty, |_| false);
        (row.value.id.to_owned(), element)
    };
    let elements = move |host_rows: &AgentManagedRows, guard: &AclGuard| {
        let checks = host_rows.checks()?;
        let visible = checks.iter().filter(|row| guard.may_see_local_check(&row.value));
        Ok(visible.map(|row| id_and_json(&shown_check(guard, row))).collect())
    };
    respond_keyed_by_id(context, request, CHECK_FIELDS, elements).await
}

/// Returns the service with its content hash, which clients use to wait for a change.
fn service_with_hash(host_rows: &AgentManagedRows, id: &str) -> Result<Option<(String, AgentService)>, ChecksError> {
    let services = host_rows.services()?;
    let Some(row) = services.iter().find(|row| row.value.id.eq_ignore_ascii_case(id)) else { return Ok(None) };
    // Without the datacenter, the hash is the same in all versions.
    let service = to_api(&row.value, "");
    let hash = hex(&Sha256::digest(encode_json(&service))[..8]);
    Ok(Some((hash.clone(), AgentService { content_hash: Some(hash), ..service })))
}

/// Returns one service. With `?hash=`, waits as long as the content has this hash.
pub(super) async fn read_service(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let id = String::from_utf8_lossy(request.path_suffix);
    let seen = request.query.text("hash");
    let mut changes = context.host_checks.watch_host();
    let until = Instant::now() + with_jitter(request.options.wait);
    loop {
        let found = service_with_hash(&context.host_checks.agent_service_rows(&id).await?, &id)?;
        let permissions = context.servers.cached_permissions(request).await?;
        let name = found.as_ref().map(|(_, service)| service.service.as_str());
        let may_read = may_read_by_id(&permissions, &id, name)?;
        let (hash, service) = match found {
            Some(found) if may_read => found,
            Some(_) | None => return Err(ApiError::not_found(format!("unknown service ID: {id}"))),
        };
        let is_over = seen.is_empty() || hash != seen || Instant::now() >= until || context.stop.is_cancelled();
        if is_over {
            let mut response =
                request.respond_json(&AgentService { datacenter: request.datacenter.to_owned(), ..service });
            response.headers_mut().insert(name::CONTENT_HASH, headers::text_value(&hash));
            return Ok(response);
        }
        tokio::select! {
            () = context.stop.cancelled() => {}
            // After a change or at the deadline, the loop reads the service again.
            _changed_or_over = timeout_at(until, changes.next()) => {}
        }
    }
}

pub(super) async fn service_maintenance(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let id = request.name_in_path("Missing service ID")?;
    // This needs the same permission as to remove the service.
    let removal = RequestedChange::DeregisterService(id.clone());
    context.servers.authorize_changes(request, &[HostChange::ServiceOrCheck(&removal)]).await?;
    change_maintenance(context, request, &id).await
}

pub(super) async fn node_maintenance(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    enable_param(request)?;
    context.servers.authorize_changes(request, &[HostChange::Maintenance]).await?;
    change_maintenance(context, request, "").await
}

/// An empty `service_id` stands for the host.
async fn change_maintenance(context: AgentApiContext<'_>, request: &ApiRequest<'_>, service_id: &str) -> ApiResult {
    let reason = request.query.text("reason");
    let wanted = match (enable_param(request)?, maintenance_duration(request)?) {
        (true, duration) => Some(Maintenance::starting_now(&reason, duration)),
        (false, None) => None,
        (false, Some(_)) => return Err(ApiError::bad_request("`for` needs enable=true")),
    };
    match context.host_checks.set_maintenance(service_id, wanted).await {
        Ok(()) => Ok(match wanted.and_then(|maintenance| maintenance.end_ms) {
            Some(end_ms) => request.respond_json(&MaintenanceEnd { until: rfc3339(end_ms) }),
            None => empty_ok(),
        }),
        Err(ChecksError::NoService { id }) => Err(ApiError::not_found(format!("No service registered with ID {id:?}"))),
        Err(error) => Err(error.into()),
    }
}

fn maintenance_duration(request: &ApiRequest<'_>) -> Result<Option<Duration>, ApiError> {
    let Some(text) = request.query.first(MAINTENANCE_DURATION.name) else { return Ok(None) };
    match parse_nanos(text).and_then(|nanos| u64::try_from(nanos).ok()) {
        Some(nanos @ 1..) => Ok(Some(Duration::from_nanos(nanos))),
        Some(0) | None => Err(ApiError::bad_request("`for` takes a positive duration, such as 1h")),
    }
}
