//! Root on an agent acts for the applications that its host was granted.

use crate::support::agents::{join, servers, token_of};
use crate::support::http::Reply;
use crate::support::wait::ensure;
use crate::support::{Node, konsulctl, send_as, send_without_sudo, wait_until};
use konsul_api::kv::RolloutRecord;
use serde_json::{Value, json};
use std::thread;

/// Sends a request on the admin socket until it gets this status, because an agent may use a server that is behind.
fn root_gets(host: &Node, line: &str, body: &str, status: u16) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    wait_until(&format!("{line} on {} gets {status}", host.name), || {
        let reply = host.admin_request(method, path, body.as_bytes()).map_err(|error| error.to_string())?;
        ensure(reply.status == status, reply.to_string()).map(|()| reply)
    })
}

#[test]
fn an_agent_acts_only_for_its_applications_until_they_are_withdrawn() {
    let cluster = servers(1, 2);
    let [server, web, other] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    join(web, &konsulctl::run_ok(server, "cluster generate-token --role agent --apps web,worker"));
    join(other, &token_of(server));
    let management = konsulctl::enable_acl(server, "--anonymous none");
    let allow = format!("nodes allow {} db", other.name);
    assert_eq!(konsulctl::run_ok(server, &allow), format!("{} now acts for db", other.name));
    assert!(konsulctl::run_ok(server, &allow).starts_with("unchanged"));

    root_gets(web, "PUT /v1/kv/web/password", "first", 200);
    assert!(konsulctl::run_ok(server, "kv history web/password").contains(&format!("host {}", web.name)));
    assert!(konsulctl::run_ok(server, "acl who key:read web/password").contains(&format!("host {}", web.name)));
    let refused = root_gets(other, "GET /v1/kv/web/password", "", 403);
    assert!(refused.text().contains(&format!("nodes allow {} web", other.name)), "{refused}");
    root_gets(other, "POST /v1/cluster/allow", &json!({ "node": other.name, "apps": ["web"] }).to_string(), 403);

    // Other users of the host get neither the grant nor the response that root has just got.
    let read = "/v1/kv/web/password?stale";
    for _ in 0..3 {
        root_gets(web, &format!("GET {read}"), "", 200);
    }
    assert_eq!(send_without_sudo(web, &format!("GET {read}"), "").status, 403);
    for host in [web, server] {
        let marks = "X-Konsul-For-Host: true\r\nProxy-Authorization: Konsul-Host\r\n";
        assert_eq!(host.client().without_sudo().request_with("GET", read, marks, b"").unwrap().status, 403);
    }

    let service = json!({ "Name": "Web", "Check": { "TTL": "1h", "Status": "passing" } }).to_string();
    root_gets(web, "PUT /v1/agent/service/register", &service, 200);
    root_gets(other, "PUT /v1/agent/service/register", &service, 403);
    root_gets(other, "PUT /v1/agent/service/register", r#"{"Name":"cache"}"#, 200);
    for (host, name, status) in [(other, "Consul", 403), (other, "Web-Settings", 403), (web, "web-settings", 200)] {
        root_gets(host, "PUT /v1/agent/service/register", &json!({ "Name": name }).to_string(), status);
    }
    root_gets(web, "PUT /v1/agent/check/warn/service:Web?note=hush", "", 200);
    let health = |host| root_gets(host, "GET /v1/health/service/web", "", 200).text();
    wait_until("the host sees the output of its check", || ensure(health(web).contains("hush"), health(web)));
    assert!(health(other).contains("warning") && !health(other).contains("hush"), "{}", health(other));
    let check = json!({ "Name": "disk", "TTL": "1h" }).to_string();
    root_gets(other, "PUT /v1/agent/check/register", &check, 200);
    root_gets(other, "PUT /v1/agent/check/warn/disk?note=nearly-full", "", 200);
    let checks = |host| root_gets(host, &format!("GET /v1/health/node/{}", other.name), "", 200).text();
    wait_until("a host sees its own checks", || ensure(checks(other).contains("nearly-full"), checks(other)));
    assert!(checks(web).contains("disk") && !checks(web).contains("nearly-full"), "{}", checks(web));

    let session: Value = root_gets(web, "PUT /v1/session/create", r#"{"NodeChecks":[]}"#, 200).json();
    let session = session["ID"].as_str().unwrap();
    assert!(root_gets(web, &format!("PUT /v1/kv/konsul/locks/web?acquire={session}"), "", 200).is_true());
    root_gets(other, &format!("PUT /v1/session/destroy/{session}"), "", 403);

    let rollout = serde_json::to_string(&RolloutRecord { host: web.name.clone(), working: 1, rejected: None }).unwrap();
    root_gets(web, "PUT /v1/kv/konsul/restarts/web", &rollout, 200);
    let listed = root_gets(web, "GET /v1/kv/web/?recurse", "", 200);
    let watch = format!("GET /v1/kv/web/?recurse&index={}", listed.header("X-Consul-Index").unwrap());
    thread::scope(|scope| {
        scope.spawn(|| root_gets(web, &watch, "", 403));
        konsulctl::run_ok(server, &format!("nodes withdraw {} web", web.name));
    });
    root_gets(web, &format!("GET {read}"), "", 403);
    root_gets(web, &format!("PUT /v1/session/renew/{session}"), "", 404);
    root_gets(server, "GET /v1/kv/konsul/restarts/web", "", 404);
    root_gets(web, "PUT /v1/kv/worker/a", "1", 200);
    let hosts: Vec<Value> = send_as(server, &management, "GET /v1/cluster/nodes", "").json();
    assert_eq!(hosts.iter().find(|host| host["name"] == web.name.as_str()).unwrap()["apps"], json!(["worker"]));
}
