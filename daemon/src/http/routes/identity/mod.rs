//! `/v1/identity/*`: tenants and their clients. A client that can create identities can grant permissions, so these routes need the
//! permission to change access control. Errors are JSON with accurate status codes.

mod client;
mod tenant;

use crate::audit::event;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, PRETTY, Param, RequestBody, RequiredPermission, Route, RouteBuilder};
use crate::issuer::IssuerError;
use konsul_api::identity::{KeyRotationRequest, TenantClientRequest, TenantRequest};
use konsul_replication::telemetry::chain;
use konsul_state::Resource;

pub(crate) const ROUTES: &[Route] = &[
    read_route("/v1/identity/tenants", "List all tenants with their signing keys")
        .params(&[PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(tenant::list(context, request)))),
    read_route("/v1/identity/tenant/{tenant}", "Read a tenant with its signing keys")
        .params(&[TENANT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(tenant::read(context, request)))),
    write_route(Method::Post, "/v1/identity/tenant/{tenant}", "Create a tenant")
        .params(&[TENANT, PRETTY])
        .body(RequestBody::json::<TenantRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(tenant::create(context, request, body)))),
    write_route(Method::Put, "/v1/identity/tenant/{tenant}", "Change how long the tokens of a tenant are valid")
        .params(&[TENANT, PRETTY])
        .body(RequestBody::json::<TenantRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(tenant::update(context, request, body)))),
    write_route(Method::Delete, "/v1/identity/tenant/{tenant}", "Delete a tenant with its keys and clients")
        .params(&[TENANT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(tenant::delete(context, request)))),
    write_route(Method::Post, "/v1/identity/rotate/{tenant}", "Replace the signing key of a tenant by the next one")
        .params(&[TENANT, PRETTY])
        .body(RequestBody::optional_json::<KeyRotationRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(tenant::rotate_keys(context, request, body)))),
    read_route("/v1/identity/clients/{tenant}", "List the clients of a tenant")
        .params(&[TENANT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(client::list(context, request)))),
    read_route("/v1/identity/client/{client}", "Read a client, without its secrets")
        .params(&[CLIENT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(client::client_response(context, request, None)))),
    write_route(
        Method::Post,
        "/v1/identity/client/{client}",
        "Create a client; only this response contains its secret",
    )
    .params(&[CLIENT, PRETTY])
    .body(RequestBody::json::<TenantClientRequest>())
    .handler(Handler::OnMember(|context, request, body| Box::pin(client::create(context, request, body)))),
    write_route(Method::Put, "/v1/identity/client/{client}", "Change the audiences and scopes of a client")
        .params(&[CLIENT, PRETTY])
        .body(RequestBody::json::<TenantClientRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(client::update(context, request, body)))),
    write_route(Method::Delete, "/v1/identity/client/{client}", "Delete a client")
        .params(&[CLIENT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(client::delete(context, request)))),
    write_route(Method::Post, "/v1/identity/secret/{client}", "Create a second secret for a client")
        .params(&[CLIENT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(client::add_secret(context, request)))),
    write_route(Method::Delete, "/v1/identity/secret/{client}", "Delete the older secret of a client")
        .params(&[CLIENT, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(client::drop_old_secrets(context, request)))),
];

const TENANT: Param = Param::new("tenant", "The name of the tenant.");
const CLIENT: Param = Param::new("client", "The names of tenant and client, as in `acme/web`.");

const fn read_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::get(template, summary).permission(RequiredPermission::Read(Resource::Acl)).with_json_errors()
}

const fn write_route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::write(method, template, summary)
        .permission(RequiredPermission::Write(Resource::Acl))
        .with_json_errors()
}

const BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 64 << 10, error_advice: "See /v1/openapi.json for what it may contain." };

impl Object<'_> for TenantRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field(
            "issuer",
            &mut self.issuer,
            "https://HOST/t/NAME, or https://HOST for a host of its own. It does not change.",
        );
        list.field("token_ttl", &mut self.token_ttl, "The lifetime of its tokens, 1m to 24h. Default: 15m.");
    }
}

impl Object<'_> for KeyRotationRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field(
            "compromised",
            &mut self.compromised,
            "The keys were stolen: tokens that they signed become invalid.",
        );
    }
}

impl Object<'_> for TenantClientRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field(
            "audiences",
            &mut self.audiences,
            "The applications that accept its tokens. The first one is the default.",
        );
        list.field("scopes", &mut self.scopes, "The scopes that the client may request. Default for a request: all.");
        list.field("enabled", &mut self.enabled, "Whether the client gets tokens.");
    }
}

async fn parse_body<T: for<'j> Object<'j>>(body: Upload) -> Result<T, ApiError> {
    let text = upload::read(body, BODY_LIMIT).await?;
    object::parse_konsul_body(&text).map_err(|why| ApiError::bad_request(format!("the body cannot be read: {why}")))
}

fn name<'a>(request: &'a ApiRequest<'_>) -> Result<&'a str, ApiError> {
    std::str::from_utf8(request.path_suffix).map_err(|_| ApiError::bad_request("a name consists of letters and digits"))
}

pub(super) fn api_error(error: IssuerError) -> ApiError {
    match error {
        IssuerError::InvalidRequest(text) => ApiError::bad_request(text),
        IssuerError::NotFound(text) => ApiError::not_found(text),
        IssuerError::Read(error) => error.into(),
        IssuerError::Propose(error) => error.into(),
        error => ApiError::conflict(chain(&error)).with_reason_of(&error),
    }
}

/// Performs the change, and records it in the audit.
async fn apply_and_audit<T>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    description: String,
    change: impl Future<Output = Result<T, IssuerError>>,
) -> Result<T, ApiError> {
    let attempt = AuditedOperation::begin(context, request, event::IDENTITY_CHANGE, description);
    let changed = change.await;
    // An unknown name stays out of the audit, because it may be a secret that was sent by mistake.
    let is_unknown_name = matches!(changed, Err(IssuerError::NotFound(_)));
    let changed = changed.map_err(api_error);
    if is_unknown_name {
        attempt.discard();
    } else {
        attempt.record_result(&changed);
    }
    changed
}
