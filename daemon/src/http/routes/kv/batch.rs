//! `/v1/batch`: many key/value writes in one log entry.

use crate::acl::AclGuard;
use crate::go_format::json::Value;
use crate::go_format::object::{self, FieldContext, FieldVisitor, JsonError, JsonType, Object};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, LINKED_DC, Method, Param, RequestBody, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::kv;
use konsul_api::batch::BatchResponse;
use konsul_api::number::to_u64;
use konsul_replication::raft::{Consistency, ProposeError};
use konsul_state::{KeepHistory, KvBatch, KvBatchOutcome, KvWrite, View};
use std::borrow::Cow;

pub(crate) const ROUTES: &[Route] = &[route(Method::Put), route(Method::Post)];

const fn route(method: Method) -> Route {
    RouteBuilder::write(method, "/v1/batch", "Write many keys in one log entry")
        .permission(RequiredPermission::PerOperation)
        .params(&[UNDOABLE, LINKED_DC])
        .crosses_links()
        .body(RequestBody::json::<BatchBody<'static>>())
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, body| Box::pin(write(context, request, body))))
}

const UNDOABLE: Param = Param::flag(
    "undoable",
    "Keep the old values in the history, and never merge these changes. If it cannot keep the values of \
     the deleted keys, change nothing. Not for `delete-tree`.",
);

/// The body of a batch.
#[derive(Debug, Default)]
struct BatchBody<'b> {
    atomic: bool,
    ops: Option<Vec<BatchOpBody<'b>>>,
}

/// One write. Which fields it has depends on `op`.
#[derive(Debug, Default)]
struct BatchOpBody<'b> {
    op: Cow<'b, [u8]>,
    key: Option<Cow<'b, [u8]>>,
    prefix: Option<Cow<'b, [u8]>>,
    value: Option<Vec<u8>>,
    flags: Option<u64>,
    index: Option<u64>,
}

/// A value in base64. `null` is an empty value and not a missing one, because that is how the API returns it, and how Go encodes it.
struct BytesOrNull(Vec<u8>);

impl JsonType<'_> for BytesOrNull {
    const NULL_REPLACES_DEFAULT: bool = true;

    fn read(value: Value<'_>, field: FieldContext) -> Result<BytesOrNull, JsonError> {
        if value.is_null() { Ok(BytesOrNull(Vec::new())) } else { Vec::<u8>::read(value, field).map(BytesOrNull) }
    }

    fn schema() -> serde_json::Value {
        Vec::<u8>::schema()
    }
}

impl<'b> Object<'b> for BatchBody<'b> {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'b>) {
        list.field("atomic", &mut self.atomic, "One write that does not apply undoes the others.");
        list.field("ops", &mut self.ops, "The writes, in the order in which they are applied.");
        list.require(&["ops"]);
    }
}

impl<'b> Object<'b> for BatchOpBody<'b> {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'b>) {
        let ops = ["set", "cas", "delete", "delete-cas", "delete-tree"];
        list.schema_only_enum_field("op", &mut self.op, &ops, "What the write does.");
        list.field("key", &mut self.key, "The key; every write but `delete-tree` has one.");
        list.field("prefix", &mut self.prefix, "For `delete-tree`: deletes every key that starts with it.");
        let read_value = |value, field| BytesOrNull::read(value, field).map(|bytes| Some(bytes.0));
        list.field_with_reader::<BytesOrNull, _>(
            "value",
            &mut self.value,
            read_value,
            "The value, which `set` and `cas` need.",
        );
        list.field("flags", &mut self.flags, "A number that is stored with the value.");
        list.field("index", &mut self.index, "The ModifyIndex that `cas` and `delete-cas` compare with.");
        list.require(&["op"]);
    }
}

impl BatchOpBody<'_> {
    /// Returns the write, or `None` if its fields are not those of its `op`.
    fn to_kv_write(&self) -> Option<KvWrite<'_>> {
        let flags = self.flags.unwrap_or_default();
        let has_value_or_flags = self.value.is_some() || self.flags.is_some();
        match (&*self.op, self.key.as_deref(), self.prefix.as_deref(), self.index) {
            (b"set", Some(key), None, None) => Some(KvWrite::Set { key, value: self.value.as_deref()?, flags }),
            (b"cas", Some(key), None, Some(index)) => {
                Some(KvWrite::Cas { key, value: self.value.as_deref()?, flags, index })
            }
            // The remaining operations are deletions, which take neither a value nor flags.
            _ if has_value_or_flags => None,
            (b"delete", Some(key), None, None) => Some(KvWrite::Delete { key }),
            (b"delete-cas", Some(key), None, Some(index)) => Some(KvWrite::DeleteCas { key, index }),
            (b"delete-tree", None, Some(prefix), None) => Some(KvWrite::DeleteTree { prefix }),
            _ => None,
        }
    }
}

/// Validates and commits a batch. The response reports for each operation whether its condition held.
async fn write(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let limits = context.host.limits.current_owned();
    let limit =
        BodyLimit { bytes_max: limits.batch_bytes_max, error_advice: "Raise `http.batch_bytes_max` to accept it." };
    let text = upload::read(body, limit).await?;
    let bad = |why: String| ApiError::bad_request(format!("batch: {why}"));
    let BatchBody { atomic, ops } =
        object::parse_body(&text).map_err(|wrong: JsonError| bad(wrong.human_readable_message()))?;
    let ops = ops.ok_or_else(|| bad("`ops` is missing".to_owned()))?;
    let batch = KvBatch { atomic, ops: validate_writes(&ops, limits.batch_ops_max, limits.value_bytes_max)? };
    let is_undoable = api_request.query.has("undoable");
    let keep_history = if is_undoable { KeepHistory::Required } else { KeepHistory::BestEffort };
    let proposer = context.client_proposer(api_request).with_history(keep_history);
    if is_undoable {
        check_undoable(context, api_request, &batch).await?;
    }
    let authorize_all = |guard: &AclGuard, _: &View| batch.ops.iter().try_for_each(|op| kv::authorize(guard, op));
    let proposing = proposer.propose(&batch, authorize_all);
    let trees = audited::deleted_prefixes(&batch.ops);
    let committed =
        audited::audit_deletion(context, api_request, &trees, proposing, |committed| committed.outcome.applied).await;
    let committed = committed.map_err(ApiError::conflict_if_refused)?;
    let KvBatchOutcome { applied, conditions_held } = committed.outcome;
    let is_rolled_back = atomic && conditions_held.contains(&false);
    let mut response =
        api_request.respond_json(&BatchResponse { applied, index: committed.index.get(), results: conditions_held });
    if is_rolled_back {
        *response.status_mut() = status::STATUS_ROLLED_BACK;
    }
    Ok(response)
}

/// Refuses a batch that deletes values which the history cannot keep. This is not decided when the batch is applied, because the entry of a
/// batch has no place for it. If other clients delete many values at the same moment, some may still be lost.
pub(super) async fn check_undoable(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    batch: &KvBatch<'_>,
) -> Result<(), ApiError> {
    let consensus = &context.cluster.consensus;
    let permit = consensus.permit(Consistency::Strong).await?;
    // Permissions are checked first, because the reason of a refusal depends on the values.
    let guard = context.fresh_acl_guard(request).await?;
    batch.ops.iter().try_for_each(|write| kv::authorize(&guard, write))?;
    let mut deleted = Vec::new();
    for write in &batch.ops {
        match *write {
            KvWrite::Delete { key } | KvWrite::DeleteCas { key, .. } => deleted.push(key),
            KvWrite::Set { .. } | KvWrite::Cas { .. } => {}
            KvWrite::DeleteTree { .. } => {
                let text =
                    "batch: `undoable` does not support `delete-tree`; use `DELETE /v1/kv/PREFIX?recurse&undoable`";
                return Err(ApiError::bad_request(text));
            }
        }
    }
    let now = consensus.state().cluster_clock().now();
    let refusal = consensus.view(&permit)?.kv_retention_refusal(deleted, now.cluster_ms)?;
    match refusal {
        Some(refusal) => Err(ApiError::conflict_if_refused(ProposeError::from(refusal))),
        None => Ok(()),
    }
}

/// Returns the writes, if there are not too many, and each is valid.
fn validate_writes<'b>(
    ops: &'b [BatchOpBody<'_>],
    ops_max: usize,
    value_bytes_max: u64,
) -> Result<Vec<KvWrite<'b>>, ApiError> {
    if ops.len() > ops_max {
        return Err(ApiError::too_large(format!("batch: {} operations, at most {ops_max} are accepted", ops.len())));
    }
    let mut writes = Vec::with_capacity(ops.len());
    for (n, op) in ops.iter().enumerate() {
        let bad = |why: &str| ApiError::bad_request(format!("batch: operation {n}: {why}"));
        let write = op.to_kv_write().ok_or_else(|| bad(OP_FIELDS_HELP))?;
        let key = op.key.as_deref().or(op.prefix.as_deref()).unwrap_or_default();
        if key.is_empty() {
            return Err(bad(if op.prefix.is_some() { EMPTY_PREFIX_HELP } else { "Missing key name" }));
        }
        if let Some(text) = kv::key_length_error(key) {
            return Err(bad(&text));
        }
        let bytes = to_u64(op.value.as_ref().map_or(0, Vec::len));
        if bytes > value_bytes_max {
            let text = format!("batch: operation {n}: value of {bytes} bytes, at most {value_bytes_max} are accepted");
            return Err(ApiError::too_large(text));
        }
        writes.push(write);
    }
    Ok(writes)
}

const EMPTY_PREFIX_HELP: &str = "the prefix is empty; to delete all keys, use `DELETE /v1/kv/?recurse`";

/// Explains which fields a write has.
const OP_FIELDS_HELP: &str = "`set` has a key, a value and flags, `cas` also an index; `delete` has a key, `delete-cas` also an index; \
                     `delete-tree` has a prefix";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_validated_before_it_is_proposed() {
        let error = |text: &str| {
            let ops: Vec<BatchOpBody<'_>> = object::parse_body(text.as_bytes()).unwrap();
            validate_writes(&ops, 2, 3).map_or_else(|error| error.to_string(), |writes| format!("{writes:?}"))
        };
        let writes = error(r#"[{"op":"set","key":"a","value":"b25l"},{"op":"delete-tree","prefix":"b"}]"#);
        assert!(writes.starts_with("[Set {") && writes.contains("DeleteTree"), "{writes}");
        assert!(error(r#"[{"op":"delete-tree","prefix":""}]"#).contains("the prefix is empty"));
        assert!(error(r#"[{"op":"set","key":"a"}]"#).contains("`set` has a key, a value"));
        assert!(error(r#"[{"op":"set","key":"a","value":""}]"#).starts_with("[Set {"));
        assert!(error(r#"[{"op":"set","key":"a","value":null}]"#).starts_with("[Set {"));
        assert_eq!(error(r#"[{"op":"delete","key":""}]"#), "batch: operation 0: Missing key name");
        assert!(error(r#"[{"op":"set","key":"a","value":"b25lMQ=="}]"#).contains("value of 4 bytes, at most 3"));
        for wrong in
            [r#"{"op":"cas","key":"a"}"#, r#"{"op":"delete","key":"a","value":""}"#, r#"{"op":"get","key":"a"}"#]
        {
            assert!(error(&format!("[{wrong}]")).contains("operation 0: `set` has a key"), "{wrong}");
        }
        let op = r#"{"op":"delete","key":"a"}"#;
        assert!(error(&format!("[{op},{op},{op}]")).contains("3 operations, at most 2"));
        assert!(error(&format!(r#"[{{"op":"delete","key":"{}"}}]"#, "a".repeat(1025))).contains("too long"));
    }
}
