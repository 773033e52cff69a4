//! Creates, changes and deletes tenants.

use super::{api_error, apply_and_audit, name, parse_body};
use crate::go_format::duration;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::issuer::{KeySet, NewTenant, RotationReason, SigningKeyStage, StoredSigningKey, Tenant};
use hyper::Uri;
use konsul_api::identity::{DeleteResponse, KeyRotationRequest, KeyStage, Tenant as Shown, TenantKey, TenantRequest};
use konsul_api::time::rfc3339;
use std::time::Duration;

fn key_to_api(key: &StoredSigningKey) -> TenantKey {
    TenantKey {
        id: key.id(),
        stage: match key.stage {
            SigningKeyStage::Next => KeyStage::Next,
            SigningKeyStage::Active => KeyStage::Active,
            SigningKeyStage::Retired => KeyStage::Retired,
        },
        since: rfc3339(key.stage_since_ms),
    }
}

fn to_api(tenant: &Tenant, keys: &KeySet) -> Shown {
    Shown {
        name: tenant.name.clone(),
        issuer: tenant.issuer_url.clone(),
        token_ttl: duration::format_like_go(tenant.token_lifetime),
        created_at: rfc3339(tenant.created_ms),
        keys: keys.keys().iter().map(key_to_api).collect(),
    }
}

pub(super) async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (tenant, keys) =
        context.cluster.issuer.tenant_store().tenant_with_keys(name(request)?).await.map_err(api_error)?;
    Ok(request.respond_json(&to_api(&tenant, &keys)))
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let all = context.cluster.issuer.tenant_store().tenants_with_keys().await.map_err(api_error)?;
    Ok(request.respond_json(&all.iter().map(|(tenant, keys)| to_api(tenant, keys)).collect::<Vec<_>>()))
}

fn parse_lifetime(text: Option<&str>) -> Result<Option<Duration>, ApiError> {
    let Some(text) = text else { return Ok(None) };
    if let Ok(nanos) = duration::parse(text)
        && let Ok(nanos) = u64::try_from(nanos)
    {
        return Ok(Some(Duration::from_nanos(nanos)));
    }
    Err(ApiError::bad_request(format!("`token_ttl` is {text:?}; write it like 15m")))
}

/// Returns the host names at which clients reach the API of the cluster's nodes.
fn api_host_names(context: &MemberContext) -> Vec<String> {
    let mut names = Vec::new();
    for member in context.cluster.consensus.status().members {
        let info = member.peer.info;
        names.push(info.name);
        if let Ok(url) = info.http_url.parse::<Uri>()
            && let Some(host) = url.host()
        {
            names.push(host.to_owned());
        }
    }
    names.extend(context.host.limits.current().allowed_hosts.iter().cloned());
    names
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, upload: Upload) -> ApiResult {
    let TenantRequest { issuer, token_ttl } = parse_body(upload).await?;
    let name = name(request)?;
    let issuer = issuer.ok_or_else(|| {
        ApiError::bad_request(format!(
            "`issuer` is missing: the address of the tenant, as in https://id.example.net/t/{name}"
        ))
    })?;
    let token_lifetime = parse_lifetime(token_ttl.as_deref())?;
    context.ensure_ca().await?;
    let new = NewTenant { name, issuer_url: &issuer, token_lifetime, api_host_names: &api_host_names(context) };
    let created = context.cluster.issuer.create_tenant(&new);
    apply_and_audit(context, request, format!("tenant {name} created with issuer {issuer}"), created).await?;
    read(context, request).await
}

pub(super) async fn update(context: &MemberContext, request: &ApiRequest<'_>, upload: Upload) -> ApiResult {
    let TenantRequest { issuer, token_ttl } = parse_body(upload).await?;
    let name = name(request)?;
    let (before, _) = context.cluster.issuer.tenant_store().tenant_with_keys(name).await.map_err(api_error)?;
    if issuer.is_some_and(|issuer| issuer.trim_end_matches('/') != before.issuer_url) {
        let text = format!(
            "the issuer of {name:?} stays {}, because verifiers trust this address; create another tenant",
            before.issuer_url
        );
        return Err(ApiError::conflict(text));
    }
    if let Some(lifetime) = parse_lifetime(token_ttl.as_deref())? {
        let description = format!("tenant {name}: tokens are valid for {}", duration::format_like_go(lifetime));
        apply_and_audit(context, request, description, context.cluster.issuer.set_token_lifetime(name, lifetime))
            .await?;
    }
    read(context, request).await
}

pub(super) async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let name = name(request)?;
    apply_and_audit(context, request, format!("tenant {name} deleted"), context.cluster.issuer.delete_tenant(name))
        .await?;
    Ok(request.respond_json(&DeleteResponse { deleted: name.to_owned() }))
}

pub(super) async fn rotate_keys(context: &MemberContext, request: &ApiRequest<'_>, upload: Upload) -> ApiResult {
    let KeyRotationRequest { compromised } = parse_body(upload).await?;
    let name = name(request)?;
    // Fails for an unknown tenant, before any key is generated.
    drop(context.cluster.issuer.tenant_store().tenant_with_keys(name).await.map_err(api_error)?);
    let (reason, description) = match compromised {
        true => (RotationReason::Compromised, "all signing keys replaced"),
        false => (RotationReason::Regular, "signing keys rotated"),
    };
    apply_and_audit(
        context,
        request,
        format!("tenant {name}: {description}"),
        context.cluster.issuer.rotate(name, reason),
    )
    .await?;
    read(context, request).await
}
