//! `/v1/kv/<key>`: reads, writes and deletes keys, as Consul does.

pub(crate) mod batch;
pub(crate) mod changes;
mod delete_unchanged;
pub(crate) mod history;
pub(crate) mod key_page;
mod query;

use crate::acl::AclGuard;
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::headers::{self, value};
use crate::http::protocol::query::QueryString;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::read::Query;
use crate::http::route::{
    Handler, LINKED_DC, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
    ready_future,
};
use crate::http::routes::session::id;
use bytes::Bytes;
use hyper::Response;
use konsul_api::number::to_u64;
use konsul_state::{KEY_BYTES_MAX, KeepHistory, KvWrite, Level, LockWrite, Resource, VERSION_OF_SAFE_DEFAULTS};
use query::{KvQuery, ResponseShape};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get(PATH_TEMPLATE, "Read a key, a tree or a list of keys")
        .read_params(ReadParamSupport::Blocking)
        .params(&[KEY, RAW, RECURSE_GET, KEYS, SEPARATOR, LITERAL_KEY, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Key)
        .permission(RequiredPermission::Read(Resource::Key))
        .handler(Handler::StateQuery(parse_query)),
    RouteBuilder::write(Method::Put, PATH_TEMPLATE, "Write a key; the body is the value")
        .read_params(ReadParamSupport::ValidatedOnly)
        .params(&[KEY, CAS_PUT, FLAGS, ACQUIRE, RELEASE, UNDOABLE, UNDO, LITERAL_KEY, LINKED_DC])
        .crosses_links_naming(Resource::Key)
        .permission(RequiredPermission::Write(Resource::Key))
        .body(RequestBody::Bytes { description: "The value." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(put(context, request, body)))),
    RouteBuilder::write(Method::Delete, PATH_TEMPLATE, "Delete a key or a tree")
        .read_params(ReadParamSupport::ValidatedOnly)
        .params(&[KEY, RECURSE_DELETE, CAS_DELETE, UNDOABLE, LITERAL_KEY, LINKED_DC])
        .crosses_links_naming(Resource::Key)
        .permission(RequiredPermission::Write(Resource::Key))
        .handler(Handler::OnMember(|context, request, _| Box::pin(delete(context, request)))),
    RouteBuilder::get("/v1/internal/validate/key", "Check whether a key and a value of these sizes can be written")
        .params(&[KEY_LENGTH, VALUE_LENGTH])
        .permission(RequiredPermission::OwnToken)
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, _| ready_future(validate_sizes(context, request)))),
];

const PATH_TEMPLATE: &str = "/v1/kv/{key}";
const KEY: Param = Param::new("key", "A key of up to 1024 bytes, or a prefix; it may contain slashes.");
const CAS_PUT: Param = Param::new("cas", "Write only if the key's ModifyIndex is this; 0: only if it is absent.");
const CAS_DELETE: Param = Param::new("cas", "Delete only if the key's ModifyIndex is this.");
const FLAGS: Param = Param::new("flags", "An unsigned number that is stored with the value.");
const ACQUIRE: Param = Param::new("acquire", "Acquire the lock for this session.");
const RELEASE: Param = Param::new("release", "Release the lock of this session.");
const RECURSE_GET: Param = Param::flag("recurse", "Every entry whose key starts with the path.");
const RECURSE_DELETE: Param = Param::flag("recurse", "Delete every key that starts with the path, at one index.");
const KEYS: Param = Param::flag("keys", "Only the keys that start with the path.");
const SEPARATOR: Param = Param::new("separator", "Cut each key after the first separator behind the prefix.");
const LITERAL_KEY: Param = Param::flag(
    konsul_api::kv::LITERAL_KEY_PARAMETER,
    "Use the key exactly as in the path, decoded once, even if it begins with `/` or contains `//`, `.`, `..` or \
     unprintable characters. Escape its slashes (%2F), so that libraries and proxies do not change the path.",
);
const UNDOABLE: Param =
    Param::flag("undoable", "Keep the old values in the history in any case; if it cannot keep them, change nothing.");
const UNDO: Param = Param::flag(
    "undo",
    "Mark the change as an undo in the history, so that `konsulctl kv undo` does not revert it by mistake. Changes have \
     marks since cluster version 8.",
);
const RAW: Param = Param::flag("raw", "Return the value itself instead of JSON.");
const KEY_LENGTH: Param = Param::new("key_bytes", "The length of the key.");
const VALUE_LENGTH: Param = Param::new("value_bytes", "The length of the value.");

/// `GET`: reads one entry, a value, a tree, or a list of keys.
fn parse_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let shape = requested_shape(request);
    check_key(request.path_suffix, matches!(shape, ResponseShape::Tree | ResponseShape::Keys { .. }))?;
    Ok(Arc::new(KvQuery { shape, pretty: request.wants_pretty(), key: request.path_suffix.into() }))
}

fn requested_shape(request: &ApiRequest<'_>) -> ResponseShape {
    let query = &request.query;
    if query.has("keys") {
        let separator = query.first("separator").filter(|separator| !separator.is_empty());
        // Consul's API has always accepted this misspelling.
        let separator = separator.or_else(|| query.first("seperator")).unwrap_or_default();
        return ResponseShape::Keys { separator: separator.into() };
    }
    if query.has("recurse") {
        ResponseShape::Tree
    } else if query.has("raw") {
        ResponseShape::Raw
    } else {
        ResponseShape::Entry
    }
}

/// `PUT`: writes the body as the value.
async fn put(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> Result<Response<Body>, ApiError> {
    let key = request.path_suffix;
    let is_prefix = false;
    check_key(key, is_prefix)?;
    request.query.check_exclusive(&["cas", "acquire", "release"])?;
    request.query.check_exclusive(&["undoable", "undo", "acquire"])?;
    request.query.check_exclusive(&["undoable", "undo", "release"])?;
    let flags = request.query.uint("flags")?.unwrap_or(0);
    let cas = request.query.uint("cas")?;
    let lock = lock_params(&request.query)?;
    let value = upload::read(body, context.value_limit()).await?;
    if let Some(LockParams { acquire, session }) = lock {
        let write = LockWrite { acquire, key, value: &value, flags, session };
        let locked =
            context.client_proposer(request).propose(&write, |guard, _| authorize_key_write(guard, key)).await?;
        return Ok(bool_response(locked.outcome, request.wants_pretty()));
    }
    let write = match cas {
        None => KvWrite::Set { key, value: &value, flags },
        Some(index) => KvWrite::Cas { key, value: &value, flags, index },
    };
    propose(context, request, write).await
}

/// The parameter `acquire` or `release`.
struct LockParams {
    /// Whether the session acquires the lock. Otherwise, it releases it.
    acquire: bool,
    session: [u8; 16],
}

fn lock_params(query: &QueryString<'_>) -> Result<Option<LockParams>, ApiError> {
    let (acquire, session) = match (query.first("acquire"), query.first("release")) {
        (Some(session), _) => (true, session),
        (None, Some(session)) => (false, session),
        (None, None) => return Ok(None),
    };
    let session = id::parse_for_lock(session, acquire).map_err(ApiError::refused_with_500)?;
    Ok(Some(LockParams { acquire, session }))
}

/// `DELETE`: deletes a key, or with `?recurse` everything under a prefix.
async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Response<Body>, ApiError> {
    let key = request.path_suffix;
    request.query.check_exclusive(&["recurse", "cas"])?;
    // A client that sends one of these expects it to limit the deletion.
    for name in [SEPARATOR.name, ACQUIRE.name, RELEASE.name] {
        if request.query.first(name).is_some_and(|value| !value.is_empty()) {
            return Err(ApiError::bad_request(format!("a deletion does not support `{name}`")));
        }
    }
    let recurse = request.query.has("recurse");
    check_key(key, recurse)?;
    let cas = request.query.uint("cas")?;
    let write = match cas {
        None if recurse => KvWrite::DeleteTree { prefix: key },
        None => KvWrite::Delete { key },
        Some(index) => KvWrite::DeleteCas { key, index },
    };
    propose(context, request, write).await
}

/// Proposes one write, and responds with its outcome. A write that deletes a tree also goes through the audit. With `?undoable`, the write
/// is refused unless the history keeps the old values.
async fn propose(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    write: KvWrite<'_>,
) -> Result<Response<Body>, ApiError> {
    let is_undoable = request.query.has("undoable");
    let is_undo = request.query.has(UNDO.name) && matches!(write, KvWrite::Set { .. } | KvWrite::Cas { .. });
    let keep_history = if is_undoable {
        KeepHistory::Required
    } else if is_undo && context.cluster.consensus.cluster_version()? >= VERSION_OF_SAFE_DEFAULTS {
        KeepHistory::Undo
    } else {
        KeepHistory::BestEffort
    };
    let proposer = context.client_proposer(request).with_history(keep_history);
    let proposed = async {
        let written = proposer.propose(&write, |guard, _| authorize(guard, &write)).await;
        // The history may refuse the write, which is a conflict and not an error of Consul's API.
        if is_undoable { written.map_err(ApiError::conflict_if_refused) } else { written }
    };
    let trees = audited::deleted_prefixes([&write]);
    let written = audited::audit_deletion(context, request, &trees, proposed, |written| written.outcome).await?;
    Ok(bool_response(written.outcome, request.wants_pretty()))
}

/// Checks sizes against the limits of a write, so that a client finds a mistake before its first write.
fn validate_sizes(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Response<Body>, ApiError> {
    let key_bytes = request.query.uint(KEY_LENGTH.name)?.unwrap_or(0);
    let value_bytes = request.query.uint(VALUE_LENGTH.name)?.unwrap_or(0);
    let BodyLimit { bytes_max, error_advice } = context.value_limit();
    if key_bytes > to_u64(KEY_BYTES_MAX) {
        let text = format!("the key has {key_bytes} bytes; at most {KEY_BYTES_MAX} are accepted");
        return Err(ApiError::bad_request(text));
    }
    if value_bytes > bytes_max {
        let text = format!("the value has {value_bytes} bytes; at most {bytes_max} are accepted. {error_advice}");
        return Err(ApiError::bad_request(text));
    }
    let pretty = false;
    Ok(bool_response(true, pretty))
}

fn authorize_key_write(guard: &AclGuard, key: &[u8]) -> Result<(), ApiError> {
    Ok(guard.require(Resource::Key, key, Level::Write)?)
}

/// Checks whether the client has the permission to perform this write.
pub(crate) fn authorize(guard: &AclGuard, write: &KvWrite<'_>) -> Result<(), ApiError> {
    match *write {
        KvWrite::Set { key, .. }
        | KvWrite::Cas { key, .. }
        | KvWrite::Delete { key }
        | KvWrite::DeleteCas { key, .. } => authorize_key_write(guard, key),
        KvWrite::DeleteTree { prefix } => Ok(guard.require_delete_tree(prefix)?),
    }
}

/// Returns `true` or `false` as JSON.
fn bool_response(applied: bool, pretty: bool) -> Response<Body> {
    let text: &'static [u8] = match (applied, pretty) {
        (true, false) => b"true",
        (false, false) => b"false",
        (true, true) => b"true\n",
        (false, true) => b"false\n",
    };
    headers::ok_response(value::MIME_JSON, Body::Full(Bytes::from_static(text)))
}

/// Checks a key or a prefix. Only a prefix may be empty. Consul has no limit for the length, but the store has one.
fn check_key(key: &[u8], is_prefix: bool) -> Result<(), ApiError> {
    if key.is_empty() && !is_prefix {
        return Err(ApiError::bad_request("Missing key name"));
    }
    match key_length_error(key) {
        Some(text) => Err(ApiError::bad_request(text)),
        None => Ok(()),
    }
}

/// Returns the error if the key is too long.
pub(crate) fn key_length_error(key: &[u8]) -> Option<String> {
    (key.len() > KEY_BYTES_MAX)
        .then(|| format!("Key is too long: {} bytes, at most {KEY_BYTES_MAX} bytes are accepted", key.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{Caller, Principal};
    use crate::http::protocol::client::Client;
    use crate::http::protocol::query::ReadOptions;
    use hyper::Uri;
    use hyper::header::HeaderMap;

    #[test]
    fn the_parameters_determine_the_form_of_the_response() {
        let (uri, headers) = (Uri::default(), HeaderMap::new());
        let client = Client::PlainTcp(([10, 0, 0, 1], 1).into());
        let keys = |separator: &str| ResponseShape::Keys { separator: separator.as_bytes().into() };
        let table = [
            ("", ResponseShape::Entry),
            ("raw&pretty", ResponseShape::Raw),
            ("recurse&raw", ResponseShape::Tree),
            ("keys&recurse", keys("")),
            ("keys&separator=/", keys("/")),
            ("keys&seperator=%2F", keys("/")),
        ];
        for (raw, expected) in table {
            let query = QueryString::parse(Some(raw)).unwrap();
            let request = ApiRequest {
                client: &client,
                caller: Caller::without_address(Principal::Anonymous),
                uri: &uri,
                headers: &headers,
                path_suffix: b"",
                query,
                datacenter: "dc1",
                node_name: "n1",
                options: ReadOptions::default(),
            };
            assert_eq!(requested_shape(&request), expected, "{raw}");
        }
    }

    #[test]
    fn empty_and_overlong_keys_are_refused() {
        assert_eq!(check_key(b"", false).unwrap_err().to_string(), "Missing key name");
        check_key(b"", true).unwrap();
        check_key(&[b'a'; 1024], false).unwrap();
        let error = check_key(&[b'a'; 1025], true).unwrap_err();
        assert!(error.to_string().contains("1025 bytes, at most 1024"), "{error}");
    }
}
