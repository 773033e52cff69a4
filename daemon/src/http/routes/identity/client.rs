//! Clients: programs that get signed tokens from a tenant.

use super::{api_error, apply_and_audit, name, parse_body};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::upload::Upload;
use crate::issuer::{Client, ClientChange};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use konsul_api::identity::{DeleteResponse, TenantClient as Shown, TenantClientRequest};
use konsul_api::time::rfc3339;
use ring::rand::{SecureRandom as _, SystemRandom};

const SECRET_BYTES: usize = 32;

fn to_api(id: &str, client: &Client) -> Shown {
    Shown {
        id: id.to_owned(),
        audiences: client.audiences.clone(),
        scopes: client.scopes.clone(),
        enabled: client.is_enabled,
        created_at: rfc3339(client.created_ms),
        secrets: client.secrets.iter().map(|secret| rfc3339(secret.created_ms)).collect(),
        secret: None,
    }
}

/// Returns the tenant and the client in the path.
fn tenant_and_client_in_path<'a>(request: &'a ApiRequest<'_>) -> Result<(&'a str, &'a str), ApiError> {
    let names = name(request)?.split_once('/').filter(|(tenant, id)| !tenant.is_empty() && !id.is_empty());
    names.ok_or_else(|| {
        ApiError::bad_request("the path has to end with the names of a tenant and a client, as in acme/web")
    })
}

fn new_secret() -> Result<String, ApiError> {
    let mut random = [0; SECRET_BYTES];
    let filled = SystemRandom::new().fill(&mut random);
    filled.map_err(|_| ApiError::Unexpected { what: "the operating system returned no random numbers".to_owned() })?;
    Ok(URL_SAFE_NO_PAD.encode(random))
}

/// Describes the client in the path. `secret`: its new secret, which no other response contains.
pub(super) async fn client_response(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    secret: Option<String>,
) -> ApiResult {
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let client = context.cluster.issuer.tenant_store().client(tenant, id).await.map_err(api_error)?;
    let mut response = request.respond_json(&Shown { secret, ..to_api(id, &client) });
    headers::forbid_caching(response.headers_mut());
    Ok(response)
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let clients = context.cluster.issuer.tenant_store().clients(name(request)?).await.map_err(api_error)?;
    Ok(request.respond_json(&clients.iter().map(|(id, client)| to_api(id, client)).collect::<Vec<_>>()))
}

fn to_change(TenantClientRequest { audiences, scopes, enabled }: TenantClientRequest) -> ClientChange {
    ClientChange { audiences, scopes, is_enabled: enabled }
}

/// Describes a change for the audit.
fn describe_for_audit(change: &ClientChange) -> String {
    let ClientChange { audiences, scopes, is_enabled } = change;
    let mut parts = Vec::new();
    if let Some(audiences) = audiences {
        parts.push(format!("audiences={}", audiences.join(",")));
    }
    if let Some(scopes) = scopes {
        parts.push(format!("scopes={}", scopes.join(",")));
    }
    if let Some(is_enabled) = is_enabled {
        parts.push(format!("enabled={is_enabled}"));
    }
    parts.join(" ")
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, upload: Upload) -> ApiResult {
    let change = to_change(parse_body(upload).await?);
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let secret = new_secret()?;
    let description = format!("client {tenant}/{id} created {}", describe_for_audit(&change));
    let created =
        context.cluster.issuer.create_client(tenant, id, &change, permissions::hash_secret(secret.as_bytes()));
    apply_and_audit(context, request, description, created).await?;
    client_response(context, request, Some(secret)).await
}

pub(super) async fn update(context: &MemberContext, request: &ApiRequest<'_>, upload: Upload) -> ApiResult {
    let change = to_change(parse_body(upload).await?);
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let description = format!("client {tenant}/{id} changed {}", describe_for_audit(&change));
    apply_and_audit(context, request, description, context.cluster.issuer.set_client_options(tenant, id, &change))
        .await?;
    client_response(context, request, None).await
}

pub(super) async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let deleted = context.cluster.issuer.delete_client(tenant, id);
    apply_and_audit(context, request, format!("client {tenant}/{id} deleted"), deleted).await?;
    Ok(request.respond_json(&DeleteResponse { deleted: id.to_owned() }))
}

pub(super) async fn add_secret(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let secret = new_secret()?;
    let added = context.cluster.issuer.add_secret(tenant, id, permissions::hash_secret(secret.as_bytes()));
    apply_and_audit(context, request, format!("client {tenant}/{id}: new secret"), added).await?;
    client_response(context, request, Some(secret)).await
}

pub(super) async fn drop_old_secrets(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (tenant, id) = tenant_and_client_in_path(request)?;
    let dropped = context.cluster.issuer.drop_old_secrets(tenant, id);
    apply_and_audit(context, request, format!("client {tenant}/{id}: old secret deleted"), dropped).await?;
    client_response(context, request, None).await
}
