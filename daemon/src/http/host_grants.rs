//! Lets the requests on an agent's admin socket act for the applications of that host.
//!
//! The agent marks such a request, and the server serves it with the host token of the key that the agent's connection has proved. So the
//! agent neither fetches nor stores a secret, and has nothing to lose when it restarts.
//!
//! The host token has no secret. Lists, exports and restores omit it.

use crate::http::context::ApiRequest;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::headers::{name, value};
use hyper::header::HeaderMap;
use konsul_api::app::app_of_key;
use konsul_state::{ANONYMOUS_ACCESSOR, Resource, is_host_accessor};

/// Returns the headers of a request on an agent with the mark or without it, unless they are right already. No client can set the mark.
pub(crate) fn with_host_mark(headers: &HeaderMap, acts_for_host: bool) -> Option<Box<HeaderMap>> {
    if !acts_for_host && !headers.contains_key(name::FOR_HOST) {
        return None;
    }
    let mut headers = Box::new(headers.clone());
    headers.remove(name::FOR_HOST);
    if acts_for_host {
        headers.insert(name::FOR_HOST, value::TRUE);
    }
    Some(headers)
}

/// Replaces the refusal of a host by one that names the missing grant, if a grant would allow the request.
pub(crate) fn with_grant_advice(error: ApiError, request: &ApiRequest<'_>) -> ApiError {
    if let ApiError::Denied(denied) = &error
        && request.caller.acts_for_host()
        && (denied.accessor == ANONYMOUS_ACCESSOR || is_host_accessor(&denied.accessor))
        && denied.missing.resource == Resource::Key
        && let Some(app) = app_of_key(&denied.missing.name)
    {
        let permission = denied.missing.in_consuls_words();
        let host = request.node_name;
        let text =
            format!("Permission denied: the host {host} lacks permission {permission}; {}", grant_advice(host, app));
        return ApiError::DeniedByServer { text, missing_permission: Some(denied.missing.to_string()), reason: None };
    }
    error
}

/// Returns the command that grants an application to a host.
pub(crate) fn grant_advice(host: &str, app: &str) -> String {
    format!("`sudo konsulctl nodes allow {host} {app}` on a server grants it")
}
