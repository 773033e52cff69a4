//! Logs refused registrations. Some libraries ignore the status of the response, so their service would be missing without a trace.

use crate::acl::without_uuids;
use crate::http::config::HostContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::error::ApiError;
use konsul_api::sync::lock;
use serde_json::Value;
use uuid::Uuid;

/// The most characters of a text from the client in one line of the log.
const TEXT_CHARS_MAX: usize = 400;

/// Logs that the registration in `body` has failed, unless the cause is an outage. After a few lines, it logs one every few seconds.
pub(crate) fn log_registration(host: &HostContext, request: &ApiRequest<'_>, body: &[u8], error: &ApiError) {
    if error.may_succeed_later() || error.is_unavailable() || matches!(error, ApiError::NotQueued { .. }) {
        return;
    }
    let mut limiter = lock(&host.refused_registrations);
    let now = host.clock.now();
    if !limiter.may_try(&(), now) {
        return;
    }
    limiter.record_failure((), now);
    drop(limiter);
    let name = text_for_log(&registered_name(body));
    let why = text_for_log(&error.to_string());
    // The accessor is logged separately, because `text_for_log` removes it from the text: it looks like a secret.
    let token =
        if let ApiError::Denied(denied) = error { Some(Uuid::from_bytes(denied.accessor).to_string()) } else { None };
    tracing::warn!(name, why, token, from = request.client.to_string(), "a registration was refused");
}

/// Shortens a text from the client, and hides what may be secret. The address of a check may contain a token or a password.
fn text_for_log(text: &str) -> String {
    let start: String = text.chars().take(2 * TEXT_CHARS_MAX).collect();
    let words: Vec<&str> =
        start.split(' ').map(|word| if word.contains(['@', '?']) { "<hidden>" } else { word }).collect();
    without_uuids(&words.join(" ")).chars().take(TEXT_CHARS_MAX).collect()
}

/// Returns the name of the service, check or host in the body of a registration, which need not be valid.
fn registered_name(body: &[u8]) -> String {
    fn field<'v>(object: &'v Value, name: &str) -> Option<&'v Value> {
        object.as_object()?.iter().find(|(given, _)| given.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let in_catalog = || field(field(&body, "Service")?, "Service");
    let name = field(&body, "Name").or_else(in_catalog).or_else(|| field(&body, "Node"));
    name.and_then(Value::as_str).unwrap_or_default().to_owned()
}
