//! The public endpoints of a tenant, which need no API token: its metadata, its public keys, and signed tokens (RFC 8414, RFC 7517,
//! RFC 6749).
//!
//! The addresses in these responses come from the tenant's record, never from the request. Errors follow RFC 6749.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, value};
use crate::http::protocol::query::QueryString;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, Param, RequestBody, Route, RouteBuilder};
use crate::issuer::{GrantError, IssuedToken, Tenant, TokenRequest};
use crate::metrics::IssuerMetric;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use serde::Serialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get(
        "/t/{path}",
        "Read the metadata and keys of a tenant: TENANT/.well-known/openid-configuration, TENANT/jwks.json",
    )
    .params(&[DOCUMENT_PATH])
    .with_json_errors()
    .handler(Handler::OnMember(|context, request, _| Box::pin(async { serve_public_document(context, request) }))),
    RouteBuilder::new(Method::Post, "/t/{path}", "Issue a signed token to a client of a tenant: TENANT/token")
        .params(&[DOCUMENT_PATH])
        .body(RequestBody::Form { fields: &FORM_FIELDS })
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, body| Box::pin(issue_token(context, request, body)))),
    RouteBuilder::get(
        "/.well-known/oauth-authorization-server/t/{tenant}",
        "Read the metadata of a tenant, at the path of RFC 8414",
    )
    .params(&[TENANT])
    .with_json_errors()
    .handler(Handler::OnMember(|context, request, _| {
        Box::pin(async { serve_metadata(context, request, request.path_suffix) })
    })),
];

const DOCUMENT_PATH: Param = Param::new("path", "The name of the tenant, and the document.");
const TENANT: Param = Param::new("tenant", "The name of the tenant.");

/// The fields of the form. [`parse_token_request`] reads them.
const FORM_FIELDS: [Param; 5] = [
    Param::new("grant_type", "Always `client_credentials`."),
    Param::new("client_id", "The client, unless the header Authorization names it."),
    Param::new("client_secret", "Its secret, unless the header Authorization contains it."),
    Param::new("scope", "Scopes, separated by spaces. Default: all of the client's."),
    Param::new("audience", "The application that accepts the token. Default: the client's first one."),
];

const CLIENT_CREDENTIALS: &str = "client_credentials";
const FORM_CONTENT_TYPE: &[u8] = b"application/x-www-form-urlencoded";
/// How long verifiers may cache the documents.
const CACHE_POLICY: HeaderValue = HeaderValue::from_static("max-age=300");
const BODY_LIMIT: BodyLimit = BodyLimit { bytes_max: 16 << 10, error_advice: "A request for a token is short." };
/// How long one wrong secret counts towards the limit. Clients that exceed it get this time as `Retry-After`.
const RETRY_AFTER_S: u32 = 6;

/// The metadata document, which verifiers and clients read first.
#[derive(Serialize)]
struct IssuerMetadata<'t> {
    issuer: &'t str,
    jwks_uri: String,
    token_endpoint: String,
    grant_types_supported: [&'static str; 1],
    token_endpoint_auth_methods_supported: [&'static str; 2],
    response_types_supported: [&'static str; 1],
    subject_types_supported: [&'static str; 1],
    id_token_signing_alg_values_supported: [&'static str; 1],
}

fn find_tenant(context: &MemberContext, name: &[u8]) -> Result<Tenant, ApiError> {
    let tenants = context.cluster.issuer.tenant_store().tenants()?;
    let tenant = std::str::from_utf8(name).ok().and_then(|name| tenants.find_by_name(name));
    tenant.cloned().ok_or_else(unknown_tenant_error)
}

fn unknown_tenant_error() -> ApiError {
    ApiError::not_found("no tenant has this address")
}

fn serve_public_document(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let split = request.path_suffix.iter().position(|byte| *byte == b'/').ok_or_else(unknown_tenant_error)?;
    let (name, document) = request.path_suffix.split_at(split);
    match document {
        b"/jwks.json" => {
            let name = find_tenant(context, name)?.name;
            Ok(response_with_etag(request, context.cluster.issuer.tenant_store().keys(&name)?.to_jwks().into_bytes()))
        }
        b"/.well-known/openid-configuration" | b"/.well-known/oauth-authorization-server" => {
            serve_metadata(context, request, name)
        }
        _ => Err(ApiError::not_found("a tenant has no such document")),
    }
}

fn serve_metadata(context: &MemberContext, request: &ApiRequest<'_>, name: &[u8]) -> ApiResult {
    let Tenant { issuer_url, .. } = find_tenant(context, name)?;
    let description = IssuerMetadata {
        jwks_uri: format!("{issuer_url}/jwks.json"),
        token_endpoint: format!("{issuer_url}/token"),
        issuer: &issuer_url,
        grant_types_supported: [CLIENT_CREDENTIALS],
        token_endpoint_auth_methods_supported: ["client_secret_basic", "client_secret_post"],
        response_types_supported: ["token"],
        subject_types_supported: ["public"],
        id_token_signing_alg_values_supported: ["RS256"],
    };
    Ok(response_with_etag(request, serde_json::to_vec(&description).expect("texts only")))
}

/// Returns a public document, or 304 if the client already has it. Its bytes are the same on every node, and so is its entity tag.
fn response_with_etag(request: &ApiRequest<'_>, text: Vec<u8>) -> Response<Body> {
    let tag = format!("\"{}\"", URL_SAFE_NO_PAD.encode(&Sha256::digest(&text)[..16]));
    let cached_tags = request.headers.get(IF_NONE_MATCH).and_then(|header| header.to_str().ok()).unwrap_or_default();
    let is_cached = cached_tags.split(',').any(|cached| cached.trim().trim_start_matches("W/") == tag);
    let mut response = match is_cached {
        true => headers::response(StatusCode::NOT_MODIFIED, Body::EMPTY),
        false => headers::ok_response(value::MIME_JSON, Body::from(text)),
    };
    response.headers_mut().insert(CACHE_CONTROL, CACHE_POLICY);
    response.headers_mut().insert(ETAG, headers::text_value(&tag));
    response
}

/// An error response as defined in RFC 6749, section 5.2.
#[derive(Debug, PartialEq, Eq)]
struct OauthError {
    status: StatusCode,
    code: &'static str,
    description: String,
}

impl OauthError {
    fn invalid_request(text: &str) -> OauthError {
        OauthError { status: StatusCode::BAD_REQUEST, code: "invalid_request", description: text.to_owned() }
    }
}

impl From<GrantError> for OauthError {
    fn from(why: GrantError) -> OauthError {
        let (status, code) = match &why {
            GrantError::InvalidClient => (StatusCode::UNAUTHORIZED, "invalid_client"),
            GrantError::ScopeNotAllowed(_) => (StatusCode::BAD_REQUEST, "invalid_scope"),
            // Defined in RFC 8707.
            GrantError::AudienceNotAllowed(_) => (StatusCode::BAD_REQUEST, "invalid_target"),
            GrantError::TooManyWrongSecrets | GrantError::SignerBusy => {
                (StatusCode::TOO_MANY_REQUESTS, "temporarily_unavailable")
            }
            GrantError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "temporarily_unavailable"),
        };
        OauthError { status, code, description: why.to_string() }
    }
}

/// Serves the token endpoint of a tenant. An unknown tenant and a refused request get an error in the format of OAuth, not an `ApiError`.
async fn issue_token(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let tenant = match request.path_suffix.strip_suffix(b"/token") {
        Some(name) => find_tenant(context, name),
        None => Err(unknown_tenant_error()),
    };
    let name = match tenant {
        Ok(tenant) => tenant.name,
        Err(ApiError::StatusAndText { status: status @ StatusCode::NOT_FOUND, text, .. }) => {
            return Ok(oauth_error_response(&OauthError {
                status,
                code: "invalid_request",
                description: text.into_owned(),
            }));
        }
        Err(error) => return Err(error),
    };
    let body = upload::read(body, BODY_LIMIT).await?;
    let grant = match parse_token_request(request, name, &body) {
        Ok(grant) => grant,
        Err(refused) => {
            context.host.metrics.issuer.count_token_request(IssuerMetric::Request);
            return Ok(oauth_error_response(&refused));
        }
    };
    let from = request.client.address();
    Ok(match context.cluster.issuer.issue(from, &grant).await {
        Ok(IssuedToken { token, lifetime, scopes }) => {
            let mut reply = json!({ "access_token": token, "token_type": "Bearer", "expires_in": lifetime.as_secs() });
            if !scopes.is_empty() {
                reply["scope"] = scopes.join(" ").into();
            }
            let mut response = request.respond_json(&reply);
            headers::forbid_caching(response.headers_mut());
            response
        }
        Err(why) => oauth_error_response(&why.into()),
    })
}

fn oauth_error_response(OauthError { status, code, description }: &OauthError) -> Response<Body> {
    let body = json!({ "error": code, "error_description": description }).to_string();
    let mut response = headers::response(*status, Body::from(body.into_bytes()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, value::MIME_JSON);
    headers::forbid_caching(headers);
    match *status {
        StatusCode::UNAUTHORIZED => {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"token\""));
        }
        StatusCode::TOO_MANY_REQUESTS => {
            headers.insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_S));
        }
        _ => {}
    }
    response
}

fn clear_text_error() -> OauthError {
    OauthError::invalid_request("secrets are not accepted in clear text; use https")
}

/// Returns whether clients send their secret to this route.
pub(crate) fn is_token_endpoint(route: &Route) -> bool {
    route.method == Method::Post && route.template() == "/t/{path}"
}

/// Returns the response to a client that sends a secret in clear text. An agent does not forward such a request.
pub(crate) fn refuse_clear_text() -> Response<Body> {
    oauth_error_response(&clear_text_error())
}

/// Parses the token request, including the client's secret.
fn parse_token_request(api_request: &ApiRequest<'_>, tenant: String, body: &[u8]) -> Result<TokenRequest, OauthError> {
    if api_request.client.sends_clear_text() {
        return Err(clear_text_error());
    }
    if ["client_secret", "client_id"].iter().any(|name| api_request.query.has(name)) {
        return Err(OauthError::invalid_request(
            "secrets are not accepted in the URL, because URLs are logged; send them in the body",
        ));
    }
    let form = parse_form(api_request, body)?;
    match single_value(&form, "grant_type")?.as_deref() {
        Some(CLIENT_CREDENTIALS) => {}
        None => return Err(OauthError::invalid_request("grant_type is missing; it is client_credentials")),
        Some(_) => {
            let description = "the only grant_type is client_credentials".to_owned();
            return Err(OauthError { status: StatusCode::BAD_REQUEST, code: "unsupported_grant_type", description });
        }
    }
    let (client, secret) = parse_credentials(api_request, &form)?;
    let scopes = single_value(&form, "scope")?.map(|scope| scope.split_ascii_whitespace().map(str::to_owned).collect());
    let audiences =
        form.all_texts("audience").chain(form.all_texts("resource")).filter(|audience| !audience.is_empty()).collect();
    // Programs read the secret from files, which end with a line break.
    let secret_hash = permissions::hash_secret(secret.trim().as_bytes());
    Ok(TokenRequest { tenant, client, secret_hash, scopes, audiences })
}

fn parse_form<'b>(api_request: &ApiRequest<'_>, body: &'b [u8]) -> Result<QueryString<'b>, OauthError> {
    let content_type = api_request.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_form =
        content_type.get(..FORM_CONTENT_TYPE.len()).is_some_and(|start| start.eq_ignore_ascii_case(FORM_CONTENT_TYPE));
    if !is_form {
        return Err(OauthError::invalid_request("the body is a form: application/x-www-form-urlencoded"));
    }
    if let Ok(text) = std::str::from_utf8(body)
        && let Ok(form) = QueryString::parse(Some(text))
    {
        return Ok(form);
    }
    Err(OauthError::invalid_request("the form cannot be read"))
}

/// Returns the value of a field that may appear only once. An empty value counts as absent.
fn single_value(form: &QueryString<'_>, name: &str) -> Result<Option<String>, OauthError> {
    let mut values = form.all_texts(name).filter(|value| !value.is_empty());
    let first = values.next();
    if values.next().is_some() {
        return Err(OauthError::invalid_request(&format!("{name} appears twice")));
    }
    Ok(first)
}

/// Returns the client and its secret, from the header `Authorization` or from the form.
fn parse_credentials(api_request: &ApiRequest<'_>, form: &QueryString<'_>) -> Result<(String, String), OauthError> {
    let client_in_form = single_value(form, "client_id")?;
    let secret_in_form = single_value(form, "client_secret")?;
    let Some((client, secret)) = parse_basic_auth(api_request)? else {
        return match (client_in_form, secret_in_form) {
            (Some(client), Some(secret)) => Ok((client, secret)),
            (None, _) | (_, None) => Err(GrantError::InvalidClient.into()),
        };
    };
    if secret_in_form.is_some() {
        return Err(OauthError::invalid_request(
            "the request contains the secret twice; send it only in the header or in the body",
        ));
    }
    if client_in_form.is_some_and(|other| other != client) {
        return Err(OauthError::invalid_request("client_id differs from the client in the header Authorization"));
    }
    Ok((client, secret))
}

/// Parses client and secret from the header `Authorization`. Each is form-encoded (RFC 6749, section 2.3.1).
fn parse_basic_auth(api_request: &ApiRequest<'_>) -> Result<Option<(String, String)>, OauthError> {
    let Some(header) = api_request.headers.get(AUTHORIZATION) else { return Ok(None) };
    match decode_basic_auth(header.as_bytes()) {
        Some(credentials) => Ok(Some(credentials)),
        None => Err(OauthError::invalid_request("the header Authorization has to be `Basic` with client and secret")),
    }
}

fn decode_basic_auth(header: &[u8]) -> Option<(String, String)> {
    let (scheme, encoded) = header.split_at_checked(6)?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let credentials = String::from_utf8(STANDARD.decode(encoded.trim_ascii()).ok()?).ok()?;
    let (client, secret) = credentials.split_once(':')?;
    Some((decode_form_value(client)?, decode_form_value(secret)?))
}

/// Decodes a text as the only value of a form.
fn decode_form_value(text: &str) -> Option<String> {
    let form = format!("v={text}");
    let form = QueryString::parse(Some(&form)).ok()?;
    form.all_texts("v").next()
}
