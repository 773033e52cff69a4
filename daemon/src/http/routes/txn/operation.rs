//! The operations of a transaction: as received, and as the state machine executes them.

use super::catalog::{CatalogOpBody, ParsedCatalogOp};
use crate::go_format::json;
use crate::go_format::object::{FieldContext, FieldVisitor, JsonType as _, NameMatching, Object};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::query;
use crate::http::routes::catalog::body::{CheckBody, NodeBody, ServiceBody};
use crate::http::routes::kv;
use crate::http::routes::session::id;
use konsul_api::number::to_u64;
use konsul_state::{KvWrite, LockWrite, StateError, TxnFailure, TxnOp, View};
use std::borrow::Cow;

/// An operation as received.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Op<'b> {
    Kv(KvOp<'b>),
    /// A node, service or check.
    Catalog(ParsedCatalogOp),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KvOp<'b> {
    verb: Cow<'b, [u8]>,
    key: Cow<'b, [u8]>,
    value: Vec<u8>,
    flags: u64,
    index: u64,
    session: Cow<'b, [u8]>,
}

/// A valid operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PlannedOp<'o> {
    Executable(TxnOp<'o>),
    /// `get-or-empty`: returns the entry, or an empty one if the key does not exist. The state machine does not support it;
    /// [`resolve_get_or_empty`] replaces it.
    GetOrEmpty(&'o [u8]),
    /// Fails for this reason when it is executed. The other operations are executed as well, so that the client gets all errors at once.
    AlwaysFails {
        key: &'o [u8],
        reason: String,
    },
}

/// An operation that always fails, because no key has this index.
const FAILING_OP: TxnOp<'_> = TxnOp::CheckIndex { key: b"-", index: u64::MAX };

pub(super) fn check_sizes(ops: &[Op<'_>], ops_max: usize, value_bytes_max: u64) -> Result<(), ApiError> {
    if ops.len() > ops_max {
        let text = format!("Transaction contains too many operations ({} > {ops_max})", ops.len());
        return Err(ApiError::too_large(text));
    }
    for op in ops {
        let Op::Kv(op) = op else { continue };
        let bytes = to_u64(op.value.len());
        if bytes > value_bytes_max {
            let key = query::quoted(&op.key);
            let text = format!("Value for key {key} is too large ({bytes} > {value_bytes_max} bytes)");
            return Err(ApiError::too_large(text));
        }
    }
    Ok(())
}

impl KvOp<'_> {
    /// Returns the error if the operation has an index or a session that its verb would not check.
    fn unused_condition_error(&self) -> Option<String> {
        let verb = &*self.verb;
        let (field, check) =
            if self.index != 0 && !matches!(verb, b"set" | b"cas" | b"delete" | b"delete-cas" | b"check-index") {
                ("Index", "check-index")
            } else if !self.session.is_empty() && !matches!(verb, b"lock" | b"unlock" | b"check-session") {
                ("Session", "check-session")
            } else {
                return None;
            };
        Some(format!(
            "KV verb {} does not check {field}; leave it out, or move it to a {check} operation",
            query::quoted(verb)
        ))
    }
}

impl Op<'_> {
    pub(super) fn is_write(&self) -> bool {
        match self {
            Op::Catalog(op) => op.is_write(),
            // An unknown verb counts as a read, as in Consul.
            Op::Kv(op) => {
                matches!(&*op.verb, b"set" | b"cas" | b"delete" | b"delete-cas" | b"delete-tree" | b"lock" | b"unlock")
            }
        }
    }

    /// Returns the operation, or the reason why the transaction is not tried. With `AlwaysFails` it is still tried, so that the other
    /// operations report their errors too.
    fn to_planned(&self) -> Result<PlannedOp<'_>, String> {
        let op = match self {
            Op::Kv(op) => op,
            Op::Catalog(op) => return op.to_txn_op().map(PlannedOp::Executable),
        };
        let KvOp { key, value, flags, index, session, .. } = op;
        let flags = *flags;
        let index = *index;
        if key.is_empty() {
            return Err("Must provide key".to_owned());
        }
        if let Some(text) = op.unused_condition_error() {
            return Err(text);
        }
        if let Some(text) = kv::key_length_error(key) {
            return Err(text);
        }
        Ok(PlannedOp::Executable(match &*op.verb {
            // Clients send the index 0 if they have none. Any other index is a condition.
            b"set" if index == 0 => TxnOp::Write(KvWrite::Set { key, value, flags }),
            b"set" | b"cas" => TxnOp::Write(KvWrite::Cas { key, value, flags, index }),
            b"delete" if index == 0 => TxnOp::Write(KvWrite::Delete { key }),
            b"delete" | b"delete-cas" => TxnOp::Write(KvWrite::DeleteCas { key, index }),
            b"delete-tree" => TxnOp::Write(KvWrite::DeleteTree { prefix: key }),
            b"get" => TxnOp::Get { key },
            b"get-or-empty" => return Ok(PlannedOp::GetOrEmpty(key)),
            b"get-tree" => TxnOp::GetTree { prefix: key },
            b"check-index" => TxnOp::CheckIndex { key, index },
            b"check-not-exists" => TxnOp::CheckNotExists { key },
            verb @ (b"lock" | b"unlock") => {
                let acquire = verb == b"lock";
                match id::parse_for_lock(session, acquire) {
                    Ok(session) => TxnOp::Lock(LockWrite { acquire, key, value, flags, session }),
                    Err(reason) => return Ok(PlannedOp::AlwaysFails { key, reason }),
                }
            }
            // Without a session, the operation checks that the key is not locked.
            b"check-session" if session.is_empty() => TxnOp::CheckSession { key, session: None },
            b"check-session" => {
                let id = id::parse(session).map_err(|_| format!("invalid session {}", query::quoted(session)))?;
                TxnOp::CheckSession { key, session: Some(id) }
            }
            other => {
                return Ok(PlannedOp::AlwaysFails { key, reason: format!("unknown KV verb {}", query::quoted(other)) });
            }
        }))
    }
}

/// Returns all operations, or all errors that can be found before the first operation is executed.
pub(super) fn plan<'o>(ops: &'o [Op<'_>]) -> Result<Vec<PlannedOp<'o>>, Vec<TxnFailure>> {
    let mut planned = Vec::with_capacity(ops.len());
    let mut failures = Vec::new();
    for (n, op) in (0..).zip(ops) {
        match op.to_planned() {
            Ok(op) => planned.push(op),
            Err(what) => failures.push(TxnFailure::other(n, what)),
        }
    }
    if failures.is_empty() { Ok(planned) } else { Err(failures) }
}

/// Returns the operation that a failure is about.
pub(super) fn failed_op<'p, 'o>(failure: &TxnFailure, planned: &'p [PlannedOp<'o>]) -> Option<&'p PlannedOp<'o>> {
    planned.get(usize::try_from(failure.op_index).ok()?)
}

/// Adds the reasons to the failures of operations that had to fail.
pub(super) fn with_planned_failure_reasons(
    mut failures: Vec<TxnFailure>,
    planned: &[PlannedOp<'_>],
) -> Vec<TxnFailure> {
    for failure in &mut failures {
        if let Some(PlannedOp::AlwaysFails { reason, .. }) = failed_op(failure, planned) {
            failure.what.clone_from(reason);
        }
    }
    failures
}

/// Converts to operations of the state machine. A `get-or-empty` becomes `get` if the key exists at this point of the transaction, and
/// otherwise `check-not-exists`. Both fail if this has changed when the transaction is applied, and then it is tried again.
pub(super) fn resolve_get_or_empty<'o>(planned: &[PlannedOp<'o>], view: &View) -> Result<Vec<TxnOp<'o>>, StateError> {
    let mut ops: Vec<TxnOp<'o>> = Vec::with_capacity(planned.len());
    for op in planned {
        ops.push(match op {
            PlannedOp::Executable(op) => op.clone(),
            PlannedOp::AlwaysFails { .. } => FAILING_OP,
            &PlannedOp::GetOrEmpty(key) => {
                if key_exists_after_all(&ops, key, view)? {
                    TxnOp::Get { key }
                } else {
                    TxnOp::CheckNotExists { key }
                }
            }
        });
    }
    Ok(ops)
}

/// Returns whether the key exists after these operations have been applied to the view.
fn key_exists_after_all(ops: &[TxnOp<'_>], key: &[u8], view: &View) -> Result<bool, StateError> {
    if let Some(exists) = ops.iter().rev().find_map(|op| key_exists_after(op, key)) {
        return Ok(exists);
    }
    let (entry, _) = view.kv_get(key)?;
    Ok(entry.is_some())
}

/// Returns whether the key exists after this operation, or `None` if the operation does not change that.
fn key_exists_after(op: &TxnOp<'_>, key: &[u8]) -> Option<bool> {
    match *op {
        TxnOp::Lock(ref lock) if lock.key == key => Some(true),
        TxnOp::Write(KvWrite::Set { key: written, .. } | KvWrite::Cas { key: written, .. }) if written == key => {
            Some(true)
        }
        TxnOp::Write(KvWrite::Delete { key: deleted } | KvWrite::DeleteCas { key: deleted, .. }) if deleted == key => {
            Some(false)
        }
        TxnOp::Write(KvWrite::DeleteTree { prefix }) if key.starts_with(prefix) => Some(false),
        _ => None,
    }
}

/// Parses the operations in the body. An empty element is ignored, as in Consul.
pub(super) fn parse(text: &[u8]) -> Result<Vec<Op<'_>>, String> {
    let body = json::parse(text)?;
    let wrong = || format!("json: cannot unmarshal {} into Go value of type api.TxnOps", body.kind().name());
    let mut elements = body.elements().ok_or_else(wrong)?;
    let mut ops = Vec::new();
    while let Some(element) = elements.next_element() {
        let element = OpEnvelope::read(element, FieldContext::for_whole_body(NameMatching::AnyCase))
            .map_err(|wrong| wrong.to_string())?;
        ops.extend(element.into_op()?);
    }
    Ok(ops)
}

/// An element of the body. It has one field.
#[derive(Debug, Default)]
pub(super) struct OpEnvelope<'b> {
    kv: Option<KvOp<'b>>,
    node: Option<CatalogOpBody<NodeBody>>,
    service: Option<CatalogOpBody<ServiceBody>>,
    check: Option<CatalogOpBody<CheckBody>>,
}

impl<'b> Object<'b> for OpEnvelope<'b> {
    const GO_NAME: &'static str = "TxnOp";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'b>) {
        list.field("KV", &mut self.kv, "An operation on a key.");
        list.field("Node", &mut self.node, "An operation on a host.");
        list.field("Service", &mut self.service, "An operation on a service.");
        list.field("Check", &mut self.check, "An operation on a check.");
    }
}

impl<'b> OpEnvelope<'b> {
    fn into_op(self) -> Result<Option<Op<'b>>, String> {
        let catalog = [self.node.map(Into::into), self.service.map(Into::into), self.check.map(Into::into)];
        let mut ops = self.kv.map(Op::Kv).into_iter().chain(catalog.into_iter().flatten().map(Op::Catalog));
        let op = ops.next();
        if ops.next().is_some() {
            return Err("an element has several of KV, Node, Service and Check; give each operation its own".to_owned());
        }
        Ok(op)
    }
}

impl<'b> Object<'b> for KvOp<'b> {
    const GO_NAME: &'static str = "KVTxnOp.KV";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'b>) {
        list.schema_only_enum_field("Verb", &mut self.verb, &VERBS, "What the operation does.");
        list.field("Key", &mut self.key, "The key, or the prefix for the tree verbs. It must not be empty.");
        list.field("Value", &mut self.value, "The value, in base64.");
        list.field("Flags", &mut self.flags, "A number that is stored with the value.");
        list.field(
            "Index",
            &mut self.index,
            "The ModifyIndex that the key must have. For `set` and `delete`, 0 means any.",
        );
        list.field("Session", &mut self.session, "The session that locks or unlocks the key, or must hold it.");
        list.enterprise_scope_fields();
        list.require(&["Verb", "Key"]);
    }
}

const VERBS: [&str; 13] = [
    "set",
    "cas",
    "lock",
    "unlock",
    "get",
    "get-or-empty",
    "get-tree",
    "check-index",
    "check-session",
    "check-not-exists",
    "delete",
    "delete-tree",
    "delete-cas",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_parsed_as_consul_parses_it() {
        let ops = parse(br#"[{"KV":{"verb":"cas","KEY":"a","Value":"b25l","Flags":3,"Index":9}},{},{"KV":null}]"#);
        let op = KvOp {
            verb: b"cas".into(),
            key: b"a".into(),
            value: b"one".to_vec(),
            flags: 3,
            index: 9,
            ..KvOp::default()
        };
        assert_eq!(ops.unwrap(), [Op::Kv(op)]);
        assert_eq!(parse(b"null").unwrap(), []);
        let named = parse(br#"[{"KV":{"Verb":"get","Namespace":"default","Partition":""}}]"#).unwrap();
        assert_eq!(named, [Op::Kv(KvOp { verb: b"get".into(), ..KvOp::default() })]);
    }

    #[test]
    fn only_mutating_verbs_are_classified_as_writes() {
        let writes = |verb: &str| Op::Kv(KvOp { verb: verb.as_bytes().to_vec().into(), ..KvOp::default() }).is_write();
        for verb in ["set", "cas", "delete", "delete-cas", "delete-tree", "lock", "unlock"] {
            assert!(writes(verb), "{verb}");
        }
        for verb in ["get", "get-or-empty", "get-tree", "check-index", "check-not-exists", "check-session", "nonsense"]
        {
            assert!(!writes(verb), "{verb}");
        }
        let catalog = |body: &'static str| parse(body.as_bytes()).unwrap()[0].is_write();
        assert!(catalog(r#"[{"Node":{"Verb":"set","Node":{"Node":"n"}}}]"#));
        assert!(!catalog(r#"[{"Check":{"Verb":"get"}}]"#));
    }

    #[test]
    fn the_error_explains_why_each_operation_is_invalid() {
        let body = br#"[{"KV":{"Verb":"set","Key":""}},{"KV":{"Verb":"delete-tree","Key":""}},
            {"KV":{"Verb":"nonsense","Key":"k"}},{"Node":{"Verb":"set"}}]"#;
        let ops = parse(body).unwrap();
        let failures = plan(&ops).unwrap_err();
        let found: Vec<_> = failures.iter().map(|failure| (failure.op_index, failure.what.as_str())).collect();
        assert_eq!(found, [(0, "Must provide key"), (1, "Must provide key"), (3, "Must provide node")]);
        let two_in_one = parse(br#"[{"KV":{"Verb":"delete","Key":"k"},"Check":{"Verb":"get"}}]"#).unwrap_err();
        assert!(two_in_one.contains("several of KV"), "{two_in_one}");
    }

    #[test]
    fn an_index_or_a_session_is_part_of_the_planned_operation_or_refused() {
        let session = r#","Session":"11111111-aaaa-4aaa-8aaa-111111111111""#;
        for verb in VERBS {
            let planned = |fields: &str| {
                let body = format!(r#"[{{"KV":{{"Verb":"{verb}","Key":"k"{fields}}}}}]"#);
                plan(&parse(body.as_bytes()).unwrap()).map(|ops| format!("{ops:?}"))
            };
            let plain = planned("").unwrap();
            assert_eq!(planned(r#","Index":0,"Session":"""#).unwrap(), plain, "{verb}: as the Go client sends it");
            for condition in [r#","Index":7"#, session] {
                match planned(condition) {
                    Ok(conditional) => assert_ne!(conditional, plain, "{verb}{condition}"),
                    Err(failures) => assert!(failures[0].what.contains("does not check"), "{failures:?}"),
                }
            }
        }
    }

    #[test]
    fn a_failing_operation_does_not_prevent_the_others_from_being_tried() {
        let ops = parse(
            br#"[{"KV":{"Verb":"get","Key":"k"}},{"KV":{"Verb":"lock","Key":"k"}},{"KV":{"Verb":"none","Key":"k"}}]"#,
        );
        let ops = ops.unwrap();
        let planned = plan(&ops).unwrap();
        assert_eq!(
            planned[1..],
            ["missing session", "unknown KV verb \"none\""]
                .map(|what| PlannedOp::AlwaysFails { key: b"k", reason: what.to_owned() })
        );
        let failure = |op_index| TxnFailure::other(op_index, "as the log says it".to_owned());
        let explained = with_planned_failure_reasons(vec![failure(0), failure(1)], &planned);
        assert_eq!((&*explained[0].what, &*explained[1].what), ("as the log says it", "missing session"));
    }

    #[test]
    fn an_oversized_transaction_is_refused_with_consuls_error_message() {
        let ops = parse(br#"[{"KV":{"Verb":"set","Key":"k","Value":"b25l"}}]"#).unwrap();
        check_sizes(&ops, 1, 3).unwrap();
        let error = |ops_max, bytes_max| check_sizes(&ops, ops_max, bytes_max).unwrap_err().to_string();
        assert_eq!(error(0, 3), "Transaction contains too many operations (1 > 0)");
        assert_eq!(error(1, 2), "Value for key \"k\" is too large (3 > 2 bytes)");
    }

    #[test]
    fn a_later_operation_sees_the_result_of_an_earlier_write() {
        let set = TxnOp::Write(KvWrite::Set { key: b"a/b", value: b"", flags: 0 });
        let delete = TxnOp::Write(KvWrite::Delete { key: b"a/b" });
        let tree = TxnOp::Write(KvWrite::DeleteTree { prefix: b"a/" });
        for (op, expected) in [(set, Some(true)), (delete, Some(false)), (tree, Some(false))] {
            assert_eq!(key_exists_after(&op, b"a/b"), expected, "{op:?}");
            assert_eq!(key_exists_after(&op, b"b"), None, "{op:?}");
        }
        assert_eq!(key_exists_after(&TxnOp::Get { key: b"a/b" }, b"a/b"), None);
    }
}
