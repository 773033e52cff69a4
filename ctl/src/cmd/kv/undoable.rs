//! Changes that `kv undo` can undo. If the history cannot keep the old values, the user decides.

use super::{forget::history, key::Key};
use crate::{
    client::{ApiRequest, ClientError},
    context::Context,
    keys::writes::no_undo_reason,
    path::Path,
    prompt,
};
use anyhow::bail;
use hyper::StatusCode;

/// The words of a server whose cluster version has no history yet.
const NO_HISTORY: &str = "and this needs version";

/// What a change does to the old values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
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

/// Sends a change of a key or a tree. If it would end values for good, a user at a terminal is asked first, and in
/// a script a note says so. `what` names the change in the prompt.
pub(super) async fn send(
    kind: Kind,
    key: &Key,
    what: &str,
    request: impl Fn(Path) -> ApiRequest,
    path: Path,
    context: &Context,
) -> anyhow::Result<WriteOutcome> {
    let can_ask = prompt::is_possible(context.output);
    // Programs write some keys all the time. The history keeps their old values within its bounds.
    if !can_ask && kind != Kind::DeleteTree {
        return Ok(WriteOutcome { is_applied: context.client.json(&request(path)).await?, is_undoable: false });
    }
    let error = match context.client.json(&request(path.clone().flag("undoable", true))).await {
        Ok(is_applied) => return Ok(WriteOutcome { is_applied, is_undoable: true }),
        Err(error) => error,
    };
    let Some(why) = refusal(&error) else { return Err(error.into()) };
    // Where a client has excluded keys from the history, a write is no surprise.
    if kind != Kind::Write || history(key, false, context).await?.enabled {
        context.output.note(&format!("this cannot be undone: {why}"));
        if can_ask && !prompt::is_confirmed(&format!("{what} for good?"), "", context.output)? {
            bail!("nothing was changed; to save keys in a file first, use `konsulctl kv export`");
        }
    }
    Ok(WriteOutcome { is_applied: context.client.json(&request(path)).await?, is_undoable: false })
}

/// Returns the reason why the history cannot keep the old values; `None`: the request failed for another reason.
fn refusal(error: &ClientError) -> Option<&str> {
    let ClientError::Status { status: StatusCode::CONFLICT, text, .. } = error else { return None };
    no_undo_reason(text)
        .or_else(|| text.contains(NO_HISTORY).then_some("the history of keys begins with the next cluster version"))
}
