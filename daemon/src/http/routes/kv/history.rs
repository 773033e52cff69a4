//! `/v1/cluster/history/<key>`: who changed a key, and its old values.

use super::changes::{NewestChangeGroups, to_api};
use super::{LITERAL_KEY, bool_response, check_key};
use crate::acl::AclGuard;
use crate::audit::event;
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::query::{QueryString, quoted};
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use crate::http::route::{Handler, Method, PRETTY, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder};
use konsul_api::history::{History, KeyChange};
use konsul_replication::watch::Topic;
use konsul_state::{ForgetHistory, Index, Level, Resource, StateError, View, WatchKind};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, PATH_TEMPLATE, "Read the changes of a key, or of all keys under a prefix")
        .permission(RequiredPermission::Read(Resource::Key))
        .read_params(ReadParamSupport::Blocking)
        .params(&[KEY, RECURSE, LIMIT, BEFORE_INDEX, BEFORE_KEY, SINCE_MS, FULL_VALUES, GROUPED, LITERAL_KEY, PRETTY])
        .handler(Handler::StateQuery(parse_query)),
    RouteBuilder::cluster_api_write(
        Method::Delete,
        PATH_TEMPLATE,
        "Delete the old values of a key, or of all keys under a prefix, but not the current ones",
    )
    .permission(RequiredPermission::Write(Resource::Key))
    .params(&[KEY, RECURSE, STOP_KEEPING_VALUES, LITERAL_KEY, PRETTY])
    .handler(Handler::OnMember(|context, request, _| Box::pin(forget_old_values(context, request)))),
];

const PATH_TEMPLATE: &str = "/v1/cluster/history/{key}";
const KEY: Param = Param::new("key", "A key, or a prefix.");
const RECURSE: Param = Param::flag("recurse", "Every key that starts with the path.");
const LIMIT: Param = Param::new("limit", "Maximum number of changes of a prefix, up to 1000 [default: 100].");
const BEFORE_INDEX: Param = Param::new("before", "Only changes of a prefix with a lower index.");
const BEFORE_KEY: Param = Param::new(
    "before_key",
    "With `before`: also changes with this index whose keys are ordered before this one. Index and key of the last \
     change in one page select the next page. The last page is empty.",
);
const SINCE_MS: Param = Param::new("since", "Only changes of a prefix after this time, in milliseconds since 1970.");
const FULL_VALUES: Param = Param::flag("full", "Add the old values to a list, and those over 64 KiB.");
const GROUPED: Param = Param::flag(
    "grouped",
    "One change for all that a client changed within a minute in one top-level prefix, or deleted at once. Its `group` \
     has the number of keys, and the position of the oldest change for `before` and `before_key`.",
);
const STOP_KEEPING_VALUES: Param =
    Param::boolean("always", "Keep no old values from now on; `false`: keep them again, and delete none.");

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
/// A larger value is only in a response if the client asks for it.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// A list ends after this amount of old values.
const LIST_BYTES_MAX: usize = 8 << 20;

/// A read of the history.
#[derive(Debug, PartialEq, Eq, Hash)]
struct HistoryQuery {
    path: Box<[u8]>,
    /// The range of a list; `None`: all changes of one key.
    list_range: Option<ListRange>,
    wants_full_values: bool,
    pretty: bool,
}

/// The requested part of the changes under a prefix.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ListRange {
    limit: usize,
    /// The index and the key of a change: only those before it. With an empty key, all of them have a lower index.
    before_change: Option<(u64, Box<[u8]>)>,
    since_ms: u64,
    is_grouped: bool,
}

fn parse_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let query = &request.query;
    let list_range = if query.has("recurse") { Some(parse_list_range(query)?) } else { None };
    check_key(request.path_suffix, list_range.is_some())?;
    Ok(Arc::new(HistoryQuery {
        path: request.path_suffix.into(),
        list_range,
        wants_full_values: query.has("full"),
        pretty: request.wants_pretty(),
    }))
}

fn parse_number_param(query: &QueryString<'_>, name: &str) -> Result<Option<u64>, ApiError> {
    query.uint(name).map_err(|error| ApiError::bad_request(format!("{name}: {error}")))
}

fn parse_list_range(query: &QueryString<'_>) -> Result<ListRange, ApiError> {
    let limit = parse_number_param(query, "limit")?.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!("limit: {limit} is not between 1 and {LIMIT_MAX}")));
    }
    let before_key = query.first("before_key").unwrap_or_default();
    let before_change = parse_number_param(query, "before")?.map(|index| (index, before_key.into()));
    let limit = usize::try_from(limit).expect("a small number");
    let since_ms = parse_number_param(query, "since")?.unwrap_or(0);
    Ok(ListRange { limit, before_change, since_ms, is_grouped: query.has("grouped") })
}

impl Query for HistoryQuery {
    fn topics(&self) -> Vec<Topic> {
        vec![match self.list_range {
            Some(_) => Topic::prefix(WatchKind::Kv, &self.path),
            None => Topic::key(WatchKind::Kv, &self.path),
        }]
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        self.authorize(guard)?;
        let index = self.response_index(view)?;
        // A list has to search all changes, and the old values of a key may be long.
        if (self.list_range.is_some() || self.wants_full_values) && index.get() > seen {
            return Ok(None);
        }
        ReadResult::encode_if_newer(index, seen, || self.response(view, guard, limits)).map(Some)
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        self.authorize(guard)?;
        ReadResult::encode_if_newer(self.response_index(view)?, 0, || self.response(view, guard, limits))
            .map(LargeRead::Complete)
    }
}

impl HistoryQuery {
    /// Old values need the same permission as the current one.
    fn authorize(&self, guard: &AclGuard) -> Result<(), ApiError> {
        match self.list_range {
            Some(_) => Ok(guard.require_list(&self.path)?),
            None => Ok(guard.require(Resource::Key, &self.path, Level::Read)?),
        }
    }

    fn response_index(&self, view: &View) -> Result<Index, ApiError> {
        Ok(match self.list_range {
            Some(_) => view.kv_changes_index()?,
            None => {
                let (_, key_index) = view.kv_get(&self.path)?;
                key_index.max(view.kv_history_forget_index()?)
            }
        })
    }

    fn response(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
        let changes = match &self.list_range {
            Some(list) => self.list_changes(view, guard, list)?,
            None => {
                let changes = view.kv_history(&self.path)?;
                let bytes_max = if self.wants_full_values { usize::MAX } else { VALUE_BYTES_MAX };
                changes.iter().map(|change| to_api(view, change, bytes_max)).collect::<Result<_, _>>()?
            }
        };
        let why_not = self.exclusion_reason(view)?;
        let history = History { enabled: why_not.is_none(), why_not, changes };
        QueryResponse::serialized(&history, self.pretty, limits)
    }

    /// Returns one page of the visible changes under the prefix, newest first: either as groups, or one by one up to the limits of count
    /// and size.
    fn list_changes(&self, view: &View, guard: &AclGuard, list: &ListRange) -> Result<Vec<KeyChange>, ApiError> {
        if !guard.may_see_tree(&self.path) {
            // Marked even if nothing is left out, so that the mark does not reveal, prefix by prefix, the names of changed keys.
            guard.mark_filtered();
        }
        let before = list.before_change.as_ref().map(|(index, key)| (Index::new(*index), &**key));
        let mut changes = Vec::new();
        let mut old_value_bytes = 0;
        let mut groups = NewestChangeGroups::new(list.limit);
        for change in view.kv_changes(before)? {
            let change = change?;
            if change.write_info.time_ms.is_some_and(|time_ms| time_ms < list.since_ms) {
                break;
            }
            if !change.key.starts_with(&self.path) || !guard.may_see_key(change.key) {
                continue;
            }
            if list.is_grouped {
                if groups.add(change).is_break() {
                    break;
                }
                continue;
            }
            let value_bytes_max = if self.wants_full_values { usize::MAX } else { 0 };
            changes.push(to_api(view, &change, value_bytes_max)?);
            if self.wants_full_values
                && let Some(old) = change.old
            {
                old_value_bytes += old.value.len();
            }
            if changes.len() == list.limit || old_value_bytes > LIST_BYTES_MAX {
                break;
            }
        }
        if list.is_grouped { Ok(groups.to_api(view)?) } else { Ok(changes) }
    }

    /// Returns why old values of this key, or under this prefix, are not kept. `None`: they are kept.
    fn exclusion_reason(&self, view: &View) -> Result<Option<String>, StateError> {
        if !view.has_kv_history()? {
            let why = "the history begins with cluster version 4: install the same version on every node, then run \
                       `konsulctl upgrade finalize`";
            return Ok(Some(why.to_owned()));
        }
        let is_tree = self.list_range.is_some();
        let Some(path) = view.kv_history_exclusion(&self.path, is_tree)? else { return Ok(None) };
        let excluded = if path.is_empty() { "all keys".to_owned() } else { quoted(path) };
        Ok(Some(format!("a client excluded {excluded} (`konsulctl kv forget --always`)")))
    }
}

/// `DELETE`: removes old values. With `?always`, none are kept from now on. `?always=false` removes nothing, and keeps them again.
async fn forget_old_values(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let path = request.path_suffix;
    let is_tree = request.query.has("recurse");
    check_key(path, is_tree)?;
    let keeps_future_history = request.query.boolean(STOP_KEEPING_VALUES.name)?.map(|stops| !stops);
    if keeps_future_history.is_none() && !context.cluster.consensus.state().view()?.has_kv_history()? {
        // Nothing was kept yet.
        return Ok(bool_response(true, request.wants_pretty()));
    }
    let description = format!("old values of {}{}", if is_tree { "the keys under " } else { "" }, quoted(path));
    let attempt = AuditedOperation::begin(context, request, event::KV_FORGET_HISTORY, description);
    let forgotten = forget_in_steps(context, request, ForgetHistory { path, is_tree, keeps_future_history }).await;
    attempt.record_result(&forgotten);
    forgotten.map(|()| bool_response(true, request.wants_pretty()))
}

/// Removes old values in steps, because a node applies nothing else during a command.
async fn forget_in_steps(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    command: ForgetHistory<'_>,
) -> Result<(), ApiError> {
    let proposer = context.client_proposer(request);
    loop {
        let committed = proposer.propose(&command, |guard, _| authorize_forgetting(guard, &command)).await;
        let has_more = committed.map_err(ApiError::conflict_if_refused)?.outcome;
        if !has_more {
            return Ok(());
        }
    }
}

fn authorize_forgetting(guard: &AclGuard, command: &ForgetHistory<'_>) -> Result<(), ApiError> {
    if command.is_tree {
        guard.require_delete_tree(command.path)?;
    } else {
        guard.require(Resource::Key, command.path, Level::Write)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpLimits;
    use konsul_api::acl::{AgentEnforcedPermissions, AgentEnforcedRule};
    use konsul_replication::storage::ScratchState;
    use konsul_state::{Command, FormCluster, KvWrite, VERSION_OF_AGENTS};

    #[test]
    fn a_client_sees_no_difference_between_a_prefix_with_hidden_changes_and_one_without() {
        let dir = tempfile::tempdir().unwrap();
        let scratch = ScratchState::create(dir.path()).unwrap();
        let commands = [
            Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_AGENTS }),
            Command::Kv(KvWrite::Set { key: b"payroll/salaries", value: b"1", flags: 0 }),
            Command::Kv(KvWrite::Set { key: b"app/color", value: b"blue", flags: 0 }),
            Command::ForgetHistory(ForgetHistory { path: b"vault/", is_tree: true, keeps_future_history: Some(false) }),
        ];
        for (index, command) in (1..).zip(&commands) {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            let mut batch = scratch.store().batch().unwrap();
            batch.apply(Index::new(index), &bytes).unwrap();
            batch.commit().unwrap();
        }
        let view = scratch.store().view().unwrap();
        let limits = LiveLimits::new(HttpLimits::unlimited());
        let seen = |readable: &str, path: &str| {
            let (resource, level) = ("key".to_owned(), "read".to_owned());
            let rule =
                AgentEnforcedRule { resource, name: readable.to_owned(), is_prefix: true, level, is_lookup: false };
            let guard = AclGuard::from_agent_permissions(&AgentEnforcedPermissions {
                rules: vec![rule],
                ..AgentEnforcedPermissions::default()
            });
            let list_range = Some(ListRange { limit: 9, before_change: None, since_ms: 0, is_grouped: false });
            let query =
                HistoryQuery { path: path.as_bytes().into(), list_range, wants_full_values: false, pretty: false };
            query.authorize(&guard).ok()?;
            Some((format!("{:?}", query.response(&view, &guard, &limits).unwrap()), guard.has_filtered_results()))
        };
        for hidden in ["none/", "payroll/", "vault/", "vault/a"] {
            assert_eq!(seen("app/", hidden), None, "{hidden}");
        }
        let nothing = seen("none/own/", "none/").unwrap();
        assert!(nothing.1 && nothing.0.contains("true"), "{nothing:?}");
        assert_eq!(seen("payroll/own/", "payroll/").unwrap(), nothing);
        let (own, is_shortened) = seen("app/", "app/").unwrap();
        assert!(own.contains("app/color") && !is_shortened, "{own}");
        assert!(seen("vault/a/", "vault/").unwrap().0.contains("a client excluded"));
    }
}
