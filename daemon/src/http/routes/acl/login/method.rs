//! `auth-method`: the issuers whose signed tokens are accepted at a login.

use crate::acl::{JwtLoginMethod, MethodConfig};
use crate::go_format::duration;
use crate::go_format::json as go;
use crate::go_format::object::{self, FieldContext, FieldVisitor, JsonError, JsonType as _, Nanos, Object};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::routes::acl::token::TOKEN_TTL_MIN;
use crate::http::routes::acl::{
    WriteKind, check_name, current_view_if_enabled, delete_object, not_found_error, propose_change, read_body,
    read_response, view_after_blocking,
};
use crate::http::routes::settings::web_proxy;
use konsul_api::acl::AuthMethod;
use konsul_replication::telemetry::chain;
use konsul_state::{AclAuthMethod, AclWrite, Row, TokenLocality, View};
use serde_json::Value;
use std::time::Duration;

const TYPE_JWT: &str = "jwt";
/// The kind in error messages.
const KIND: &str = "auth method";
const LOCALITIES_BY_NAME: [(&str, TokenLocality); 3] =
    [("", TokenLocality::Unset), ("local", TokenLocality::Local), ("global", TokenLocality::Global)];

impl Object<'_> for AuthMethod {
    const GO_NAME: &'static str = "ACLAuthMethod";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Name", &mut self.name, "A unique name: letters, digits, - and _.");
        list.schema_only_enum_field("Type", &mut self.kind, &[TYPE_JWT], "The type of the method.");
        list.field("DisplayName", &mut self.display_name, "A name for operators.");
        list.field("Description", &mut self.description, "A description for operators.");
        list.field_with_reader::<Nanos, _>(
            "MaxTokenTTL",
            &mut self.max_token_ttl,
            parse_ttl_as_text,
            "A login's lifetime, at least 1m.",
        );
        list.schema_only_enum_field(
            "TokenLocality",
            &mut self.token_locality,
            &["local", "global"],
            "Stored without effect.",
        );
        list.field_with_reader::<MethodConfig, _>(
            "Config",
            &mut self.config,
            parse_config,
            "The issuer and the claims.",
        );
        list.ignored_fields::<u64>(&["CreateIndex", "ModifyIndex"]);
        list.unsupported_fields(&["TokenNameFormat", "NamespaceRules"]);
        list.enterprise_scope_fields();
        list.require(&["Name", "Type", "Config"]);
    }
}

/// Returns the configuration as it is stored. [`JwtLoginMethod::parse`] checks it.
fn parse_config(value: go::Value<'_>, _: FieldContext) -> Result<Value, JsonError> {
    serde_json::from_slice(value.text()).map_err(|error| JsonError::invalid(value, error.to_string()))
}

/// Reads a duration, and converts a number of nanoseconds to text.
fn parse_ttl_as_text(value: go::Value<'_>, place: FieldContext) -> Result<String, JsonError> {
    if value.kind() != go::Kind::Number {
        return String::read(value, place);
    }
    Ok(duration::format_like_go(Nanos::read(value, place)?.into()))
}

fn to_api(row: &Row<AclAuthMethod<'_>>) -> AuthMethod {
    let AclAuthMethod { name, display_name, description, ttl_ms, locality, config } = row.value;
    let locality = LOCALITIES_BY_NAME.iter().find(|(_, known)| *known == locality).map(|(word, _)| (*word).to_owned());
    AuthMethod {
        name: name.to_owned(),
        kind: TYPE_JWT.to_owned(),
        display_name: display_name.to_owned(),
        description: description.to_owned(),
        max_token_ttl: if ttl_ms == 0 {
            String::new()
        } else {
            duration::format_like_go(Duration::from_millis(ttl_ms))
        },
        token_locality: locality.unwrap_or_default(),
        config: serde_json::from_str(config).unwrap_or_default(),
        create_index: row.create_index.get(),
        modify_index: row.modify_index.get(),
    }
}

/// An auth method that is ready to verify tokens.
pub(super) struct LoadedMethod {
    pub(super) method: JwtLoginMethod,
    /// The lifetime of the access token of a login; zero: it does not expire.
    pub(super) token_ttl: Duration,
    /// Whether that token is valid in other datacenters.
    pub(super) is_global: bool,
}

/// Returns the auth method with this name.
pub(super) fn load(view: &View, name: &str) -> Result<Option<LoadedMethod>, ApiError> {
    let Some(row) = view.acl_auth_method(name)? else { return Ok(None) };
    let config: Value = serde_json::from_str(row.value.config).unwrap_or_default();
    Ok(Some(LoadedMethod {
        method: JwtLoginMethod::parse(&config).map_err(invalid_method_error)?,
        token_ttl: Duration::from_millis(row.value.ttl_ms),
        is_global: row.value.locality == TokenLocality::Global,
    }))
}

fn invalid_method_error(reason: impl std::fmt::Display) -> ApiError {
    ApiError::refused_with_500(format!("Invalid Auth Method: {reason}"))
}

fn name_in_path<'a>(request: &'a ApiRequest<'_>) -> Result<&'a str, ApiError> {
    std::str::from_utf8(request.path_param("Missing auth method name")?).map_err(|_| not_found_error(KIND))
}

pub(super) async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let found = view.acl_auth_method(name_in_path(request)?)?.ok_or_else(|| not_found_error(KIND))?;
    read_response(context, request, &view, &to_api(&found))
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let rows = view.acl_auth_methods()?;
    let without_config = |row| AuthMethod { config: Value::Null, ..to_api(row) };
    read_response(context, request, &view, &rows.iter().map(without_config).collect::<Vec<_>>())
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted: AuthMethod = object::parse_body(&read_body(context, body).await?)?;
    if current_view_if_enabled(context).await?.acl_auth_method(&wanted.name)?.is_some() {
        let text = format!("Invalid Auth Method: An Auth Method with Name {:?} already exists", wanted.name);
        return Err(ApiError::refused_with_500(text));
    }
    store_method(context, request, wanted, WriteKind::Create).await
}

pub(super) async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted: AuthMethod = object::parse_body(&read_body(context, body).await?)?;
    let name = name_in_path(request)?;
    if !wanted.name.is_empty() && wanted.name != name {
        return Err(ApiError::bad_request("Auth Method Name in URL and payload do not match"));
    }
    if current_view_if_enabled(context).await?.acl_auth_method(name)?.is_none() {
        return Err(ApiError::refused_with_500(format!("Invalid Auth Method: cannot find auth method {name}")));
    }
    store_method(context, request, AuthMethod { name: name.to_owned(), ..wanted }, WriteKind::Update).await
}

fn parse_ttl(text: &str) -> Result<Duration, ApiError> {
    if text.is_empty() {
        return Ok(Duration::ZERO);
    }
    let nanos = duration::parse(text).map_err(invalid_method_error)?;
    // A negative duration counts as too short.
    let ttl = Duration::from_nanos(u64::try_from(nanos).unwrap_or(1));
    if ttl.is_zero() || ttl >= TOKEN_TTL_MIN {
        return Ok(ttl);
    }
    Err(ApiError::refused_with_500(format!("Invalid Auth Method: MaxTokenTTL {text} is less than 1m0s")))
}

async fn store_method(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: AuthMethod,
    write_kind: WriteKind,
) -> ApiResult {
    check_name("Auth Method", &wanted.name)?;
    let keeps_type = write_kind == WriteKind::Update && wanted.kind.is_empty();
    if wanted.kind != TYPE_JWT && !keeps_type {
        return Err(invalid_method_error(format!("Type {:?} is not supported; use {TYPE_JWT:?}", wanted.kind)));
    }
    let locality = match LOCALITIES_BY_NAME.iter().find(|(word, _)| *word == wanted.token_locality) {
        Some((_, locality)) => *locality,
        None => return Err(invalid_method_error("TokenLocality is \"local\" or \"global\"".to_owned())),
    };
    let ttl = parse_ttl(&wanted.max_token_ttl)?;
    let method = JwtLoginMethod::parse(&wanted.config).map_err(invalid_method_error)?;
    // A wrong address or key is reported now, not at the first login. The keys of a tenant of this cluster need no check.
    let has_keys_of_tenant = match method.keys_url() {
        Some(url) => context.cluster.issuer.tenant_store().tenant_keys_at_url(url)?.is_some(),
        None => false,
    };
    if !has_keys_of_tenant
        && let Err(error) = context.cluster.acl.issuer_keys().check_keys_available(&method, &web_proxy(context)?).await
    {
        // Nomad's command looks for this text.
        return Err(invalid_method_error(format!("error checking {}: {}", method.source(), chain(&error))));
    }
    let config = wanted.config.to_string();
    let row = AclAuthMethod {
        name: &wanted.name,
        display_name: &wanted.display_name,
        description: &wanted.description,
        ttl_ms: konsul_api::time::millis(ttl),
        locality,
        config: &config,
    };
    let target_exists =
        |view: &View| Ok(write_kind == WriteKind::Create || view.acl_auth_method(&wanted.name)?.is_some());
    let description = format!("auth method {} {}", wanted.name, write_kind.audit_word());
    propose_change(context, request, &AclWrite::AuthMethod(row), description, target_exists).await?;
    let view = current_view_if_enabled(context).await?;
    let found = view.acl_auth_method(&wanted.name)?.ok_or_else(|| not_found_error(KIND))?;
    Ok(request.respond_json(&to_api(&found)))
}

pub(super) async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    delete_object(context, request, |view| find_deletion(view, request)).await
}

/// Returns the command that deletes the auth method in the path, and its description for the audit; `None`: there is no such method.
fn find_deletion<'a>(view: &View, request: &'a ApiRequest<'_>) -> Result<Option<(AclWrite<'a>, String)>, ApiError> {
    let name = name_in_path(request)?;
    if view.acl_auth_method(name)?.is_none() {
        return Ok(None);
    }
    let description = format!("auth method {name} deleted, with the tokens of all who used it");
    Ok(Some((AclWrite::DeleteAuthMethod(name), description)))
}
