//! `/v1/cluster/keys/<prefix>`: one level of the tree of keys, page by page. Reads only the entries that it returns, however many keys
//! there are.

use super::{KEY, LITERAL_KEY, changes, check_key, delete_unchanged};
use crate::acl::AclGuard;
use crate::http::context::ApiRequest;
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use crate::http::route::{Handler, Method, PRETTY, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::session::id;
use konsul_api::key_page::{KeyPage, KeySummary};
use konsul_api::number::to_u64;
use konsul_replication::watch::Topic;
use konsul_state::{Index, Resource, StateError, View, WatchKind};
use std::ops::ControlFlow;
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(
        Method::Get,
        "/v1/cluster/keys/{key}",
        "List one level of the tree of keys, page by page",
    )
    .permission(RequiredPermission::Read(Resource::Key))
    .read_params(ReadParamSupport::Blocking)
    .params(&[KEY, AFTER_KEY, LIMIT, RECURSE, LITERAL_KEY, PRETTY])
    .handler(Handler::StateQuery(parse_query)),
    delete_unchanged::ROUTE,
];

const AFTER_KEY: Param = Param::new("after", "Only keys after this one: the member `next` of the previous page.");
const LIMIT: Param = Param::new("limit", "Number of keys and prefixes per page, at most 1000. Default: 200.");
const RECURSE: Param = Param::flag("recurse", "The keys of all levels, and no prefixes.");

const SEPARATOR: &[u8] = b"/";
const LIMIT_MAX: u64 = 1_000;
/// Also the number of entries that the threads that serve requests read themselves.
const LIMIT_DEFAULT: usize = 200;
const PREVIEW_CHARS: usize = 80;

#[derive(Debug, PartialEq, Eq, Hash)]
struct KeyPageQuery {
    prefix: Box<[u8]>,
    after_key: Option<Box<[u8]>>,
    limit: usize,
    is_recursive: bool,
    pretty: bool,
}

fn parse_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let prefix = request.path_suffix;
    let is_prefix = true;
    check_key(prefix, is_prefix)?;
    let after = request.query.non_empty("after");
    if after.is_some_and(|after| !after.starts_with(prefix)) {
        return Err(ApiError::bad_request("`after` must begin with the prefix in the path"));
    }
    let limit = match request.query.uint("limit")? {
        None => LIMIT_DEFAULT,
        Some(limit @ 1..=LIMIT_MAX) => usize::try_from(limit).unwrap_or(LIMIT_DEFAULT),
        Some(_) => return Err(ApiError::bad_request(format!("`limit` must be between 1 and {LIMIT_MAX}"))),
    };
    Ok(Arc::new(KeyPageQuery {
        prefix: prefix.into(),
        after_key: after.map(Into::into),
        limit,
        is_recursive: request.query.has(RECURSE.name),
        pretty: request.wants_pretty(),
    }))
}

/// Returns the index of all keys. That of one level would be the newest of all keys below it, which would all have to be read. So a client
/// may be answered although nothing below its prefix has changed.
fn index(view: &View) -> Result<Index, StateError> {
    let (_, index) = view.kv_get(b"")?;
    Ok(index)
}

impl Query for KeyPageQuery {
    fn topics(&self) -> Vec<Topic> {
        vec![Topic::prefix(WatchKind::Kv, &self.prefix)]
    }

    fn index(&self, view: &View) -> Result<Option<Index>, ApiError> {
        Ok(Some(index(view)?))
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        guard.require_list(&self.prefix)?;
        let index = index(view)?;
        // A page is cheap if it is short and no keys are hidden. Hidden keys have to be skipped, and there may be many.
        let is_cheap = self.limit <= LIMIT_DEFAULT && guard.may_see_tree(&self.prefix);
        let has_changed = index.get() > seen;
        if has_changed && !is_cheap {
            return Ok(None);
        }
        ReadResult::encode_if_newer(index, seen, || self.response(view, guard, limits)).map(Some)
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        guard.require_list(&self.prefix)?;
        ReadResult::encode_if_newer(index(view)?, 0, || self.response(view, guard, limits)).map(LargeRead::Complete)
    }
}

impl KeyPageQuery {
    fn response(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
        QueryResponse::serialized(&self.page(view, guard)?, self.pretty, limits)
    }

    /// Returns up to `limit` keys and prefixes that the client may see. `next` is set only if a further one follows.
    fn page(&self, view: &View, guard: &AclGuard) -> Result<KeyPage, StateError> {
        let mut keys: Vec<&[u8]> = Vec::new();
        let separator = if self.is_recursive { b"" } else { SEPARATOR };
        let walked = view.kv_keys_after(&self.prefix, separator, self.after_key.as_deref(), |key| {
            if !self.is_visible(guard, key) {
                return ControlFlow::Continue(());
            }
            if keys.len() == self.limit {
                return ControlFlow::Break(());
            }
            keys.push(key);
            ControlFlow::Continue(())
        })?;
        let has_more = walked.is_break();
        let next = if has_more { keys.last().map(|key| lossy_text(key)) } else { None };
        let entries = keys.into_iter().map(|key| self.summary(view, key)).collect::<Result<_, _>>()?;
        Ok(KeyPage { entries, next })
    }

    /// Returns the length of the prefix that is listed. The prefix may continue with the beginning of a name.
    fn parent_prefix_len(&self) -> usize {
        self.prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)
    }

    fn is_prefix(&self, key: &[u8]) -> bool {
        !self.is_recursive && key.len() > self.prefix.len() && key.ends_with(SEPARATOR)
    }

    /// Returns whether the client may see this key, or anything in this prefix. If not, the guard records that the response is filtered.
    fn is_visible(&self, guard: &AclGuard, key: &[u8]) -> bool {
        if !self.is_prefix(key) {
            return guard.may_see_key(key);
        }
        let is_shown = guard.may_list(key);
        if !is_shown {
            guard.mark_filtered();
        }
        is_shown
    }

    fn summary(&self, view: &View, key: &[u8]) -> Result<KeySummary, StateError> {
        let is_directory = self.is_prefix(key);
        let entry = if is_directory { None } else { view.kv_get(key)?.0 };
        let written = if is_directory { None } else { view.kv_write_info(key)? };
        Ok(KeySummary {
            name: lossy_text(&key[self.parent_prefix_len()..]),
            key: lossy_text(key),
            key_base64: if std::str::from_utf8(key).is_ok() { Vec::new() } else { key.to_vec() },
            is_folder: is_directory,
            size: entry.map_or(0, |entry| to_u64(entry.value.len())),
            preview: entry.and_then(|entry| text_preview(entry.value)),
            flags: entry.map_or(0, |entry| entry.flags),
            index: entry.map_or(0, |entry| entry.modify_index.get()),
            time: written.as_ref().and_then(|written| written.time_ms),
            writer: written.map(|written| changes::describe_writer(view, &written)).transpose()?,
            lock: entry.and_then(|entry| entry.session).map(id::to_text),
            without_history: !is_directory && view.kv_history_exclusion(key, is_directory)?.is_some(),
        })
    }
}

fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the beginning of a text; `None`: the value is no text.
fn text_preview(value: &[u8]) -> Option<String> {
    // No character has more than four bytes.
    let head = &value[..value.len().min(4 * PREVIEW_CHARS)];
    let valid_len = match std::str::from_utf8(head) {
        Ok(_) => head.len(),
        // The last character was cut.
        Err(error) if error.error_len().is_none() && head.len() < value.len() => error.valid_up_to(),
        Err(_) => return None,
    };
    let text = std::str::from_utf8(&head[..valid_len]).ok()?;
    let is_text = text.chars().all(|c| c.is_whitespace() || !c.is_control());
    is_text.then(|| text.chars().take(PREVIEW_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_replication::storage::ScratchState;
    use konsul_state::{Command, KvWrite, Outcome};

    fn state_with(keys: &[&str]) -> (tempfile::TempDir, ScratchState) {
        let dir = tempfile::tempdir().unwrap();
        let scratch = ScratchState::create(dir.path()).unwrap();
        let mut batch = scratch.store().batch().unwrap();
        for (index, key) in (1..).zip(keys) {
            let mut command = Vec::new();
            let write = KvWrite::Set { key: key.as_bytes(), value: b"v", flags: 7 };
            Command::Kv(write).encode(&mut command);
            assert!(!matches!(batch.apply(Index::new(index), &command).unwrap(), Outcome::Refused(_)), "{key}");
        }
        batch.commit().unwrap();
        (dir, scratch)
    }

    fn names(page: &KeyPage) -> Vec<&str> {
        page.entries.iter().map(|entry| entry.name.as_str()).collect()
    }

    #[test]
    fn pages_continue_where_the_last_one_ended_and_a_prefix_is_one_entry() {
        let mut keys: Vec<String> = (0..50).map(|n| format!("app/many/{n}")).collect();
        keys.extend(["app/", "app/a", "app/z", "other"].map(str::to_owned));
        let (_dir, scratch) = state_with(&keys.iter().map(String::as_str).collect::<Vec<_>>());
        let view = scratch.store().view().unwrap();
        let page = |prefix: &str, after_key: Option<&str>, limit| {
            let after_key = after_key.map(|after_key| after_key.as_bytes().into());
            KeyPageQuery { prefix: prefix.as_bytes().into(), after_key, limit, is_recursive: false, pretty: false }
                .page(&view, &AclGuard::ALLOW_ALL)
                .unwrap()
        };
        let first = page("app/", None, 3);
        assert_eq!((names(&first), first.next.as_deref()), (vec!["", "a", "many/"], Some("app/many/")));
        assert!(first.entries[2].is_folder && !first.entries[0].is_folder);
        let entry = &first.entries[1];
        assert_eq!((entry.key.as_str(), entry.size, entry.preview.as_deref()), ("app/a", 1, Some("v")));
        let second = page("app/", first.next.as_deref(), 3);
        assert_eq!((names(&second), second.next.as_deref()), (vec!["z"], None));
        assert_eq!(names(&page("", None, 10)), ["app/", "other"]);
        assert_eq!(names(&page("app/m", None, 10)), ["many/"]);
        assert_eq!(names(&page("none/", None, 10)), [""; 0]);
    }

    #[test]
    fn only_text_values_have_a_preview() {
        let long = "é".repeat(1_000);
        let table = [
            (&b""[..], Some(String::new())),
            (b"a\n\tb", Some("a\n\tb".to_owned())),
            (b"a\0b", None),
            (b"\xff\xfe", None),
            (long.as_bytes(), Some("é".repeat(PREVIEW_CHARS))),
        ];
        for (value, expected) in table {
            assert_eq!(text_preview(value), expected, "{value:?}");
        }
        // A character that is cut by the end of what is read.
        let cut = format!("a{}", "€".repeat(500));
        assert_eq!(text_preview(cut.as_bytes()).map(|text| text.chars().count()), Some(PREVIEW_CHARS));
        assert_eq!(text_preview(&cut.as_bytes()[..3]), None);
    }
}
