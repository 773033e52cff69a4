//! Decides which clients may end a session, in addition to the permission for its host that most applications have.

use crate::acl::{AclGuard, AclResolver, Denied};
use crate::http::protocol::error::ApiError;
use konsul_state::{Level, Resource, Session, SessionCreator, StateError, View};

const REFUSAL: &str =
    "Permission denied: only the token that created this session, or one that may write all its keys, can end it";

/// Returns whether the client may end the session whichever keys it holds.
pub(super) fn is_creator_or_unrestricted(guard: &AclGuard, session: &Session<'_>) -> bool {
    guard.allows_all() || guard.accessor().map(SessionCreator::Token) == Some(session.creator)
}

/// Refuses a client that has not created the session, unless it may write all its keys. The error names no key that it may not read.
pub(super) fn authorize(
    acl: &AclResolver,
    guard: &AclGuard,
    view: &View,
    session: &Session<'_>,
) -> Result<(), ApiError> {
    if is_creator_or_unrestricted(guard, session) {
        return Ok(());
    }
    match key_refusal(acl, guard, view, session)? {
        None => Ok(()),
        Some(denied) if guard.hides(Resource::Key, &denied.missing.name) => Err(ApiError::forbidden(REFUSAL)),
        Some(denied) => Err(denied.into()),
    }
}

/// The keys of a session are those that it holds. While it holds none, for example because it waits for a lock, they are those that its
/// creator could lock. So the token that replaces the creator can still end it, and the token of another application cannot.
fn key_refusal(
    acl: &AclResolver,
    guard: &AclGuard,
    view: &View,
    session: &Session<'_>,
) -> Result<Option<Denied>, StateError> {
    let held = view.keys_of_session(session.id, usize::MAX)?;
    if !held.is_empty() {
        return Ok(held.iter().find_map(|entry| guard.require(Resource::Key, entry.key, Level::Write).err()));
    }
    Ok(match session.creator {
        SessionCreator::Unknown => None,
        SessionCreator::Administrator => guard.require_delete_tree(b"").err(),
        SessionCreator::Token(accessor) => {
            let Some(creator) = view.acl_token(&accessor)? else { return Ok(None) };
            let creator = acl.token_of_secret(Some(&creator.value.secret_hash), view)?;
            creator.and_then(|creator| guard.require_key_writes_of(&creator.permissions).err())
        }
    })
}
