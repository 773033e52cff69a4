//! The requests about policies and roles: a path identifies them by id or by name, and names are unique.

use super::body::AclObjectBody as Wanted;
use super::{
    WriteKind, check_name, current_view_if_enabled, delete_object, id_in_path, id_text, imported_id, list_response,
    not_found_error, parse_id, propose_change, read_body, read_response, view_after_blocking,
};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use konsul_state::{AclWrite, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID, ROW_BYTES_MAX, Rule, StateError, View};
use serde::Serialize;
use uuid::Uuid;

/// The prefix of a path that ends with a name instead of an id.
const NAME_PATH_PREFIX: &[u8] = b"name/";

/// A policy or a role, as clients read it.
pub(super) trait NamedObject: Serialize + Sized + 'static {
    /// The kind in the audit and in error messages.
    const KIND: &'static str;
    /// The kind in Consul's error messages.
    const KIND_TITLE: &'static str;
    /// The beginning of the error for an update of an object that does not exist.
    const UNKNOWN_ID_ERROR: &'static str;
    /// Returns the error for a read with an id that is not a UUID.
    const INVALID_ID_ERROR: fn(&str) -> ApiError;
    /// Parses the body of a request.
    const PARSE_BODY: fn(&[u8]) -> Result<Wanted, ApiError>;
    const DELETE_COMMAND: fn([u8; 16]) -> AclWrite<'static>;

    fn check_name(name: &str) -> Result<(), ApiError> {
        check_name(Self::KIND_TITLE, name)
    }

    /// Returns the id for a new one with this name.
    fn new_id(_view: &View, _name: &str) -> Result<[u8; 16], StateError> {
        Ok(Uuid::new_v4().into_bytes())
    }

    fn name_of(view: &View, id: [u8; 16]) -> Result<Option<String>, StateError>;

    fn id_of(view: &View, name: &str) -> Result<Option<[u8; 16]>, StateError>;

    fn find(view: &View, id: [u8; 16]) -> Result<Option<Self>, ApiError>;

    /// Returns all of them, as in a list.
    fn all(view: &View) -> Result<Vec<Self>, ApiError>;

    /// Returns the command that stores this content under the id.
    fn write_command<'w>(view: &View, id: [u8; 16], wanted: &'w Wanted) -> Result<AclWrite<'w>, ApiError>;
}

pub(super) async fn read<N: NamedObject>(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let id = match request.path_suffix.strip_prefix(NAME_PATH_PREFIX) {
        Some(name) => N::id_of(&view, &String::from_utf8_lossy(name))?,
        None => Some(parse_id(request.path_suffix).ok_or_else(|| N::INVALID_ID_ERROR(N::KIND))?),
    };
    let Some(id) = id else { return Err(not_found_error(N::KIND)) };
    let object = N::find(&view, id)?.ok_or_else(|| not_found_error(N::KIND))?;
    read_response(context, request, &view, &object)
}

pub(super) async fn list<N: NamedObject>(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    list_response(context, request, view_after_blocking(context, request).await?, N::all).await
}

pub(super) async fn create<N: NamedObject>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Upload,
) -> ApiResult {
    let wanted = N::PARSE_BODY(&read_body(context, body).await?)?;
    if !wanted.id.is_empty() {
        let title = N::KIND_TITLE;
        let word = N::KIND;
        return Err(ApiError::refused_with_500(format!("Cannot specify the {title} ID when creating a new {word}")));
    }
    let id = {
        let view = current_view_if_enabled(context).await?;
        let imported = imported_id(request, |id| Ok(N::name_of(&view, id)?.is_some()))?;
        match imported {
            Some(id) => id,
            None => N::new_id(&view, &wanted.name)?,
        }
    };
    store_object::<N>(context, request, &wanted, id, WriteKind::Create).await
}

pub(super) async fn update<N: NamedObject>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Upload,
) -> ApiResult {
    let wanted = N::PARSE_BODY(&read_body(context, body).await?)?;
    let id = id_in_path(request, N::KIND)?;
    if !wanted.id.is_empty() && !wanted.id.eq_ignore_ascii_case(&id_text(id)) {
        return Err(ApiError::bad_request(format!("{} ID in URL and payload do not match", N::KIND_TITLE)));
    }
    if N::find(&current_view_if_enabled(context).await?, id)?.is_none() {
        return Err(ApiError::refused_with_500(format!("{} {}", N::UNKNOWN_ID_ERROR, id_text(id))));
    }
    store_object::<N>(context, request, &wanted, id, WriteKind::Update).await
}

async fn store_object<N: NamedObject>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: &Wanted,
    id: [u8; 16],
    write_kind: WriteKind,
) -> ApiResult {
    let title = N::KIND_TITLE;
    N::check_name(&wanted.name)?;
    // A role has no rules, and so passes.
    check_rules(&wanted.rules)?;
    let write = {
        let view = current_view_if_enabled(context).await?;
        if N::id_of(&view, &wanted.name)?.is_some_and(|known| known != id) {
            let text = format!("Invalid {title}: A {title} with Name {:?} already exists", wanted.name);
            return Err(ApiError::refused_with_500(text));
        }
        N::write_command(&view, id, wanted)?
    };
    let target_exists = |view: &View| match write_kind {
        WriteKind::Create => Ok(true),
        // The state has no row for the built-in policy.
        WriteKind::Update => Ok(id != MANAGEMENT_POLICY_ID && N::name_of(view, id)?.is_some()),
    };
    let description = format!("{} {} {}", N::KIND, wanted.name, write_kind.audit_word());
    propose_change(context, request, &write, description, target_exists).await?;
    let found = N::find(&current_view_if_enabled(context).await?, id)?;
    Ok(request.respond_json(&found.ok_or_else(|| not_found_error(N::KIND))?))
}

/// Refuses rules that cannot be stored. The state machine checks the size only after it has parsed them, and all writes wait for that.
fn check_rules(rules: &str) -> Result<(), ApiError> {
    let bytes = rules.len();
    if bytes > ROW_BYTES_MAX {
        return Err(ApiError::refused_with_500(format!(
            "Invalid Policy: its rules have {bytes} bytes; at most {ROW_BYTES_MAX} are accepted. Create several policies instead."
        )));
    }
    Rule::parse(rules).map(drop).map_err(|why| ApiError::refused_with_500(format!("Failed to parse ACL rules: {why}")))
}

pub(super) async fn delete<N: NamedObject>(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    delete_object(context, request, |view| find_deletion::<N>(view, request)).await
}

/// Returns the command that deletes the object in the path, and its description for the audit; `None`: there is no such object.
fn find_deletion<N: NamedObject>(
    view: &View,
    request: &ApiRequest<'_>,
) -> Result<Option<(AclWrite<'static>, String)>, ApiError> {
    let id = id_in_path(request, N::KIND)?;
    let Some(name) = N::name_of(view, id)? else { return Ok(None) };
    if id == READ_ONLY_POLICY_ID {
        return Err(ApiError::refused_with_500(format!("the policy {name} cannot be deleted")));
    }
    Ok(Some((N::DELETE_COMMAND(id), format!("{} {name} deleted", N::KIND))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_rules_is_checked_before_they_are_parsed() {
        let refused = check_rules(&"?".repeat(ROW_BYTES_MAX + 1)).unwrap_err().to_string();
        assert!(refused.contains("65537 bytes; at most 65536"), "{refused}");
        assert!(check_rules(&" ".repeat(ROW_BYTES_MAX)).is_ok());
    }
}
