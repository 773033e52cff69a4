//! `/v1/acl/login`: exchanges a signed token of a known issuer for an access token. Also serves the issuers (`auth-method`) and the rules
//! for what their clients may do (`binding-rule`), as in Consul.

mod binding;
mod log_in;
mod method;

use super::{AUTH_METHOD, BINDING_RULE_ID, IMPORTED_ID, RULE_METHOD_FILTER, blocking_route, write_route};
use crate::http::route::{DC, Handler, Method, PRETTY, RequestBody, RequiredPermission, Route};
use konsul_api::acl::{AuthMethod, BindingRule, Login};

pub(crate) const ROUTES: &[Route] = &[
    write_route(Method::Post, "/v1/acl/login", "Log in: exchange a signed token of a known issuer for an access token")
        // The signed token authenticates the client.
        .permission(RequiredPermission::OwnToken)
        .body(RequestBody::json::<Login>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(log_in::login(context, request, body)))),
    write_route(
        Method::Post,
        "/v1/acl/logout",
        "Log out: delete the token of this request, if it was created by a login",
    )
    .permission(RequiredPermission::OwnToken)
    .handler(Handler::OnMember(|context, request, _| Box::pin(log_in::logout(context, request)))),
    blocking_route("/v1/acl/auth-methods", "List the auth methods")
        .handler(Handler::OnMember(|context, request, _| Box::pin(method::list(context, request)))),
    write_route(Method::Put, "/v1/acl/auth-method", "Create an auth method")
        .body(RequestBody::json::<AuthMethod>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(method::create(context, request, body)))),
    blocking_route("/v1/acl/auth-method/{method}", "Read an auth method")
        .params(&[AUTH_METHOD, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(method::read(context, request)))),
    write_route(Method::Put, "/v1/acl/auth-method/{method}", "Change an auth method")
        .params(&[AUTH_METHOD, DC, PRETTY])
        .body(RequestBody::json::<AuthMethod>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(method::update(context, request, body)))),
    write_route(Method::Delete, "/v1/acl/auth-method/{method}", "Delete an auth method, with all tokens of its logins")
        .params(&[AUTH_METHOD, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(method::delete(context, request)))),
    blocking_route("/v1/acl/binding-rules", "List the binding rules, which grant permissions to logins")
        .params(&[RULE_METHOD_FILTER, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(binding::list(context, request)))),
    write_route(Method::Put, "/v1/acl/binding-rule", "Create a binding rule")
        .params(&[IMPORTED_ID, DC, PRETTY])
        .body(RequestBody::json::<BindingRule>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(binding::create(context, request, body)))),
    blocking_route("/v1/acl/binding-rule/{rule}", "Read a binding rule")
        .params(&[BINDING_RULE_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(binding::read(context, request)))),
    write_route(Method::Put, "/v1/acl/binding-rule/{rule}", "Change a binding rule")
        .params(&[BINDING_RULE_ID, DC, PRETTY])
        .body(RequestBody::json::<BindingRule>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(binding::update(context, request, body)))),
    write_route(Method::Delete, "/v1/acl/binding-rule/{rule}", "Delete a binding rule")
        .params(&[BINDING_RULE_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(binding::delete(context, request)))),
];
