//! A small server of the API in this process, with a map of keys, blocking queries, and faults on demand.

mod credentials;

use super::{discovery, history};
use bytes::Bytes;
use credentials::{ca_status, create_token, tokens};
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use konsul_api::error_reason::ErrorReason;
use konsul_api::{
    archive::{ArchiveInfo, BackupOperation, BackupReport, BackupStatus, CompletedBackup},
    audit::AuditRow,
    batch::{BatchOp, BatchRequest, BatchResponse},
    ca::NodeCertificateInfo,
    cluster::{AgentCounts, ClusterStatus, Leader, Member, MemberState, NodeStatus, Role},
    kv::KvEntry,
    problems::Problems,
    txn::{TxnError, TxnOp, TxnResponse, TxnResult},
};
use ring::digest::{SHA256, digest};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::{net::TcpListener, runtime::Runtime, sync::watch, time};

/// The data and the configured faults of the server.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) entries: BTreeMap<String, KvEntry>,
    pub(crate) index: u64,
    /// The received requests: method and path.
    pub(crate) requests: Vec<String>,
    /// Whether requests that need a leader fail because there is none.
    pub(crate) is_leaderless: bool,
    /// The status code and the text with which a request for the status of the cluster fails.
    pub(crate) status_error: Option<(u16, &'static str)>,
    /// The reasons why the server is not ready.
    pub(crate) unready_reasons: Vec<String>,
    /// Number of batches and writes that the server accepts before it rejects them.
    pub(crate) writes_left: Option<u64>,
    /// The response to `GET /v1/snapshot`, and the body of the last `PUT`.
    pub(crate) snapshot: Vec<u8>,
    /// The response to `GET /v1/cluster/archive`.
    pub(crate) archive: Vec<u8>,
    /// Whether the archive differs from the description in its header.
    pub(crate) archive_is_damaged: bool,
    pub(crate) backups: BackupStatus,
    /// Whether the CA is being replaced.
    pub(crate) is_rotating: bool,
    /// The rows of the audit.
    pub(crate) audit: Vec<AuditRow>,
    /// Whether a recursive response ends in the middle.
    pub(crate) truncates_responses: bool,
    /// The kind of server to imitate.
    pub(crate) kind: Kind,
    /// Whether requests that need a leader wait while there is none, instead of failing.
    pub(crate) waits_for_leader: bool,
    /// The response to `GET /v1/cluster/problems`. If it hides something, the server refuses its status.
    pub(crate) problems: Option<Problems>,
}

/// The API that the server implements.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Konsul,
    Consul,
}

/// A running server. It stops when this value is dropped.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
    _runtime: Runtime,
}

struct Shared {
    state: Mutex<State>,
    index: watch::Sender<u64>,
    address: SocketAddr,
}

type HttpResponse = Response<Full<Bytes>>;

impl Server {
    pub(crate) fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("bind");
        let address = listener.local_addr().expect("address");
        let state = State { index: 10, ..State::default() };
        let shared = Arc::new(Shared { state: Mutex::new(state), index: watch::Sender::new(10), address });
        runtime.spawn(accept(listener, shared.clone()));
        Self { address, shared, _runtime: runtime }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Reads or changes the state.
    pub(crate) fn with<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.shared.state.lock().expect("lock");
        let result = look(&mut state);
        self.shared.index.send_replace(state.index);
        result
    }

    /// Waits for a state.
    pub(crate) fn wait_until(&self, is_so: impl Fn(&State) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !self.with(|s| is_so(s)) {
            assert!(Instant::now() < deadline, "the state never came");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn count_requests(&self, part: &str) -> usize {
        self.with(|s| s.requests.iter().filter(|request| request.contains(part)).count())
    }

    pub(crate) fn put(&self, key: &str, value: &[u8]) {
        self.with(|s| s.set(key, value.to_vec(), 0));
    }
}

impl State {
    pub(crate) fn record_audit(&mut self, event: &str, who: &str, outcome: &str) {
        let (event, who, outcome) = (event.to_owned(), who.to_owned(), outcome.to_owned());
        let n = self.audit.len() + 1;
        let (id, time) = (format!("{n}.0"), format!("2026-01-01T00:00:0{n}.000Z"));
        let (from, what) = ("10.0.0.9:555".to_owned(), "token abcdefg2".to_owned());
        self.audit.push(AuditRow { id, time, event, who, from, node: "n1".to_owned(), what, outcome });
    }

    fn set(&mut self, key: &str, value: Vec<u8>, flags: u64) {
        self.index += 1;
        let create_index = self.entries.get(key).map_or(self.index, |e| e.create_index);
        let entry = KvEntry {
            lock_index: 0,
            key: key.to_owned(),
            flags,
            value,
            session: None,
            create_index,
            modify_index: self.index,
            key_bytes: Vec::new(),
        };
        self.entries.insert(key.to_owned(), entry);
    }

    fn report(&mut self, body: &[u8]) {
        let BackupReport { kind, failed, index, bytes, took_ms, .. } = serde_json::from_slice(body).expect("a report");
        let done = CompletedBackup {
            time: "2026-11-29T20:46:45.000Z".to_owned(),
            index,
            bytes,
            took_ms,
            ..CompletedBackup::default()
        };
        match kind {
            _ if failed => {}
            BackupOperation::Saved => self.backups.saved = Some(done),
            BackupOperation::Verified => self.backups.verified = Some(done),
            BackupOperation::Log | BackupOperation::Settings => {}
        }
    }

    /// Returns whether the server accepts another write.
    fn accepts_write(&mut self) -> bool {
        match &mut self.writes_left {
            None => true,
            Some(0) => false,
            Some(left) => {
                *left -= 1;
                true
            }
        }
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let (stream, _) = listener.accept().await.expect("accept");
        let shared = shared.clone();
        tokio::spawn(async move {
            let service = service_fn(move |request| handle(request, shared.clone()));
            // An error is ignored, because the client may close the connection at any time.
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

async fn handle(request: Request<Incoming>, shared: Arc<Shared>) -> Result<HttpResponse, Infallible> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let query = request.uri().query().unwrap_or("").to_owned();
    let body = request.into_body().collect().await.expect("body").to_bytes();
    let (is_leaderless, kind, holds) = {
        let mut state = shared.state.lock().expect("lock");
        if method != Method::OPTIONS {
            state.requests.push(format!("{method} {path}?{query}"));
        }
        (state.is_leaderless, state.kind, state.waits_for_leader)
    };
    let is_own = path.starts_with("/v1/cluster/") || path.starts_with("/health/");
    if is_own && kind == Kind::Consul {
        return Ok(text(404, ""));
    }
    if method == Method::OPTIONS {
        return Ok(text(200, ""));
    }
    if let Some((code, why)) = shared.state.lock().expect("lock").status_error.filter(|_| path == "/v1/cluster/status")
    {
        return Ok(if code == 500 { refusal(code, why, ErrorReason::AgentCutOff) } else { text(code, why) });
    }
    let is_stale = param(&query, "stale").is_some();
    let needs_leader = (path.starts_with("/v1/kv/") && !is_stale)
        || ["/v1/txn", "/v1/batch", "/v1/cluster/compare"].contains(&path.as_str());
    if is_leaderless && needs_leader && holds {
        return std::future::pending().await;
    }
    if is_leaderless && needs_leader {
        return Ok(text(500, "No cluster leader"));
    }
    if let Some(key) = path.strip_prefix("/v1/kv/") {
        let key = percent_encoding::percent_decode_str(key).decode_utf8().expect("utf-8").into_owned();
        return Ok(kv(&method, &key, &query, body, &shared).await);
    }
    let found = discovery::respond(&path, &query).or_else(|| history::respond(&method, &path, &query));
    if let Some(found) = found {
        let index = shared.state.lock().expect("lock").index;
        return Ok(with_index(200, serde_json::to_vec(&found).expect("json"), index));
    }
    if path == "/v1/cluster/audit" {
        return Ok(json(200, &audit(&query, &shared)));
    }
    Ok(handle_other(&method, &path, &body, &shared))
}

fn param<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

async fn kv(method: &Method, key: &str, query: &str, body: Bytes, shared: &Shared) -> HttpResponse {
    if method == Method::GET {
        if let Some(after) = param(query, "index").and_then(|i| i.parse::<u64>().ok()) {
            let is_tree = param(query, "recurse").is_some();
            let mut index = shared.index.subscribe();
            let woken = async {
                while current_index(shared, key, is_tree) <= after {
                    index.changed().await.expect("the sender lives");
                }
            };
            // After the maximum wait, the current state is the response.
            let _ = time::timeout(Duration::from_secs(60), woken).await;
        }
        let mut response = read(key, query, shared);
        let knows_leader = if shared.state.lock().expect("lock").is_leaderless { "false" } else { "true" };
        response.headers_mut().insert("X-Consul-Knownleader", knows_leader.parse().expect("header"));
        return response;
    }
    let write = || write(method, key, query, &body, shared);
    let response = history::refusal(key, query).map_or_else(write, |why| refusal(409, why, ErrorReason::NotUndoable));
    shared.index.send_replace(shared.state.lock().expect("lock").index);
    response
}

/// Returns the current index of a query.
fn current_index(shared: &Shared, key: &str, is_tree: bool) -> u64 {
    let state = shared.state.lock().expect("lock");
    match state.entries.get(key) {
        Some(entry) if !is_tree => entry.modify_index,
        Some(_) | None => state.index,
    }
}

fn read(key: &str, query: &str, shared: &Shared) -> HttpResponse {
    let is_tree = param(query, "recurse").is_some() || param(query, "keys").is_some();
    let index = current_index(shared, key, is_tree);
    let state = shared.state.lock().expect("lock");
    let under: Vec<&KvEntry> = state.entries.values().filter(|e| e.key.starts_with(key)).collect();
    let found: Vec<&KvEntry> = if is_tree { under } else { state.entries.get(key).into_iter().collect() };
    if found.is_empty() {
        return with_index(404, Vec::new(), index);
    }
    if param(query, "raw").is_some() {
        return with_index(200, found[0].value.clone(), index);
    }
    if param(query, "keys").is_some() {
        let separator = param(query, "separator").map(|s| s.replace("%2F", "/"));
        let cut = |e: &&KvEntry| match &separator {
            Some(s) => match e.key[key.len()..].find(s.as_str()) {
                Some(at) => e.key[..key.len() + at + s.len()].to_owned(),
                None => e.key.clone(),
            },
            None => e.key.clone(),
        };
        let mut keys: Vec<String> = found.iter().map(cut).collect();
        keys.dedup();
        return with_index(200, serde_json::to_vec(&keys).expect("json"), index);
    }
    let mut json = serde_json::to_vec(&found).expect("json");
    if state.truncates_responses {
        json.truncate(json.len() / 2);
    }
    with_index(200, json, index)
}

fn write(method: &Method, key: &str, query: &str, body: &Bytes, shared: &Shared) -> HttpResponse {
    let mut state = shared.state.lock().expect("lock");
    if !state.accepts_write() {
        return text(400, "no more writes");
    }
    let cas: Option<u64> = param(query, "cas").map(|c| c.parse().expect("cas"));
    let now = state.entries.get(key).map_or(0, |e| e.modify_index);
    if cas.is_some_and(|cas| cas != now && !(method == Method::DELETE && now == 0)) {
        return json(200, &false);
    }
    if method == Method::PUT {
        let flags = param(query, "flags").map_or(0, |f| f.parse().expect("flags"));
        state.set(key, body.to_vec(), flags);
    } else {
        state.index += 1;
        let is_tree = param(query, "recurse").is_some();
        state.entries.retain(|k, _| if is_tree { !k.starts_with(key) } else { k != key });
    }
    json(200, &true)
}

fn handle_other(method: &Method, path: &str, body: &[u8], shared: &Shared) -> HttpResponse {
    let mut state = shared.state.lock().expect("lock");
    match (method.as_str(), path) {
        ("PUT", "/v1/txn") => txn(&mut state, body),
        ("PUT", "/v1/batch") => batch(&mut state, body),
        ("GET", "/v1/snapshot") => with_index(200, state.snapshot.clone(), state.index),
        ("PUT", "/v1/snapshot") => {
            state.snapshot = body.to_vec();
            text(200, "")
        }
        ("POST", "/v1/cluster/compare") => {
            json(200, &serde_json::json!({ "index": state.index, "at": "", "same": true, "members": [] }))
        }
        ("GET", "/v1/cluster/archive") => archive(&state),
        ("GET", "/v1/cluster/backup") => json(200, &state.backups),
        ("PUT", "/v1/cluster/backup") => {
            state.report(body);
            json(200, &state.backups)
        }
        ("GET", "/v1/status/leader") => json(200, &if state.is_leaderless { "" } else { "10.0.0.1:8300" }),
        ("GET", "/v1/status/peers") => json(200, &["10.0.0.1:8300", "10.0.0.2:8300"]),
        ("GET", "/v1/cluster/problems") => problems(&state),
        ("GET", "/v1/cluster/status") if state.problems.as_ref().is_some_and(|found| !found.hidden.is_empty()) => {
            json(403, &serde_json::json!({"error": "Permission denied"}))
        }
        ("GET", "/v1/cluster/status") => json(200, &status(&state, shared.address)),
        ("GET", "/v1/cluster/leader") => json(200, &status(&state, shared.address).leader),
        ("GET", "/v1/cluster/peers") => json(200, &status(&state, shared.address).members),
        ("GET", "/v1/cluster/digest") => json(200, &serde_json::json!({"index": 7, "digest": "ab12"})),
        ("PUT", "/v1/cluster/snapshot") => {
            json(200, &serde_json::json!({"index": 7, "term": 2, "bytes": 99, "sha256": "ab12"}))
        }
        ("PUT", "/v1/cluster/transfer-leadership") => transfer(body, shared.address),
        ("GET", "/v1/acl/mode") => json(200, &serde_json::json!({"mode": "off", "bootstrapped": false})),
        ("PUT", "/v1/acl/mode") => text(400, "unknown field `local_lookup`"),
        ("GET", "/v1/cluster/ca") => json(200, &ca_status(state.is_rotating)),
        ("POST", "/v1/cluster/ca/rotate") => {
            state.is_rotating = true;
            json(200, &serde_json::json!({"number": 2}))
        }
        ("POST", "/v1/cluster/join-token") => json(200, &create_token(body)),
        ("GET", "/v1/cluster/join-token") => json(200, &tokens()),
        ("DELETE", "/v1/cluster/join-token/abcdefg2") => json(200, &serde_json::json!({"id": "abcdefg2"})),
        ("DELETE", path) if path.starts_with("/v1/cluster/join-token/") => {
            json(404, &serde_json::json!({"error": "there is no such token"}))
        }
        ("PUT", path) if path.starts_with("/v1/agent/service/") => discovery::change_response(state.is_leaderless),
        ("GET", "/v1/agent/self") => json(
            200,
            &serde_json::json!({"Config": {"Datacenter": "dc1", "NodeName": "n1", "NodeID": "1b4e28ba", "Revision": "",
                "Server": true, "Version": "1.8.7"}}),
        ),
        ("GET", "/v1/openapi.json") => json(200, &serde_json::json!({"openapi": "3.1.0"})),
        ("GET", "/metrics") => text(200, "konsul_raft_is_leader 1\n"),
        ("GET", "/health/live") => json(200, &serde_json::json!({"ok": true, "reasons": []})),
        ("GET", "/health/ready") => {
            let ok = state.unready_reasons.is_empty();
            json(if ok { 200 } else { 503 }, &serde_json::json!({"ok": ok, "reasons": state.unready_reasons}))
        }
        _ => text(404, ""),
    }
}

fn problems(state: &State) -> HttpResponse {
    let Some(problems) = &state.problems else { return text(404, "") };
    let mut response = json(200, problems);
    let knows_leader = if state.is_leaderless { "false" } else { "true" };
    response.headers_mut().insert("X-Consul-Knownleader", knows_leader.parse().expect("header"));
    response
}

fn archive(state: &State) -> HttpResponse {
    let reported = if state.archive_is_damaged { &b"something else"[..] } else { &state.archive };
    let facts = ArchiveInfo {
        id: "1b2c3d4e".repeat(8),
        sha256: digest(&SHA256, reported).as_ref().iter().map(|byte| format!("{byte:02x}")).collect(),
        format: 1,
        cluster_id: "8d2c9f0e-0000-4000-8000-000000000000".to_owned(),
        epoch: 0,
        index: 7,
        term: 1,
        created: "2026-11-29T20:46:44.123Z".to_owned(),
        until: String::new(),
        maker: konsul_api::archive::ArchiveCreator {
            made_by: "n1".to_owned(),
            version: "0.1.0".to_owned(),
            datacenter: None,
        },
        members: Vec::new(),
        keys: 1,
        records: 1,
        bytes: u64::try_from(state.archive.len()).expect("a length"),
        plain_bytes: 10,
        digest: "ab12".to_owned(),
    };
    let mut response = with_index(200, state.archive.clone(), facts.index);
    let facts = serde_json::to_string(&facts).expect("json").parse().expect("a header");
    response.headers_mut().insert("X-Konsul-Archive", facts);
    response
}

fn txn(state: &mut State, body: &[u8]) -> HttpResponse {
    let ops: Vec<TxnOp> = match serde_json::from_slice(body) {
        Ok(ops) => ops,
        Err(e) => return text(400, &format!("Failed to parse body: {e}")),
    };
    let (mut results, mut errors) = (Vec::new(), Vec::new());
    for (op, op_index) in ops.iter().zip(0..) {
        match op.kv.verb.as_str() {
            "set" => state.set(&op.kv.key, op.kv.value.clone(), op.kv.flags),
            "delete" => drop(state.entries.remove(&op.kv.key)),
            "get" if state.entries.contains_key(&op.kv.key) => {}
            "get" => errors.push(TxnError { op_index, what: format!("key \"{}\" doesn't exist", op.kv.key) }),
            verb => errors.push(TxnError { op_index, what: format!("unknown KV verb \"{verb}\"") }),
        }
        results.extend(state.entries.get(&op.kv.key).map(|e| TxnResult { kv: e.clone() }));
    }
    let has_failed = !errors.is_empty();
    let response =
        TxnResponse { results: (!has_failed).then_some(results), errors: has_failed.then_some(errors), read: None };
    json(if has_failed { 409 } else { 200 }, &response)
}

fn batch(state: &mut State, body: &[u8]) -> HttpResponse {
    let request: BatchRequest = match serde_json::from_slice(body) {
        Ok(request) => request,
        Err(e) => return json(400, &serde_json::json!({"error": format!("the batch is not valid JSON: {e}")})),
    };
    if !state.accepts_write() {
        return json(400, &serde_json::json!({"error": "no more writes"}));
    }
    let mut results = Vec::new();
    for op in request.ops {
        results.push(match op {
            BatchOp::Set { key, value, flags } => {
                state.set(&key, value, flags);
                true
            }
            BatchOp::Delete { key } => {
                state.entries.remove(&key);
                true
            }
            BatchOp::Cas { key, value, flags, index: 0 } if !state.entries.contains_key(&key) => {
                state.set(&key, value, flags);
                true
            }
            BatchOp::Cas { .. } | BatchOp::DeleteCas { .. } | BatchOp::DeleteTree { .. } => false,
        });
    }
    json(200, &BatchResponse { applied: true, index: state.index, results })
}

fn audit(query: &str, shared: &Shared) -> Vec<AuditRow> {
    let state = shared.state.lock().expect("lock");
    let limit: usize = param(query, "limit").expect("limit").parse().expect("number");
    match param(query, "after") {
        Some(after) => {
            let seen = state.audit.iter().position(|row| row.id == after).map_or(0, |at| at + 1);
            state.audit[seen..].iter().take(limit).cloned().collect()
        }
        None => state.audit[state.audit.len().saturating_sub(limit)..].to_vec(),
    }
}

fn leader(address: SocketAddr) -> Leader {
    Leader { id: 1, name: "n1".to_owned(), rpc: "10.0.0.1:8300".to_owned(), http: format!("http://{address}") }
}

fn transfer(body: &[u8], address: SocketAddr) -> HttpResponse {
    let to = if body.is_empty() {
        "n2".to_owned()
    } else {
        let request: konsul_api::cluster::LeaderTransferRequest = serde_json::from_slice(body).expect("request");
        request.to.expect("to")
    };
    if to == "n9" {
        return json(400, &serde_json::json!({"error": "there is no node n9; see `konsulctl cluster peers`"}));
    }
    let from = leader(address);
    json(200, &serde_json::json!({"from": from, "to": Leader { name: to, ..from.clone() }, "took_ms": 5}))
}

/// Returns a status with three members. Without a leader, only the first one answers.
fn status(state: &State, address: SocketAddr) -> ClusterStatus {
    let is_up = |id| id == 1 || !state.is_leaderless;
    let member = |id: u64, role| Member {
        id,
        name: format!("n{id}"),
        rpc: format!("10.0.0.{id}:8300"),
        http: if id > 1 { format!("http://10.0.0.{id}:8500") } else { format!("http://{address}") },
        role,
        state: Some(if is_up(id) { MemberState::Alive } else { MemberState::Down }),
        problem: (!is_up(id)).then(|| "connection refused".to_owned()),
        voter: true,
        lag: if state.is_leaderless { None } else { Some(id - 1) },
        behind_ms: (!state.is_leaderless).then(|| 120 * (id - 1)),
        last_contact_ms: if state.is_leaderless { None } else { Some(0) },
        encryption: (id > 1).then(|| "TLS 1.3".to_owned()),
    };
    let role = if state.is_leaderless { Role::Follower } else { Role::Leader };
    ClusterStatus {
        cluster_id: "c0ffee".to_owned(),
        node: NodeStatus {
            id: 1,
            name: "n1".to_owned(),
            version: "0.1.0".to_owned(),
            role,
            term: 3,
            last_log_index: 42,
            commit_index: 42,
            applied_index: 42,
            snapshot_index: 0,
            last_contact_ms: None,
            read_only: None,
            fenced: None,
            certificate: Some(NodeCertificateInfo {
                not_before: "2026-01-01T00:00:00.000Z".to_owned(),
                not_after: "2026-01-04T00:00:00.000Z".to_owned(),
                expires_in_s: 259_200,
                authority: Some(1),
            }),
            warnings: Vec::new(),
            waiting: None,
            contacts: Vec::new(),
            newest_write: None,
            listening: Vec::new(),
        },
        leader: (!state.is_leaderless).then(|| leader(address)),
        has_quorum: !state.is_leaderless,
        members: vec![member(1, role), member(2, Role::Follower), member(3, Role::Follower)],
        failure_tolerance: u32::from(!state.is_leaderless),
        healthy: (!state.is_leaderless).then_some(true),
        epoch: None,
        tls_enabled: Some(true),
        agents: (!state.is_leaderless).then_some(AgentCounts { count: 12, silent: 1 }),
    }
}

fn text(status: u16, body: &str) -> HttpResponse {
    Response::builder().status(status).body(Full::from(body.to_owned())).expect("answer")
}

fn refusal(status: u16, body: &str, reason: ErrorReason) -> HttpResponse {
    let response = Response::builder().status(status).header(konsul_api::headers::REASON, reason.as_str());
    response.body(Full::from(body.to_owned())).expect("answer")
}

fn json<T: serde::Serialize>(status: u16, value: &T) -> HttpResponse {
    let body = serde_json::to_vec(value).expect("json");
    let response = Response::builder().status(status).header("Content-Type", "application/json");
    response.body(Full::from(body)).expect("answer")
}

fn with_index(status: u16, body: Vec<u8>, index: u64) -> HttpResponse {
    Response::builder().status(status).header("X-Consul-Index", index).body(Full::from(body)).expect("answer")
}
