//! Login and logout.

use super::binding::{self, BindType, Grant};
use super::method::{self, LoadedMethod};
use crate::acl::{JwtLoginMethod, LoginError, without_secrets};
use crate::audit::event;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::routes::acl::named_object::NamedObject as _;
use crate::http::routes::acl::token::{seal_secret, secret_response, to_api};
use crate::http::routes::acl::{current_view_if_enabled, read_body};
use crate::http::routes::settings::web_proxy;
use konsul_api::acl::{Login, Policy, Token};
use konsul_api::sync::lock;
use konsul_replication::telemetry::chain;
use konsul_state::{ANONYMOUS_ACCESSOR, AclToken, AclWrite, NodeIdentity, ServiceIdentity, View};
use serde_json::{Map, Value};
use uuid::Uuid;

impl Object<'_> for Login {
    const GO_NAME: &'static str = "ACLLoginParams";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("AuthMethod", &mut self.auth_method, "The name of the auth method.");
        list.field("BearerToken", &mut self.bearer_token, "A token (JWT) that the issuer of the method has signed.");
        list.field("Meta", &mut self.meta, "Metadata for operators. It becomes a part of the token's description.");
        list.enterprise_scope_fields();
        list.require(&["AuthMethod", "BearerToken"]);
    }
}

pub(super) async fn login(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted: Login = object::parse_body(&read_body(context, body).await?)?;
    let token = exchange_token(context, request, &wanted).await;
    if let Err(error) = &token {
        let state = context.cluster.consensus.state();
        let method = without_secrets(state.view(), &wanted.auth_method);
        let reason = without_secrets(state.view(), &error.to_string());
        context.cluster.audit.login_failed(event::ACL_LOGIN, &request.client.to_string(), &method, &reason);
    }
    Ok(secret_response(request, &token?))
}

/// Verifies the signed token and creates an access token.
async fn exchange_token(context: &MemberContext, request: &ApiRequest<'_>, wanted: &Login) -> Result<Token, ApiError> {
    let loaded = method::load(&current_view_if_enabled(context).await?, &wanted.auth_method)?;
    let LoadedMethod { method, token_ttl: ttl, is_global } = loaded.ok_or(ApiError::UnknownToken)?;
    let claims = verified_claims(context, &method, &wanted.bearer_token).await?;
    check_rate(context, &wanted.bearer_token)?;
    let identity = method.map_claims(&claims).map_err(|why| denied_error(&why))?;
    let accessor = Uuid::new_v4();
    let secret_id = Uuid::new_v4().to_string();
    let sealed = seal_secret(context, &secret_id, accessor.into_bytes()).await?;
    let view = current_view_if_enabled(context).await?;
    let grants = binding::evaluate_rules(&view, &wanted.auth_method, &identity)?;
    let granted = token_from_grants(&view, &grants, request.datacenter)?;
    if granted == AclToken::default() {
        return Err(denied_error(&format!("no binding rule of {:?} matches this token", wanted.auth_method)));
    }
    let created_ms = context.host.clock.wall().as_millis();
    let description = token_description(wanted);
    let row = AclToken {
        accessor: accessor.into_bytes(),
        secret_hash: permissions::hash_secret(secret_id.as_bytes()),
        description: &description,
        sealed_secret: &sealed,
        is_local: !is_global,
        created_ms,
        expires_ms: if ttl.is_zero() { 0 } else { created_ms.saturating_add(konsul_api::time::millis(ttl)) },
        auth_method: &wanted.auth_method,
        ..granted
    };
    let token = to_api(&view, &row)?;
    drop(view);
    let require_method = |view: &View| match view.acl_auth_method(&wanted.auth_method)? {
        Some(_) => Ok(()),
        None => Err(ApiError::UnknownToken),
    };
    let proposer = context.client_proposer(request).with_anonymous_caller();
    let committed = proposer.propose_acl_change(&AclWrite::Token(row), |_, view| require_method(view)).await?;
    let description = format!("{} token {accessor}", wanted.auth_method);
    audited::log_without_audit_row(context, request, event::ACL_LOGIN, description);
    let index = committed.index.get();
    Ok(Token { secret_id, create_index: index, modify_index: index, ..token })
}

/// Returns the claims of a signed token if the auth method accepts it.
async fn verified_claims(
    context: &MemberContext,
    method: &JwtLoginMethod,
    token: &str,
) -> Result<Map<String, Value>, ApiError> {
    let claims = match claims_if_issued_by_tenant(context, method, method.keys_url(), token)? {
        Some(claims) => Ok(claims),
        None => context.cluster.acl.issuer_keys().verified_claims(method, token, &web_proxy(context)?).await,
    };
    let claims = claims.map_err(|error| match error {
        LoginError::TokenRejected(_) => denied_error(&error.to_string()),
        LoginError::KeysUnavailable(_) => ApiError::refused_with_500(chain(&error)),
    })?;
    // If the issuer is a tenant of this cluster, the token must also pass with the current keys of that tenant. The method may have fetched
    // them from another address, and cached keys may have been replaced as compromised since.
    claims_if_issued_by_tenant(context, method, claims.get("iss").and_then(Value::as_str), token)?;
    Ok(claims)
}

/// Limits the logins with one signed token, because each login adds a row to the state. A client keeps its access token, so it needs few.
fn check_rate(context: &MemberContext, token: &str) -> Result<(), ApiError> {
    let proof = permissions::hash_secret(token.as_bytes());
    let now = context.host.clock.now();
    let mut logins = lock(&context.login_rate_limiter);
    if !logins.may_try(&proof, now) {
        return Err(ApiError::TooManyLogins);
    }
    // The limiter counts only failures, so every login is recorded as one.
    logins.record_failure(proof, now);
    Ok(())
}

/// Returns the claims of a token that was issued by a tenant of this cluster, or `None` if `url` is that of another issuer. The keys
/// are in the state, which also shows whether the client has been disabled since.
fn claims_if_issued_by_tenant(
    context: &MemberContext,
    method: &JwtLoginMethod,
    url: Option<&str>,
    token: &str,
) -> Result<Option<Map<String, Value>>, ApiError> {
    let issuer = &context.cluster.issuer;
    let Some(url) = url else { return Ok(None) };
    let Some((tenant, keys)) = issuer.tenant_store().tenant_keys_at_url(url)? else { return Ok(None) };
    let claims = method
        .verified_claims(token, &keys)
        .map_err(|error| denied_error(&LoginError::TokenRejected(error).to_string()))?;
    let client = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
    if !issuer.tenant_store().is_client_enabled(&tenant, client)? {
        return Err(denied_error(&format!("the client {client:?} of the tenant {tenant:?} is disabled or deleted")));
    }
    Ok(Some(claims))
}

fn denied_error(why: &str) -> ApiError {
    ApiError::forbidden(format!("Permission denied: {why}"))
}

fn token_description(login: &Login) -> String {
    if login.meta.is_empty() {
        return "token created via login".to_owned();
    }
    let meta = serde_json::to_string(&login.meta).expect("texts only");
    format!("token created via login: {meta}")
}

/// Returns a token with only what the binding rules grant. A role or policy that does not exist yet grants nothing, as in Consul.
fn token_from_grants<'b>(view: &View, grants: &'b [Grant], datacenter: &'b str) -> Result<AclToken<'b>, ApiError> {
    let mut token = AclToken::default();
    for Grant { bind_type, name } in grants {
        match bind_type {
            BindType::Policy => token.policies.extend(Policy::id_of(view, name)?),
            BindType::Role => token.roles.extend(view.acl_role_id_by_name(name)?),
            BindType::Service => token.identities.services.push(ServiceIdentity { name, datacenters: Vec::new() }),
            BindType::Node => token.identities.nodes.push(NodeIdentity { name, datacenter }),
        }
    }
    for ids in [&mut token.policies, &mut token.roles] {
        ids.sort_unstable();
        ids.dedup();
    }
    Ok(token)
}

pub(super) async fn logout(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = current_view_if_enabled(context).await?;
    let accessor = context.cluster.acl.guard_for(&request.caller, &view)?.accessor();
    let accessor = accessor.filter(|accessor| *accessor != ANONYMOUS_ACCESSOR).ok_or(ApiError::UnknownToken)?;
    let is_of_login = view.acl_token(&accessor)?.is_some_and(|row| !row.value.auth_method.is_empty());
    drop(view);
    if !is_of_login {
        let text = "Permission denied: this token was not created by a login; delete it by its accessor".to_owned();
        return Err(ApiError::forbidden(text));
    }
    context.cluster.consensus.propose(&AclWrite::DeleteToken(accessor)).await?;
    audited::log_without_audit_row(
        context,
        request,
        event::ACL_LOGIN,
        format!("token {} logged out", Uuid::from_bytes(accessor)),
    );
    Ok(request.respond_encoded_json(b"true".to_vec()))
}
