//! Reads of keys: an entry, its value, a tree, or a list of keys.

use crate::acl::AclGuard;
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::json;
use crate::http::read::large::{DocumentPart, ListDocument, PIECE_BYTES};
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use konsul_replication::watch::Topic;
use konsul_state::{Entry, Index, Level, ListIndexScan, ListLimit, Resource, View, WatchKind};

/// The bounds for a read on the threads that serve requests. It takes less than a tenth of a millisecond.
const INLINE_LIMIT: ListLimit = ListLimit { records: 1_000, bytes: PIECE_BYTES };
/// The threads that serve requests encode a single value up to this size.
const INLINE_VALUE_BYTES_MAX: usize = 1 << 20;

/// A read of the key/value store.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct KvQuery {
    pub(crate) shape: ResponseShape,
    /// Whether the JSON is indented (`?pretty`).
    pub(crate) pretty: bool,
    /// The key, or the prefix.
    pub(crate) key: Box<[u8]>,
}

/// The selected part of the data, and its form in the response.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ResponseShape {
    /// One entry, as JSON.
    Entry,
    /// The value of one entry, unencoded.
    Raw,
    /// Every entry under the prefix.
    Tree,
    /// Every key under the prefix, cut after the separator if one is given.
    Keys { separator: Box<[u8]> },
}

impl Query for KvQuery {
    fn topics(&self) -> Vec<Topic> {
        let topic = match self.shape {
            ResponseShape::Entry | ResponseShape::Raw => Topic::key(WatchKind::Kv, &self.key),
            ResponseShape::Tree | ResponseShape::Keys { .. } => Topic::prefix(WatchKind::Kv, &self.key),
        };
        vec![topic]
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        match &self.shape {
            ResponseShape::Entry | ResponseShape::Raw => self.read_entry_inline(view, guard, seen, limits),
            ResponseShape::Tree => self.read_tree_inline(view, guard, seen, limits),
            ResponseShape::Keys { separator } => self.read_keys_inline(separator, view, guard, seen, limits),
        }
    }

    /// Reads a single entry at once. For a list, only describes the document, which the caller then writes.
    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        let prefix = self.key.clone();
        let list = match &self.shape {
            ResponseShape::Entry | ResponseShape::Raw => {
                guard.require(Resource::Key, &self.key, Level::Read)?;
                let (entry, index) = view.kv_get(&self.key)?;
                return ReadResult::encode_if_newer(index, 0, || self.entry_response(entry.as_ref(), limits))
                    .map(LargeRead::Complete);
            }
            ResponseShape::Tree => DocumentPart::Entries { prefix },
            ResponseShape::Keys { separator } => DocumentPart::Keys { prefix, separator: separator.clone() },
        };
        guard.require_list(&self.key)?;
        let parts = vec![DocumentPart::Verbatim(b"[".to_vec()), list, DocumentPart::Verbatim(b"]".to_vec())];
        Ok(LargeRead::List {
            index: ListIndexScan::for_prefix(&self.key),
            document: ListDocument { parts, element_wrapper: ["", ""], pretty: self.pretty, guard: guard.clone() },
            is_absent_if_empty: self.is_not_found_if_empty(),
        })
    }
}

impl KvQuery {
    fn read_entry_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        // Also required for a key that does not exist.
        guard.require(Resource::Key, &self.key, Level::Read)?;
        let (entry, index) = view.kv_get(&self.key)?;
        if entry.is_some_and(|entry| entry.value.len() > INLINE_VALUE_BYTES_MAX) && index.get() > seen {
            return Ok(None);
        }
        ReadResult::encode_if_newer(index, seen, || self.entry_response(entry.as_ref(), limits)).map(Some)
    }

    /// Reads the visible entries under the prefix. Returns `None` if the list exceeds `INLINE_LIMIT`.
    fn read_tree_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let prefix = &self.key;
        guard.require_list(prefix)?;
        let Some(mut list) = view.kv_list(prefix, INLINE_LIMIT)? else { return Ok(None) };
        if !guard.allows_all() {
            list.entries.retain(|entry| guard.may_see_key(entry.key));
            if list.entries.is_empty() && !guard.may_see_tree(prefix) {
                list.index = hidden_list_index(view, guard)?;
            }
        }
        let encode = || match list.entries.as_slice() {
            [] => Ok(QueryResponse::Absent),
            entries => entries_response(entries, self.pretty, limits),
        };
        ReadResult::encode_if_newer(list.index, seen, encode).map(Some)
    }

    /// Reads the visible keys under the prefix. Returns `None` if the list exceeds `INLINE_LIMIT`.
    fn read_keys_inline(
        &self,
        separator: &[u8],
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let prefix = &self.key;
        guard.require_list(prefix)?;
        let Some(mut list) = view.kv_keys(prefix, separator, INLINE_LIMIT)? else { return Ok(None) };
        if !guard.allows_all() {
            list.keys.retain(|key| guard.may_see_listed_key(key, prefix, separator));
            if list.keys.is_empty() && !guard.may_see_tree(prefix) {
                list.index = hidden_list_index(view, guard)?;
            }
        }
        let encode = || match list.keys.as_slice() {
            [] if self.is_not_found_if_empty() => Ok(QueryResponse::Absent),
            keys => keys_response(keys, self.pretty, limits),
        };
        ReadResult::encode_if_newer(list.index, seen, encode).map(Some)
    }

    /// Returns whether an empty result is a 404. For a list of keys at the root, Consul returns an empty list instead.
    fn is_not_found_if_empty(&self) -> bool {
        let lists_keys_at_root = matches!(self.shape, ResponseShape::Keys { .. }) && self.key.is_empty();
        !lists_keys_at_root
    }

    fn entry_response(&self, entry: Option<&Entry<'_>>, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
        match entry {
            None => Ok(QueryResponse::Absent),
            Some(entry) if self.shape == ResponseShape::Raw => {
                Ok(QueryResponse::Raw(limits.reserve_response(entry.value.to_vec().into())?))
            }
            Some(entry) => entries_response(std::slice::from_ref(entry), self.pretty, limits),
        }
    }
}

/// Returns the index of an empty list for a client that may not see everything. The index is that of a prefix without keys, and the
/// response has the same mark in both cases. Otherwise they would reveal whether there are keys, and, prefix by prefix, the names of the
/// keys.
fn hidden_list_index(view: &View, guard: &AclGuard) -> Result<Index, ApiError> {
    guard.mark_filtered();
    let (_, index) = view.kv_get(b"")?;
    Ok(index)
}

/// The size of an entry's JSON without key and value.
const ENTRY_OVERHEAD_BYTES: usize = 160;

fn entries_response(entries: &[Entry<'_>], pretty: bool, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
    let size: usize = entries.iter().map(|e| ENTRY_OVERHEAD_BYTES + e.key.len() + e.value.len().div_ceil(3) * 4).sum();
    let mut out = Vec::with_capacity(size + 2);
    json::write_comma_separated(&mut out, entries, json::write_kv_entry);
    QueryResponse::json(out, pretty, limits)
}

fn keys_response(keys: &[&[u8]], pretty: bool, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
    let mut out = Vec::with_capacity(keys.iter().map(|key| key.len() + 3).sum::<usize>() + 2);
    json::write_comma_separated(&mut out, keys, |out, key| json::write_string(out, key));
    QueryResponse::json(out, pretty, limits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpLimits;

    fn limits() -> LiveLimits {
        LiveLimits::new(HttpLimits::unlimited())
    }

    fn entry<'v>(key: &'v [u8], value: &'v [u8]) -> Entry<'v> {
        Entry {
            key,
            value,
            flags: 3,
            lock_index: 2,
            session: None,
            create_index: Index::new(7),
            modify_index: Index::new(9),
        }
    }

    fn text(response: Result<QueryResponse, ApiError>) -> String {
        let Ok(QueryResponse::Json(bytes, ..)) = response else { panic!("{response:?} is not JSON") };
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn entries_have_consuls_fields_in_consuls_order() {
        let locked = Entry { session: Some([0x11; 16]), ..entry(b"b", b"") };
        let expected = concat!(
            r#"[{"LockIndex":2,"Key":"a\u0026","Flags":3,"Value":"aGVsbG8=","CreateIndex":7,"ModifyIndex":9},"#,
            r#"{"LockIndex":2,"Key":"b","Flags":3,"Value":null,"Session":"11111111-1111-1111-1111-111111111111","#,
            r#""CreateIndex":7,"ModifyIndex":9}]"#
        );
        assert_eq!(text(entries_response(&[entry(b"a&", b"hello"), locked], false, &limits())), expected);
    }

    #[test]
    fn the_response_deserializes_into_the_api_type() {
        let read: Vec<konsul_api::kv::KvEntry> =
            serde_json::from_str(&text(entries_response(&[entry(b"a", b"\xff\x00")], true, &limits()))).unwrap();
        assert_eq!((read[0].key.as_str(), read[0].value.as_slice(), read[0].modify_index), ("a", &b"\xff\x00"[..], 9));
    }

    #[test]
    fn a_keys_only_response_is_a_list_of_strings() {
        assert_eq!(text(keys_response(&[b"a/", "é\"".as_bytes()], false, &limits())), "[\"a/\",\"é\\\"\"]");
        assert_eq!(text(keys_response(&[], true, &limits())), "[]\n");
    }
}
