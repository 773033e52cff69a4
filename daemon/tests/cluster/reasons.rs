//! konsulctl decides by the reasons of errors, so their messages may be reworded.

use crate::support::datacenters::{Datacenter, hosts, ok};
use crate::support::rewording::{Alteration, Recording, Request, Run};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Reply, konsulctl, send_as, wait_until};
use konsul_api::headers::REASON;
use serde_json::json;

/// The flags with which `konsulctl lock` marks its key.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// A command that meets an error, and what it has to do then.
#[derive(Default, Clone, Copy)]
struct Case<'c> {
    line: &'c str,
    token: &'c str,
    reason: &'c str,
    exit_code: i32,
    /// Words that konsulctl adds.
    hint: &'c str,
    /// The request that it sends again.
    retried: Option<&'c str>,
}

impl Case<'_> {
    fn is_met_by(&self, run: &Run) -> bool {
        run.exit_code == Some(self.exit_code) && run.output.contains(self.hint) && run.retried.iter().eq(self.retried)
    }

    #[track_caller]
    fn check_at(&self, node: &Node) {
        self.check(|request| request.send_to(node));
    }

    #[track_caller]
    fn check(&self, server: impl Fn(&Request) -> Reply + Sync) {
        let recording = self.check_rewording(server);
        assert!(recording.reasons().contains(self.reason), "{}: {:?}", self.line, recording.reasons());
        let with_neither = recording.replay(self.line, self.token, Alteration { rewords: true, drops_reason: true });
        assert!(!self.is_met_by(&with_neither), "{} does not depend on the reason: {with_neither:?}", self.line);
    }

    /// Checks the command with the messages of the server, and with other ones.
    #[track_caller]
    fn check_rewording(&self, server: impl Fn(&Request) -> Reply + Sync) -> Recording {
        let (recording, original) = Recording::record(self.line, self.token, server);
        assert!(self.is_met_by(&original), "{}: {original:?}", self.line);
        let reworded = recording.replay(self.line, self.token, Alteration { rewords: true, drops_reason: false });
        assert!(self.is_met_by(&reworded), "{} with other words: {reworded:?}", self.line);
        recording
    }
}

fn wait_reason(node: &Node, path: &str, reason: &str) {
    wait_until(&format!("{} reports {reason}", node.name), || {
        let reply = node.get(path).map_err(|error| error.to_string())?;
        ensure(reply.header(REASON) == Some(reason), reply.to_string())
    });
}

/// Locks a key with a new session, and returns its id.
fn lock(node: &Node, key: &str) -> String {
    let session =
        ok(&send_as(node, "", "PUT /v1/session/create", &json!({ "LockDelay": "60s", "NodeChecks": [] }).to_string()));
    let id = session["ID"].as_str().unwrap().to_owned();
    assert!(node.client().put(key, &format!("acquire={id}&flags={LOCK_FLAGS}"), b"").unwrap().is_true());
    id
}

#[test]
fn reworded_errors_of_an_outage_lead_to_the_same_retries_exit_codes_and_hints() {
    let cluster =
        Cluster::with(Options { nodes: 2, raft: "hold = \"300ms\"\npropose_timeout = \"2s\"", ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    let follower = &cluster.nodes[cluster.followers()[0]];
    let retry =
        Case { line: "lock job -- true", exit_code: 1, retried: Some("PUT /v1/session/create"), ..Case::default() };
    Case { reason: "outcome-unknown", ..retry }.check(|request| {
        if request.name() == "PUT /v1/session/create" {
            follower.kill9();
        }
        request.send_to(leader)
    });

    wait_reason(leader, "/v1/kv/a", "no-leader");
    Case { reason: "no-leader", ..retry }.check_at(leader);
    // These also ask for the status of the cluster, so they would even do without the reason.
    for line in ["kv get a", "kv put a b", "cluster transfer-leadership", "health"] {
        let case = Case { line, exit_code: 10, hint: "1 of 2 nodes reachable", ..Case::default() };
        case.check_rewording(|request| request.send_to(leader));
    }
}

#[test]
fn reworded_refusals_lead_to_the_same_retries_exit_codes_and_hints_through_an_agent_and_a_link() {
    let cluster = hosts(Options { nodes: 3, raft: "hold = \"2s\"", ..Options::default() });
    let agent = &cluster.nodes[2];
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(agent));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..2], None);
    let server = dc1.server();
    dc1.link_to(&dc2);
    let failure = Case { exit_code: 1, ..Case::default() };

    let line = "kv put private x --datacenter dc2";
    Case { line, reason: "link-policy", hint: "`konsulctl cluster link-policy`", ..failure }.check_at(agent);
    let refused = send_as(agent, "", "PUT /v1/txn?dc=dc2", r#"[{"KV": {"Verb": "set", "Key": "private"}}]"#);
    assert_eq!((refused.status, refused.header(REASON)), (409, Some("link-policy")), "{refused}");
    dc2.server().kill9();
    wait_reason(agent, "/v1/catalog/nodes?dc=dc2", "link-down");

    dc1.run("kv put vault/a secret");
    dc1.run("kv forget vault/ --recurse --always");
    let line = "kv delete vault/ --recurse";
    Case { line, reason: "not-undoable", hint: "this cannot be undone: ", ..Case::default() }.check_at(agent);

    ok(&send_as(server, "", &format!("PUT /v1/session/destroy/{}", lock(server, "delayed")), ""));
    let retry = Case { retried: Some("PUT /v1/txn"), ..failure };
    Case { line: "lock delayed -- true", reason: "lock-delay", ..retry }.check_at(agent);
    Case { line: "lock contested -- true", reason: "lock-held", ..retry }.check(|request| {
        if request.name() != "PUT /v1/txn" {
            return request.send_to(agent);
        }
        // Another client holds the lock just during this attempt.
        let rival = lock(server, "contested");
        let reply = request.send_to(agent);
        assert!(
            server.client().put("contested", &format!("release={rival}&flags={LOCK_FLAGS}"), b"").unwrap().is_true()
        );
        reply
    });

    let root = konsulctl::enable_acl(server, "");
    let token = "0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a";
    let unknown = Case { token, reason: "unknown-token", hint: "is unknown, or it has expired", ..failure };
    // The agent forwards the first request, and asks its server about the token of the second one.
    for line in ["kv get a", "maintenance on"] {
        Case { line, ..unknown }.check_at(agent);
    }
    let case = Case { line: "kv get a", reason: "missing-permission", hint: "; use sudo on a server", ..failure };
    assert!(case.check_rewording(|request| request.send_to(agent)).reasons().contains(case.reason));

    server.kill9();
    wait_reason(agent, "/v1/cluster/status", "agent-cut-off");
    let hint = "This agent cannot reach any server";
    // The second request is that for the diagnosis of a missing leader.
    let retried = Some("GET /v1/cluster/status");
    Case { line: "status", token: &root, reason: "agent-cut-off", exit_code: 10, hint, retried }.check_at(agent);
}
