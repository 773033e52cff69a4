//! Changes that `kv undo` can undo. If the history cannot keep the old values, the user decides.

use super::{forget::fetch_newest_change, key::Key};
use crate::{
    client::{ApiRequest, ClientError, path::Path},
    context::Context,
    terminal::prompt,
};
use anyhow::bail;
use hyper::StatusCode;
use konsul_api::{error_reason::ErrorReason, text_formats::refusal};

/// What a change does to the old values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MutationKind {
    Write,
    Delete,
    DeleteTree,
}

/// The response to a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteOutcome {
    /// Whether the change was made. A condition may not have held.
    pub(super) is_applied: bool,
    /// Whether the history is known to have all old values.
    pub(super) is_undoable: bool,
}

/// Sends a change of a key or a tree. At a terminal, and for a tree, it is first sent on the condition that it can be undone. If the
/// server refuses that, this warns and asks a user at a terminal, except for a local write to an excluded key, and then sends it without
/// the condition. `action` names the change in the prompt; `None`: the user has confirmed it already.
pub(super) async fn send(
    kind: MutationKind,
    key: &Key,
    action: Option<&str>,
    request: impl Fn(Path) -> ApiRequest,
    path: Path,
    context: &Context,
) -> anyhow::Result<WriteOutcome> {
    let can_ask = prompt::is_interactive(context.output);
    // A script changes single keys without the condition, because it may do so all the time. The history keeps their old values within its
    // bounds.
    if !can_ask && kind != MutationKind::DeleteTree {
        return Ok(WriteOutcome {
            is_applied: context.client.send_for_json(&request(path)).await?,
            is_undoable: false,
        });
    }
    let error = match context.client.send_for_json(&request(path.clone().with_flag("undoable", true))).await {
        Ok(is_applied) => return Ok(WriteOutcome { is_applied, is_undoable: true }),
        Err(error) => error,
    };
    let Some(why) = not_undoable_reason(&error) else { return Err(error.into()) };
    // A write to a key that a client has excluded from the history needs no warning.
    let is_local_write = kind == MutationKind::Write && context.client.datacenter().is_none();
    let is_excluded_key = is_local_write && !fetch_newest_change(key, false, context).await?.enabled;
    if !is_excluded_key {
        context.output.note(&format!("this cannot be undone: {why}"));
        if can_ask
            && let Some(action) = action
            && !prompt::ask_confirmation(&format!("{action} permanently?"), "", context.output)?
        {
            bail!("nothing was changed; to save keys in a file first, use `konsulctl kv export`");
        }
    }
    Ok(WriteOutcome { is_applied: context.client.send_for_json(&request(path)).await?, is_undoable: false })
}

/// Returns the reason why the history cannot keep the old values; `None`: the request failed for another reason.
fn not_undoable_reason(error: &ClientError) -> Option<&str> {
    let ClientError::ErrorStatus { status: StatusCode::CONFLICT, reason, text, .. } = error else { return None };
    match reason {
        Some(ErrorReason::NotUndoable) => Some(refusal::undo_obstacle(text)),
        Some(ErrorReason::ClusterVersionTooOld) => Some("the history of keys begins with the next cluster version"),
        Some(_) | None => None,
    }
}
