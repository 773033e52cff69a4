//! The response of a transaction, in Consul's format.

use super::operation::PlannedOp;
use crate::acl::{AclGuard, shown_check};
use crate::http::context::ApiRequest;
use crate::http::protocol::json;
use crate::http::read::large::{DocumentPart, ListDocument};
use crate::http::routes::catalog::json::{self as rows, UnsetTagsFormat};
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, Check, DecodeError, Entry, Index, Node, Row, Service, StateError, TxnEntry,
    TxnFailure, TxnOp, TxnResult, View,
};

/// The text before and after each result.
const RESULT_WRAPPER: [&str; 2] = ["{\"KV\":", "}"];

/// Adds an empty entry to the results for each `get-or-empty` whose key does not exist, because the log returns no result for it.
pub(super) fn add_empty_entries(
    results: Vec<TxnResult>,
    planned: &[PlannedOp<'_>],
    ops: &[TxnOp<'_>],
) -> Vec<TxnResult> {
    if !planned.iter().zip(ops).any(|(planned, op)| yields_empty_entry(planned, op)) {
        return results;
    }
    // Results do not name their operation, so each operation takes as many from the list as it has produced.
    let mut all = Vec::with_capacity(results.len() + 1);
    let mut results = results.into_iter().peekable();
    for (planned, op) in planned.iter().zip(ops) {
        match *op {
            TxnOp::CheckNotExists { key } if yields_empty_entry(planned, op) => {
                all.push(TxnResult::Key(empty_entry(key)))
            }
            TxnOp::Get { .. } | TxnOp::CheckIndex { .. } | TxnOp::CheckSession { .. } | TxnOp::Lock(_) => {
                all.extend(results.next());
            }
            TxnOp::Catalog(ref op) if matches!(op.verb, CatalogVerb::Delete | CatalogVerb::DeleteCas(_)) => {}
            TxnOp::Catalog(_) => all.extend(results.next()),
            TxnOp::Write(konsul_state::KvWrite::Set { .. } | konsul_state::KvWrite::Cas { .. }) => {
                all.extend(results.next());
            }
            // The results of a tree have ascending keys, and all have values. The results of a later operation cannot continue that
            // sequence: a key that was written in between first has a result without a value, and any other key was already in the tree.
            TxnOp::GetTree { prefix } => {
                let begin = all.len();
                while let Some(next) = results.next_if(|next| continues_tree(prefix, &all[begin..], next)) {
                    all.push(next);
                }
            }
            TxnOp::CheckNotExists { .. } | TxnOp::Write(_) => {}
        }
    }
    all
}

/// Returns whether this is a `get-or-empty` of a key that does not exist. `op`: what it was resolved to.
fn yields_empty_entry(planned: &PlannedOp<'_>, op: &TxnOp<'_>) -> bool {
    matches!(planned, PlannedOp::GetOrEmpty(_)) && matches!(op, TxnOp::CheckNotExists { .. })
}

/// Returns whether `next` is a further result of the `get-tree` that has returned `so_far`.
fn continues_tree(prefix: &[u8], so_far: &[TxnResult], next: &TxnResult) -> bool {
    let TxnResult::Key(next) = next else { return false };
    let last_key = so_far.last().and_then(key_of);
    next.value.is_some() && next.key.starts_with(prefix) && last_key.is_none_or(|last_key| *next.key > *last_key)
}

fn key_of(result: &TxnResult) -> Option<&[u8]> {
    if let TxnResult::Key(entry) = result { Some(&entry.key) } else { None }
}

fn empty_entry(key: &[u8]) -> TxnEntry {
    TxnEntry {
        key: key.to_vec(),
        value: None,
        flags: 0,
        lock_index: 0,
        session: None,
        create_index: 0,
        modify_index: 0,
    }
}

/// Encodes the response of a successful transaction as compact JSON. `known_leader` is set for a transaction that only reads.
pub(super) fn encode_results(
    results: &[TxnResult],
    guard: &AclGuard,
    known_leader: Option<bool>,
    datacenter: &str,
    is_checked: impl Fn(&str) -> bool,
) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(RESULTS_PREFIX);
    for (n, result) in results.iter().enumerate() {
        if n > 0 {
            out.push(b',');
        }
        match result {
            TxnResult::Key(entry) => write_entry(&mut out, &to_entry(entry)),
            TxnResult::Node(row) => write_node(&mut out, &row.node()?, datacenter),
            TxnResult::Service(row) => write_service(&mut out, &row.service()?),
            TxnResult::Check(row) => write_check(&mut out, &row.check()?, guard, &is_checked),
        }
    }
    out.extend_from_slice(NO_ERRORS_SUFFIX);
    write_end(&mut out, known_leader);
    Ok(out)
}

/// Does the same for a transaction that was rolled back.
pub(super) fn encode_failures(failures: &[TxnFailure], known_leader: Option<bool>) -> Vec<u8> {
    let mut out = b"{\"Results\":null,\"Errors\":[".to_vec();
    for (n, failure) in failures.iter().enumerate() {
        out.extend_from_slice(if n > 0 { b",{\"OpIndex\":" } else { b"{\"OpIndex\":" });
        json::write_number(&mut out, failure.op_index.into());
        out.extend_from_slice(b",\"What\":");
        json::write_string(&mut out, failure.what.as_bytes());
        out.push(b'}');
    }
    out.push(b']');
    write_end(&mut out, known_leader);
    out
}

fn write_entry(out: &mut Vec<u8>, entry: &Entry<'_>) {
    out.extend_from_slice(RESULT_WRAPPER[0].as_bytes());
    json::write_kv_entry(out, entry);
    out.extend_from_slice(RESULT_WRAPPER[1].as_bytes());
}

fn encoded_entry(entry: &Entry<'_>) -> DocumentPart {
    let mut out = Vec::new();
    write_entry(&mut out, entry);
    DocumentPart::EncodedElement(out)
}

fn write_node(out: &mut Vec<u8>, row: &Row<Node<'_>>, datacenter: &str) {
    out.extend_from_slice(b"{\"Node\":");
    rows::write_node(out, row, datacenter);
    out.push(b'}');
}

fn write_service(out: &mut Vec<u8>, row: &Row<Service<'_>>) {
    out.extend_from_slice(b"{\"Service\":");
    rows::write_service(out, row, UnsetTagsFormat::Null);
    out.push(b'}');
}

fn write_check(out: &mut Vec<u8>, row: &Row<Check<'_>>, guard: &AclGuard, is_checked: impl FnOnce(&str) -> bool) {
    out.extend_from_slice(b"{\"Check\":");
    rows::write_check(out, &shown_check(guard, row), UnsetTagsFormat::Null, is_checked);
    out.push(b'}');
}

/// Returns the JSON of a row of the catalog in its current state.
fn current_row_json(
    row: &CatalogRow<'_>,
    view: &View,
    guard: &AclGuard,
    datacenter: &str,
) -> Result<Vec<u8>, StateError> {
    let mut out = Vec::new();
    match row {
        CatalogRow::Node(node) => {
            if let Some(row) = view.node(node.name)?.filter(|row| guard.may_see_node(row.value.name)) {
                write_node(&mut out, &row, datacenter);
            }
        }
        CatalogRow::Service { node, service } => {
            if let Some(row) = view.service(node, service.id)?.filter(|row| guard.may_see_service(row.value.name)) {
                write_service(&mut out, &row);
            }
        }
        CatalogRow::Check(check) => {
            if let Some(row) = view.check(check.node, check.id)?.filter(|row| guard.may_see_check(&row.value)) {
                write_check(&mut out, &row, guard, |host| rows::is_checked_host(view, host));
            }
        }
    }
    Ok(out)
}

const RESULTS_PREFIX: &[u8] = b"{\"Results\":[";
const NO_ERRORS_SUFFIX: &[u8] = b"],\"Errors\":null";

fn write_end(out: &mut Vec<u8>, known_leader: Option<bool>) {
    if let Some(known_leader) = known_leader {
        out.extend_from_slice(b",\"Index\":0,\"LastContact\":0,\"KnownLeader\":");
        out.extend_from_slice(if known_leader { b"true" } else { b"false" });
        out.extend_from_slice(b",\"ConsistencyLevel\":\"\"");
    }
    out.push(b'}');
}

fn to_entry(entry: &TxnEntry) -> Entry<'_> {
    Entry {
        lock_index: entry.lock_index,
        key: &entry.key,
        flags: entry.flags,
        value: entry.value.as_deref().unwrap_or_default(),
        session: entry.session,
        create_index: Index::new(entry.create_index),
        modify_index: Index::new(entry.modify_index),
    }
}

/// Returns the response of `encode_results` as a document that is written while it is sent. The transaction only reads, and no operation fails.
pub(super) fn read_only_txn_document(
    planned: &[PlannedOp<'_>],
    view: &View,
    guard: AclGuard,
    known_leader: bool,
    request: &ApiRequest<'_>,
) -> Result<ListDocument, StateError> {
    let mut parts = vec![DocumentPart::Verbatim(RESULTS_PREFIX.to_vec())];
    for op in planned {
        match *op {
            PlannedOp::GetOrEmpty(key) if !guard.may_see_key(key) => {}
            PlannedOp::GetOrEmpty(key) if matches!(view.kv_get(key)?, (None, _)) => {
                parts.push(encoded_entry(&to_entry(&empty_entry(key))))
            }
            PlannedOp::GetOrEmpty(key) | PlannedOp::Executable(TxnOp::Get { key }) => {
                parts.push(DocumentPart::EntryByKey(key.to_vec()))
            }
            PlannedOp::Executable(TxnOp::GetTree { prefix }) => {
                parts.push(DocumentPart::Entries { prefix: prefix.into() })
            }
            PlannedOp::Executable(TxnOp::CheckIndex { key, .. } | TxnOp::CheckSession { key, .. }) => {
                if let (Some(entry), _) = view.kv_get(key)? {
                    parts.push(encoded_entry(&Entry { value: b"", ..entry }));
                }
            }
            PlannedOp::Executable(TxnOp::Catalog(CatalogOp { ref row, .. })) => {
                parts.push(DocumentPart::EncodedElement(current_row_json(row, view, &guard, request.datacenter)?));
            }
            PlannedOp::Executable(TxnOp::CheckNotExists { .. } | TxnOp::Write(_) | TxnOp::Lock(_))
            | PlannedOp::AlwaysFails { .. } => {}
        }
    }
    let mut last = NO_ERRORS_SUFFIX.to_vec();
    write_end(&mut last, Some(known_leader));
    parts.push(DocumentPart::Verbatim(last));
    Ok(ListDocument { parts, element_wrapper: RESULT_WRAPPER, pretty: request.wants_pretty(), guard })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::KvWrite;

    fn result(key: &str, value: Option<&str>) -> TxnResult {
        let value = value.map(|value| value.as_bytes().to_vec());
        TxnResult::Key(TxnEntry { value, flags: 1, create_index: 5, modify_index: 6, ..empty_entry(key.as_bytes()) })
    }

    #[test]
    fn responses_match_the_types_of_the_api() {
        let results = [result("k", Some("v")), result("k", None)];
        let out = encode_results(&results, &AclGuard::ALLOW_ALL, Some(true), "dc1", |_| false).unwrap();
        let response: konsul_api::txn::TxnResponse = serde_json::from_slice(&out).unwrap();
        let results = response.results.unwrap();
        assert_eq!((results[0].kv.value.as_slice(), results[1].kv.value.as_slice()), (&b"v"[..], &b""[..]));
        assert!(response.read.unwrap().known_leader);
        let out = encode_failures(&[TxnFailure::other(2, "key \"a\" exists".to_owned())], None);
        let expected = r#"{"Results":null,"Errors":[{"OpIndex":2,"What":"key \"a\" exists"}]}"#;
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn the_result_of_get_or_empty_for_a_missing_key_is_in_operation_order() {
        let tree = || PlannedOp::Executable(TxnOp::GetTree { prefix: b"t/" });
        let get = |key| PlannedOp::Executable(TxnOp::Get { key });
        let set = |key| PlannedOp::Executable(TxnOp::Write(KvWrite::Set { key, value: b"v", flags: 0 }));
        let gone = || PlannedOp::GetOrEmpty(b"gone");
        let value = Some("v");
        let table = [
            (vec![gone()], vec![], vec!["gone"]),
            (vec![get(b"a"), gone(), get(b"b")], vec![("a", value), ("b", value)], vec!["a", "gone", "b"]),
            (
                vec![tree(), gone(), tree(), gone(), get(b"t/2")],
                vec![("t/1", value), ("t/2", value), ("t/1", value), ("t/2", value), ("t/2", value)],
                vec!["t/1", "t/2", "gone", "t/1", "t/2", "gone", "t/2"],
            ),
            (
                vec![tree(), gone(), set(b"t/3"), get(b"t/3"), gone()],
                vec![("t/1", value), ("t/3", None), ("t/3", value)],
                vec!["t/1", "gone", "t/3", "t/3", "gone"],
            ),
            (vec![tree(), gone(), get(b"u")], vec![("u", value)], vec!["gone", "u"]),
        ];
        for (planned, results, expected) in table {
            let op = |planned: &PlannedOp<'static>| match planned {
                PlannedOp::Executable(op) => op.clone(),
                &PlannedOp::GetOrEmpty(key) => TxnOp::CheckNotExists { key },
                PlannedOp::AlwaysFails { reason, .. } => panic!("{reason}"),
            };
            let ops: Vec<TxnOp<'_>> = planned.iter().map(op).collect();
            let results = results.into_iter().map(|(key, value)| result(key, value)).collect();
            let all = add_empty_entries(results, &planned, &ops);
            let keys: Vec<_> = all.iter().filter_map(key_of).map(String::from_utf8_lossy).collect();
            assert_eq!(keys, expected, "{planned:?}");
        }
    }
}
