//! `DELETE /v1/cluster/keys/<prefix>`: deletes exactly the keys that a client has listed, or none of them.

use super::{KEY, LITERAL_KEY, UNDOABLE, batch, bool_response, check_key};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, Param, RequiredPermission, Route, RouteBuilder};
use konsul_replication::raft::Consistency;
use konsul_state::{KeepHistory, KvBatch, KvWrite, Resource, View};

pub(super) const ROUTE: Route = RouteBuilder::cluster_api_write(
    Method::Delete,
    "/v1/cluster/keys/{key}",
    "Delete up to 10,000 keys under a prefix, unless one of them has changed",
)
.permission(RequiredPermission::Write(Resource::Key))
.params(&[KEY, UNCHANGED_SINCE, UNDOABLE, LITERAL_KEY])
.handler(Handler::OnMember(|context, request, _| Box::pin(delete(context, request))));

const UNCHANGED_SINCE: Param = Param::new(
    "unchanged-since",
    "Required: the `X-Consul-Index` of a list. If a key was created, changed or locked after it, nothing is deleted.",
);

/// The history keeps a deletion of this many keys as a whole.
const KEYS_MAX: usize = 10_000;

struct ListedKey {
    key: Vec<u8>,
    index: u64,
}

/// Deletes each key on the condition of its index, in one atomic batch. A key that is created meanwhile is not in the batch, and stays.
async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let prefix = request.path_suffix;
    let is_prefix = true;
    check_key(prefix, is_prefix)?;
    context.fresh_acl_guard(request).await?.require_delete_tree(prefix)?;
    let Some(seen) = request.query.uint(UNCHANGED_SINCE.name)? else {
        return Err(ApiError::bad_request(
            "`unchanged-since` is missing; it is the X-Consul-Index of a list of the keys",
        ));
    };
    let view = context.view(Consistency::Strong).await?;
    let owned_prefix = prefix.to_vec();
    let keys = context.tasks.spawn_blocking(move || list_keys(&view, &owned_prefix)).await??;
    let is_unchanged = keys.iter().all(|listed| listed.index <= seen);
    if !is_unchanged || keys.is_empty() {
        return Ok(bool_response(is_unchanged, request.wants_pretty()));
    }
    let ops = keys.iter().map(|listed| KvWrite::DeleteCas { key: &listed.key, index: listed.index }).collect();
    let deletion = KvBatch { atomic: true, ops };
    let is_undoable = request.query.has(UNDOABLE.name);
    if is_undoable {
        batch::check_undoable(context, request, &deletion).await?;
    }
    let keep_history = if is_undoable { KeepHistory::Required } else { KeepHistory::BestEffort };
    let proposer = context.client_proposer(request).with_history(keep_history);
    let proposing = proposer.propose(&deletion, |guard, _| Ok(guard.require_delete_tree(prefix)?));
    let committed =
        audited::audit_deletion(context, request, &[prefix], proposing, |committed| committed.outcome.applied).await;
    Ok(bool_response(committed.map_err(ApiError::conflict_if_refused)?.outcome.applied, request.wants_pretty()))
}

fn list_keys(view: &View, prefix: &[u8]) -> Result<Vec<ListedKey>, ApiError> {
    let mut keys = Vec::new();
    for entry in view.kv_entries_after(prefix, None)? {
        if keys.len() == KEYS_MAX {
            let text = format!("the prefix has more than {KEYS_MAX} keys; use `konsulctl kv delete --recurse`");
            return Err(ApiError::too_large(text));
        }
        let entry = entry?;
        keys.push(ListedKey { key: entry.key.to_vec(), index: entry.modify_index.get() });
    }
    Ok(keys)
}
