//! The secrets in the `Definition` of a check that the servers run: its headers, and the password in its URL.

use super::body::CheckBody;
use crate::checks::MASK_AS_PASSWORD;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_api::catalog::{has_masked_password, mask_password};
use konsul_replication::raft::Consistency;
use konsul_state::{Check, StateError, View};
use serde_json::{Map, Value};

const URL_FIELD: &str = "HTTP";

fn fields_of(definition: &str) -> Map<String, Value> {
    serde_json::from_str(definition).unwrap_or_default()
}

fn url_of(definition: &str) -> Option<String> {
    Some(fields_of(definition).get(URL_FIELD)?.as_str()?.to_owned())
}

fn stored_url(view: &View, node: &str, check_id: &str) -> Result<Option<String>, StateError> {
    Ok(view.check(node, check_id)?.and_then(|row| url_of(row.value.definition)))
}

/// Returns a definition without its headers and with a masked password in its URL. Returns `None` if it cannot contain either secret.
pub(super) fn redacted(definition: &str) -> Option<String> {
    if !definition.contains("\"Header\":") && !definition.contains('@') {
        return None;
    }
    let mut fields = fields_of(definition);
    fields.remove("Header");
    if let Some(Value::String(url)) = fields.get_mut(URL_FIELD) {
        *url = mask_password(url);
    }
    Some(Value::Object(fields).to_string())
}

/// Puts the stored password back into the URL of a check, if the client writes the masked URL that it has read. If a password is stored,
/// any other masked URL is refused: it must not get the password, and the mask must not replace the password.
pub(crate) async fn restore_password(
    context: &MemberContext,
    node: &str,
    check: &mut CheckBody,
) -> Result<(), ApiError> {
    let Some(masked) = url_of(&check.definition).filter(|url| has_masked_password(url)) else { return Ok(()) };
    let stored = stored_url(&context.view(Consistency::Strong).await?, node, check.to_row().id)?;
    let Some(stored) = stored else { return Ok(()) };
    let stored_masked = mask_password(&stored);
    let has_password = stored_masked != stored;
    if !has_password {
        return Ok(());
    }
    if stored_masked != masked {
        return Err(ApiError::bad_request(MASK_AS_PASSWORD.to_owned()));
    }
    let mut fields = fields_of(&check.definition);
    fields.insert(URL_FIELD.to_owned(), stored.into());
    check.definition = Value::Object(fields).to_string();
    Ok(())
}

/// Returns whether the stored check has the same URL, including its password.
pub(super) fn has_stored_url(view: &View, node: &str, check: &Check<'_>) -> Result<bool, StateError> {
    Ok(stored_url(view, node, check.id)? == url_of(check.definition))
}
