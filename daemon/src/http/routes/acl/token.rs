//! Access tokens. The state stores the hash of a secret, and a sealed copy for clients that may manage tokens.

use super::body::{AclObjectBody as Wanted, Expiry, ImportedAuthMethod};
use super::links;
use super::named_object::NamedObject as _;
use super::{
    ListFilter, WriteKind, content_hash, current_view_if_enabled, delete_object, id_in_path, id_text, list_response,
    mode, parse_id, propose_change, read_body, read_response, token_not_found_error, view_after_blocking,
};
use crate::acl::{AclResolver, accessor_of_secret, token_label};
use crate::cluster::identity::{ClusterCaError, SecretSealer};
use crate::go_format::object;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::upload::Upload;
use hyper::Response;
use konsul_api::acl::{ExpandedToken, Policy, PolicyOrRoleLink, Role, Token};
use konsul_api::time::{rfc3339, rfc3339_with_offset};
use konsul_replication::telemetry::chain;
use konsul_state::{ANONYMOUS_ACCESSOR, AclToken, AclWrite, Level, Resource, StateError, View};
use std::time::Duration;
use uuid::Uuid;

/// The query parameter for a token that is imported from another cluster.
pub(super) const IMPORTED_PARAM: &str = "imported";
/// The query parameter of clients that repeat their requests, and must not undo a revocation that way. The refusal is not the default,
/// because Consul's clients, such as Terraform, replace a token by deleting it and creating it with the same secret.
pub(super) const REFUSE_REVOKED_PARAM: &str = "refuse-revoked";
/// Replaces a secret in responses.
const SECRET_PLACEHOLDER: &str = "<hidden>";
/// The secret of the token that applies to clients without a token.
const ANONYMOUS_SECRET: &str = "anonymous";
/// The shortest lifetime of a token that expires.
pub(super) const TOKEN_TTL_MIN: Duration = Duration::from_secs(60);

/// The parts of an existing token that an update keeps.
#[derive(Debug, Clone)]
struct PreservedFields {
    secret_hash: [u8; 32],
    sealed_secret: Vec<u8>,
    is_local: bool,
    created_ms: u64,
    expires_ms: u64,
    expiry_offset: String,
    auth_method: String,
    create_index: u64,
}

pub(super) fn to_api(view: &View, row: &AclToken<'_>) -> Result<Token, ApiError> {
    let (service_identities, node_identities) = links::identities_to_api(&row.identities);
    let token = Token {
        accessor_id: id_text(row.accessor),
        secret_id: if row.accessor == ANONYMOUS_ACCESSOR { ANONYMOUS_SECRET } else { SECRET_PLACEHOLDER }.to_owned(),
        description: row.description.to_owned(),
        policies: links::links_from_ids::<Policy>(view, &row.policies)?,
        roles: links::links_from_ids::<Role>(view, &row.roles)?,
        service_identities,
        node_identities,
        local: row.is_local,
        auth_method: row.auth_method.to_owned(),
        expiration_time: (row.expires_ms != 0).then(|| rfc3339_with_offset(row.expires_ms, row.expiry_offset)),
        create_time: rfc3339(row.created_ms),
        ..Token::default()
    };
    Ok(Token { hash: content_hash(&token), ..token })
}

/// Returns the token for the API, and the fields that an update keeps. The anonymous token exists even without a row.
fn find(view: &View, accessor: [u8; 16]) -> Result<Option<(Token, PreservedFields)>, ApiError> {
    let row = view.acl_token(&accessor)?;
    let (value, create_index, modify_index) = match row {
        Some(row) => (row.value, row.create_index.get(), row.modify_index.get()),
        None if accessor == ANONYMOUS_ACCESSOR => (AclToken::anonymous(), 1, 1),
        None => return Ok(None),
    };
    let token = Token { create_index, modify_index, ..to_api(view, &value)? };
    let AclToken { secret_hash, sealed_secret, is_local, created_ms, expires_ms, expiry_offset, auth_method, .. } =
        value;
    let sealed_secret = sealed_secret.to_vec();
    let expiry_offset = expiry_offset.to_owned();
    let auth_method = auth_method.to_owned();
    let preserved = PreservedFields {
        secret_hash,
        sealed_secret,
        is_local,
        created_ms,
        expires_ms,
        expiry_offset,
        auth_method,
        create_index,
    };
    Ok(Some((token, preserved)))
}

/// Returns the token in the path. Its secret is included only for a client that may manage tokens, or that reads `self`.
pub(super) async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    if request.path_suffix == b"self" {
        return read_own_token(context, request).await;
    }
    if request.options.seen_index.is_some() {
        // A client without the permission gets its error before the wait.
        context.fresh_acl_guard(request).await?.require_acl_permission(Level::Read)?;
    }
    let view = view_after_blocking(context, request).await?;
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    guard.require_acl_permission(Level::Read)?;
    let accessor = parse_id(request.path_suffix).ok_or_else(token_not_found_error)?;
    let (token, stored) = find(&view, accessor)?.ok_or_else(token_not_found_error)?;
    if guard.require_acl_permission(Level::Write).is_err() {
        return token_response(context, request, &view, token);
    }
    let token = with_unsealed_secret(sealer(context).as_ref(), token, accessor, &stored.sealed_secret);
    token_response(context, request, &view, token).map(forbid_caching)
}

/// Returns the token of the client, which needs no permission for that.
async fn read_own_token(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    let accessor = guard.accessor().filter(|accessor| *accessor != ANONYMOUS_ACCESSOR).ok_or(ApiError::UnknownToken)?;
    let (token, _) = find(&view, accessor)?.ok_or(ApiError::UnknownToken)?;
    // The state has no plain secret, so the response repeats the one that the client sent.
    let secret = permissions::non_anonymous_token(&request.query, request.headers).unwrap_or_default();
    let token = Token { secret_id: String::from_utf8_lossy(secret).into_owned(), ..token };
    token_response(context, request, &view, token).map(forbid_caching)
}

/// Returns the token, with its roles and policies if the client asks for them.
fn token_response(context: &MemberContext, request: &ApiRequest<'_>, view: &View, token: Token) -> ApiResult {
    if !request.query.has("expanded") {
        return read_response(context, request, view, &token);
    }
    let id = |link: &PolicyOrRoleLink| parse_id(link.id.as_bytes()).ok_or_else(token_not_found_error);
    let mut roles = Vec::new();
    for link in &token.roles {
        roles.extend(Role::find(view, id(link)?)?);
    }
    let mut policies: Vec<Policy> = Vec::new();
    for link in token.policies.iter().chain(roles.iter().flat_map(|role| &role.policies)) {
        if policies.iter().all(|known| known.id != link.id) {
            policies.extend(Policy::find(view, id(link)?)?);
        }
    }
    let default_policy = "deny".to_owned();
    let resolved_by = request.node_name.to_owned();
    read_response(context, request, view, &ExpandedToken { policies, roles, default_policy, resolved_by, token })
}

/// Adds the secret for clients that may manage tokens, because Terraform reads it this way. Works only where the sealed copy can be opened:
/// on voters of a cluster that has its own certificate authority.
fn with_unsealed_secret(sealer: Option<&SecretSealer>, token: Token, accessor: [u8; 16], sealed: &[u8]) -> Token {
    let Some(sealer) = sealer else { return token };
    if sealed.is_empty() {
        return token;
    }
    match sealer.unseal(sealed, &sealing_context(accessor)) {
        Ok(secret) => Token { secret_id: String::from_utf8_lossy(&secret).into_owned(), ..token },
        Err(error) => {
            tracing::debug!(error = chain(&error), "a secret cannot be shown by this node");
            token
        }
    }
}

fn sealer(context: &MemberContext) -> Option<SecretSealer> {
    context.cluster.certificates.ca.as_ref().map(SecretSealer::of)
}

/// Returns the token with this description, and its secret. The caller checks the permission.
pub(crate) async fn find_by_description(context: &MemberContext, description: &str) -> Result<Token, ApiError> {
    let view = current_view_if_enabled(context).await?;
    let rows = view.acl_tokens()?;
    let row = &rows.iter().find(|row| row.value.description == description).ok_or(ApiError::UnknownToken)?.value;
    Ok(with_unsealed_secret(sealer(context).as_ref(), to_api(&view, row)?, row.accessor, row.sealed_secret))
}

/// Returns a sealed copy of the secret for clients that may manage tokens, or nothing on a node that could not open it.
pub(super) async fn seal_secret(
    context: &MemberContext,
    secret: &str,
    accessor: [u8; 16],
) -> Result<Vec<u8>, ApiError> {
    let Some(sealer) = sealer(context) else { return Ok(Vec::new()) };
    if let Err(error) = context.ensure_ca().await {
        tracing::warn!(%error, "the secret of a new token cannot be read again, because this node has no CA");
    }
    match sealer.seal(secret.as_bytes(), &sealing_context(accessor)).await {
        Err(ClusterCaError::NoCa | ClusterCaError::NoSealingKey { .. }) => Ok(Vec::new()),
        sealed => sealed.map_err(|error| {
            ApiError::refused_with_500(format!("seal the secret: {}", chain(&error))).with_reason_of(&error)
        }),
    }
}

/// The context that a sealed secret is bound to.
fn sealing_context(accessor: [u8; 16]) -> Vec<u8> {
    [b"acl token".as_slice(), &accessor].concat()
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let may_see_secrets =
        context.cluster.acl.guard_for(&request.caller, &view)?.require_acl_permission(Level::Write).is_ok();
    let sealer = if may_see_secrets && !request.query.has("hide-secrets") { sealer(context) } else { None };
    let filter = TokenFilter::from_request(request);
    let list = move |view: &View| list_tokens(view, &filter, sealer.as_ref());
    list_response(context, request, view, list).await.map(forbid_caching)
}

/// The parameters that select the tokens of a list.
struct TokenFilter {
    policy: ListFilter,
    role: ListFilter,
    auth_method: ListFilter,
    service: ListFilter,
}

impl TokenFilter {
    fn from_request(request: &ApiRequest<'_>) -> TokenFilter {
        TokenFilter {
            policy: ListFilter::from_param(request, "policy"),
            role: ListFilter::from_param(request, "role"),
            auth_method: ListFilter::from_param(request, "authmethod"),
            service: ListFilter::from_param(request, "servicename"),
        }
    }

    fn accepts(&self, token: &Token) -> bool {
        self.policy.accepts(token.policies.iter().map(|link| &link.id))
            && self.role.accepts(token.roles.iter().map(|link| &link.id))
            && self.auth_method.accepts([&token.auth_method])
            && self.service.accepts(token.service_identities.iter().map(|identity| &identity.service_name))
    }
}

/// Returns the tokens that the filter accepts. With a `sealer`, they have their secrets.
fn list_tokens(view: &View, filter: &TokenFilter, sealer: Option<&SecretSealer>) -> Result<Vec<Token>, ApiError> {
    let mut accessors: Vec<[u8; 16]> = view.acl_tokens()?.iter().map(|row| row.value.accessor).collect();
    if !accessors.contains(&ANONYMOUS_ACCESSOR) {
        accessors.insert(0, ANONYMOUS_ACCESSOR);
    }
    let mut tokens = Vec::new();
    for accessor in accessors {
        let Some((token, stored)) = find(view, accessor)? else { continue };
        if filter.accepts(&token) {
            tokens.push(with_unsealed_secret(sealer, token, accessor, &stored.sealed_secret));
        }
    }
    Ok(tokens)
}

/// Returns a response that contains a secret.
pub(super) fn secret_response(request: &ApiRequest<'_>, response: &impl serde::Serialize) -> Response<Body> {
    forbid_caching(request.respond_json(response))
}

/// Marks a response as one that no cache may store.
fn forbid_caching(mut response: Response<Body>) -> Response<Body> {
    headers::forbid_caching(response.headers_mut());
    response
}

/// Creates a token. An imported token may name the auth method that issued it.
pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = read_body(context, body).await?;
    let wanted = Wanted::parse_token(&text)?;
    let ImportedAuthMethod { mut method } =
        if request.query.has(IMPORTED_PARAM) { object::parse_body(&text)? } else { ImportedAuthMethod::default() };
    // If that auth method was not imported, the token is stored without it. Its client can still use the token, but cannot log out.
    if !method.is_empty() && current_view_if_enabled(context).await?.acl_auth_method(&method)?.is_none() {
        method.clear();
    }
    if let Some(token) = find_equal_token(context, &wanted).await? {
        return Ok(secret_response(request, &token));
    }
    let created = async {
        free_secret(context, request, &wanted).await?;
        create_token(context, request, &wanted, method).await
    };
    match created.await {
        Ok(response) => Ok(response),
        // Another client may have sent the same request at the same time.
        Err(error) => match find_equal_token(context, &wanted).await {
            Ok(Some(token)) => Ok(secret_response(request, &token)),
            Ok(None) | Err(_) => Err(error),
        },
    }
}

/// Returns the valid token that an equal request with the same secret has created, so that scripts can repeat such a request.
async fn find_equal_token(context: &MemberContext, wanted: &Wanted) -> Result<Option<Token>, ApiError> {
    if wanted.secret.is_empty() || !wanted.id.is_empty() {
        return Ok(None);
    }
    let view = current_view_if_enabled(context).await?;
    let secret_hash = permissions::hash_secret(wanted.secret.as_bytes());
    let Some(accessor) = view.acl_accessor_of_secret(&secret_hash)? else { return Ok(None) };
    let Some((token, stored)) = find(&view, accessor)? else { return Ok(None) };
    let policies = links::links_from_ids::<Policy>(&view, &links::resolve_ids::<Policy>(&view, &wanted.policies)?)?;
    let roles = links::links_from_ids::<Role>(&view, &links::resolve_ids::<Role>(&view, &wanted.roles)?)?;
    let is_valid = stored.expires_ms == 0 || context.host.clock.wall().as_millis() < stored.expires_ms;
    let is_equal = token.description == wanted.description
        && token.policies == policies
        && token.roles == roles
        && token.service_identities == wanted.services
        && token.node_identities == wanted.nodes
        && token.local == wanted.local
        && expiration_ms(wanted.expiry, stored.created_ms)? == stored.expires_ms;
    Ok((is_valid && is_equal).then(|| Token { secret_id: wanted.secret.clone(), ..token }))
}

/// Deletes an expired token that has the wanted secret, so that the same request can issue it again. Refuses the secret of a valid one,
/// and on request that of a revoked one.
async fn free_secret(context: &MemberContext, request: &ApiRequest<'_>, wanted: &Wanted) -> Result<(), ApiError> {
    if wanted.secret.is_empty() || !wanted.id.is_empty() {
        return Ok(());
    }
    let view = current_view_if_enabled(context).await?;
    let secret_hash = permissions::hash_secret(wanted.secret.as_bytes());
    if request.query.has(REFUSE_REVOKED_PARAM) && view.is_acl_secret_revoked(&secret_hash)? {
        return Err(ApiError::refused_with_500(
            "Invalid Token: SecretID was revoked when its token was deleted; put a new UUID into the secret file, and give \
             it to the client",
        ));
    }
    let Some(accessor) = view.acl_accessor_of_secret(&secret_hash)? else { return Ok(()) };
    let Some((token, stored)) = find(&view, accessor)? else { return Ok(()) };
    drop(view);
    if stored.expires_ms == 0 || context.host.clock.wall().as_millis() < stored.expires_ms {
        return Err(ApiError::refused_with_500(format!(
            "Invalid Token: SecretID is already in use by the token {}, which has other permissions, another description \
             or another lifetime; describe that token, change it with `konsulctl acl token update`, or use a new secret",
            token.accessor_id
        )));
    }
    let description = format!("token {} expired", token.accessor_id);
    propose_change(context, request, &AclWrite::DeleteToken(accessor), description, |_| Ok(true)).await.map(drop)
}

async fn create_token(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: &Wanted,
    auth_method: String,
) -> ApiResult {
    let accessor = if wanted.id.is_empty() { Uuid::new_v4() } else { parse_uuid(&wanted.id, "AccessorID")? };
    let secret_id = match wanted.secret.as_str() {
        "" => Uuid::new_v4().to_string(),
        // Before 1.4, and for its first token, Consul also used secrets that are not UUIDs. Clients keep using them after an import.
        text if request.query.has(IMPORTED_PARAM) && ![SECRET_PLACEHOLDER, ANONYMOUS_SECRET].contains(&text) => {
            text.to_owned()
        }
        // The secret is stored as it was given, because the client will send it in this form.
        text => {
            parse_uuid(text, "SecretID")?;
            text.to_owned()
        }
    };
    let created_ms = context.host.clock.wall().as_millis();
    let preserved = PreservedFields {
        secret_hash: permissions::hash_secret(secret_id.as_bytes()),
        sealed_secret: seal_secret(context, &secret_id, accessor.into_bytes()).await?,
        is_local: wanted.local,
        created_ms,
        expires_ms: expiration_ms(wanted.expiry, created_ms)?,
        expiry_offset: wanted.expiry_offset.clone(),
        auth_method,
        create_index: 0,
    };
    if is_accessor_in_use(&current_view_if_enabled(context).await?, accessor)? {
        return Err(ApiError::refused_with_500("Invalid Token: AccessorID is already in use"));
    }
    let token = store_token(context, request, wanted, accessor.into_bytes(), &preserved).await?;
    Ok(secret_response(request, &Token { secret_id, ..token }))
}

/// Parses the value of the field with this name.
fn parse_uuid(text: &str, field: &str) -> Result<Uuid, ApiError> {
    Uuid::try_parse(text).map_err(|_| ApiError::refused_with_500(format!("Invalid Token: {field} is not a valid UUID")))
}

/// An accessor is public, so it must not be the secret of another token either.
fn is_accessor_in_use(view: &View, accessor: Uuid) -> Result<bool, ApiError> {
    Ok(find(view, accessor.into_bytes())?.is_some()
        || accessor_of_secret(view, accessor.to_string().as_bytes())?.is_some())
}

/// Returns when the new token expires, in milliseconds since 1970; 0 means never.
fn expiration_ms(expiry: Option<Expiry>, now_ms: u64) -> Result<u64, ApiError> {
    match expiry {
        None => Ok(0),
        Some(Expiry::AtUnixMs(expires_ms)) if expires_ms > now_ms => Ok(expires_ms),
        Some(Expiry::AtUnixMs(_)) => Err(ApiError::refused_with_500("ExpirationTime cannot be before CreateTime")),
        Some(Expiry::AfterNanos(nanos)) => match u64::try_from(nanos).map(Duration::from_nanos) {
            Ok(ttl) if ttl >= TOKEN_TTL_MIN => Ok(now_ms.saturating_add(konsul_api::time::millis(ttl))),
            Ok(_) | Err(_) => Err(ApiError::refused_with_500("Expiration TTL must be at least 1m0s")),
        },
    }
}

pub(super) async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = read_body(context, body).await?;
    if let Some(accessor) = request.path_suffix.strip_suffix(b"/clone") {
        return clone_token(context, request, accessor, &text).await;
    }
    let wanted = Wanted::parse_token(&text)?;
    let accessor = parse_id(request.path_suffix).ok_or_else(token_not_found_error)?;
    if !wanted.id.is_empty() && !wanted.id.eq_ignore_ascii_case(&id_text(accessor)) {
        return Err(ApiError::bad_request("Token Accessor ID in URL and payload do not match"));
    }
    let Some((token, before)) = find(&current_view_if_enabled(context).await?, accessor)? else {
        return Err(ApiError::refused_with_500(format!("Cannot find token {:?}", id_text(accessor))));
    };
    let keeps_secret = ["", SECRET_PLACEHOLDER].contains(&wanted.secret.as_str())
        || wanted.secret == token.secret_id
        || permissions::hash_secret(wanted.secret.as_bytes()) == before.secret_hash;
    if !keeps_secret {
        return Err(ApiError::refused_with_500("Changing a tokens SecretID is not permitted"));
    }
    if wanted.expiry.is_some_and(|expiry| expiry != Expiry::AtUnixMs(before.expires_ms)) {
        return Err(ApiError::refused_with_500("Cannot change expiration time"));
    }
    let token = store_token(context, request, &wanted, accessor, &before).await?;
    let token = with_unsealed_secret(sealer(context).as_ref(), token, accessor, &before.sealed_secret);
    Ok(secret_response(request, &token))
}

/// Creates another token with the same permissions and the same expiry.
async fn clone_token(context: &MemberContext, request: &ApiRequest<'_>, accessor: &[u8], body: &[u8]) -> ApiResult {
    let found = find(&current_view_if_enabled(context).await?, parse_id(accessor).ok_or_else(token_not_found_error)?)?;
    let (token, stored) = found.ok_or_else(token_not_found_error)?;
    let given = if body.trim_ascii().is_empty() { Wanted::default() } else { Wanted::parse_token(body)? };
    let wanted = Wanted {
        description: if given.description.is_empty() { token.description } else { given.description },
        policies: token.policies,
        roles: token.roles,
        services: token.service_identities,
        nodes: token.node_identities,
        local: token.local,
        expiry: (stored.expires_ms != 0).then_some(Expiry::AtUnixMs(stored.expires_ms)),
        expiry_offset: stored.expiry_offset,
        ..Wanted::default()
    };
    create_token(context, request, &wanted, String::new()).await
}

/// Writes a token with the fields of `wanted` and of `before`. Creates it if `before.create_index` is 0, and updates it otherwise.
async fn store_token(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: &Wanted,
    accessor: [u8; 16],
    before: &PreservedFields,
) -> Result<Token, ApiError> {
    let (row, response) = {
        let view = current_view_if_enabled(context).await?;
        let policies = links::resolve_ids::<Policy>(&view, &wanted.policies)?;
        let roles = links::resolve_ids::<Role>(&view, &wanted.roles)?;
        let has_identities = !wanted.services.is_empty() || !wanted.nodes.is_empty();
        if accessor == ANONYMOUS_ACCESSOR && has_identities {
            return Err(ApiError::refused_with_500("the anonymous token cannot have identities; use a policy"));
        }
        let row = AclToken {
            accessor,
            secret_hash: before.secret_hash,
            sealed_secret: &before.sealed_secret,
            description: &wanted.description,
            policies,
            roles,
            identities: links::identities_from_api(&wanted.services, &wanted.nodes)?,
            is_local: before.is_local,
            created_ms: before.created_ms,
            expires_ms: before.expires_ms,
            expiry_offset: &before.expiry_offset,
            auth_method: &before.auth_method,
        };
        let response = to_api(&view, &row)?;
        (row, response)
    };
    let write_kind = if before.create_index == 0 { WriteKind::Create } else { WriteKind::Update };
    let description = format!("{} {}", token_label(&row), write_kind.audit_word());
    let target_exists =
        |view: &View| Ok(write_kind == WriteKind::Create || still_exists(view, accessor, &before.secret_hash)?);
    let index = propose_change(context, request, &AclWrite::Token(row), description, target_exists).await?;
    let create_index = if write_kind == WriteKind::Create { index.get() } else { before.create_index };
    Ok(Token { create_index, modify_index: index.get(), ..response })
}

/// Returns whether a token was neither deleted nor replaced by one with another secret. The anonymous token always exists.
fn still_exists(view: &View, accessor: [u8; 16], secret_hash: &[u8; 32]) -> Result<bool, StateError> {
    if accessor == ANONYMOUS_ACCESSOR {
        return Ok(true);
    }
    Ok(view.acl_token(&accessor)?.is_some_and(|row| row.value.secret_hash == *secret_hash))
}

pub(super) async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let deletion = |view: &View| {
        let accessor = id_in_path(request, "token")?;
        let token = match view.acl_token(&accessor)? {
            Some(row) => row.value,
            None if accessor == ANONYMOUS_ACCESSOR => AclToken::anonymous(),
            None => return Ok(None),
        };
        Ok(Some((AclWrite::DeleteToken(accessor), format!("{} deleted", token_label(&token)))))
    };
    delete_object(context, request, deletion).await
}

/// Lists the tokens that grant a given permission, for questions such as "which tokens can read this key?".
pub(super) async fn list_by_permission(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = current_view_if_enabled(context).await?;
    let permission = request.query.text("right");
    let (resource, access) = permission.split_once(':').ok_or_else(|| {
        ApiError::bad_request("specify a permission, as in ?right=key:read&name=app/color".to_owned())
    })?;
    let (resource, level) = mode::parse_permission(resource, access)?;
    let name = request.query.first("name").unwrap_or_default().to_vec();
    let acl = context.cluster.acl.clone();
    let now_ms = context.host.clock.wall().as_millis();
    let list = move |view: &View| tokens_that_allow(view, resource, &name, level, &acl, now_ms);
    list_response(context, request, view, list).await
}

/// Returns the tokens that have not expired and grant this permission, without their secrets.
fn tokens_that_allow(
    view: &View,
    resource: Resource,
    name: &[u8],
    level: Level,
    acl: &AclResolver,
    now_ms: u64,
) -> Result<Vec<Token>, ApiError> {
    let mut rows: Vec<_> = view.acl_tokens()?.into_iter().map(|row| row.value).collect();
    for host in view.agent_hosts()? {
        rows.extend(view.host_token(&host.value)?);
    }
    if !rows.iter().any(|row| row.accessor == ANONYMOUS_ACCESSOR) {
        rows.push(AclToken::anonymous());
    }
    let mut tokens = Vec::new();
    for row in rows {
        let secret_hash = if row.accessor == ANONYMOUS_ACCESSOR { None } else { Some(&row.secret_hash) };
        let Some(holder) = acl.token_of_secret(secret_hash, view)? else { continue };
        let is_valid = holder.expires_ms == 0 || now_ms < holder.expires_ms;
        if is_valid && holder.permissions.allows(resource, name, level) {
            tokens.push(Token { secret_id: String::new(), ..to_api(view, &row)? });
        }
    }
    Ok(tokens)
}
