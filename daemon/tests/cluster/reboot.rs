//! The reboot lock, and the withdrawal of a host from DNS. The tests send the requests of `konsulctl reboot` themselves, and restart a
//! process in place of a host. `packaging/tests/reboots.bats` reboots hosts.

use crate::support::agents::{NAME, WEB, addresses, agents, register, wait_addresses, wait_ready, wait_status};
use crate::support::wait::ensure;
use crate::support::{Node, konsulctl, send_as, send_without_sudo, wait_until};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

/// Sends a request as an administrator of the host, and returns the status and the body.
fn send(host: &Node, method: &str, path: &str) -> (u16, Value) {
    let mut stream = UnixStream::connect(host.data_dir.join("admin.sock")).unwrap();
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}

/// Repeats a request during an election, as `konsulctl reboot` does.
fn send_ok(host: &Node, method: &str, path: &str) -> Value {
    wait_until(&format!("{} answers {method} {path}", host.name), || {
        let (status, body) = send(host, method, &format!("/v1/internal/reboot/{path}"));
        ensure(status == 200, format!("{status} {body}")).map(|()| body)
    })
}

/// Asks for the reboot lock, and returns the obstacle.
pub(super) fn take_turn(host: &Node, limit_ms: u64) -> Option<String> {
    send_ok(host, "POST", &format!("turn?boot=first&limit={limit_ms}"))["obstacle"].as_str().map(str::to_owned)
}

pub(super) const HOUR_MS: u64 = 3_600_000;

fn register_web(host: &Node, status: &str) {
    let check = json!({ "CheckID": "web", "TTL": "1h", "Status": status });
    register(host, &json!({ "Name": "web", "Address": WEB, "Check": check }));
}

fn report_web(host: &Node, result: &str) {
    wait_until("the result is accepted", || {
        let reply = send_as(host, "", &format!("PUT /v1/agent/check/{result}/web"), "");
        ensure(reply.status == 200, reply.to_string())
    });
}

fn wait_headline(server: &Node, expected: &str) -> Value {
    wait_until(expected, || {
        let (_, found) = send(server, "GET", "/v1/cluster/problems");
        ensure(found["headline"].as_str().is_some_and(|text| text.starts_with(expected)), found.to_string())
            .map(|()| found)
    })
}

/// Waits until DNS, the passing instances and the prepared query `web` all have exactly these addresses.
fn wait_found(client: &Node, expected: &[&str]) {
    wait_addresses(client, expected);
    for (path, pointer) in [("health/service/web?passing", ""), ("query/web/execute", "/Nodes")] {
        wait_until(&format!("{path} has {expected:?}"), || {
            let (_, body) = send(client, "GET", &format!("/v1/{path}"));
            let found = body.pointer(pointer).and_then(Value::as_array).ok_or_else(|| body.to_string())?;
            ensure(found.iter().map(|it| &it["Service"]["Address"]).eq(expected), body.to_string())
        });
    }
}

/// Waits until the output of a command contains this text.
fn wait_output(host: &Node, command: &str, expected: &str) {
    wait_until(&format!("{command} prints {expected:?}"), || {
        let output = konsulctl::run(host, command);
        ensure(String::from_utf8_lossy(&output.stdout).contains(expected), format!("{output:?}"))
    });
}

#[test]
fn a_host_that_shuts_down_leaves_dns_if_another_replaces_it_and_keeps_its_sessions() {
    const OTHER: &str = "10.7.7.8";
    let cluster = agents(1, 2);
    let [server, agent, client] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    register(client, &json!({ "Name": "web", "Address": OTHER, "Check": { "CheckID": "web", "TTL": "1h" } }));
    let query = json!({ "Name": "web", "Service": { "Service": "web" } });
    assert_eq!(send_as(server, "", "POST /v1/query", &query.to_string()).status, 200);
    for host in [agent, server] {
        register_web(host, "passing");
        wait_found(client, &[WEB]);
        let session =
            send_as(host, "", "PUT /v1/session/create", "{}").json::<Value>()["ID"].as_str().unwrap().to_owned();
        assert_eq!(send_without_sudo(host, "PUT /v1/internal/reboot/drain", "").status, 403);
        assert_ne!(send_ok(host, "PUT", "drain")["instances"], 0);
        let steps: [(_, _, &[&str]); 5] = [
            (client, "pass", &[OTHER]),
            (client, "fail", &[WEB]),
            (host, "fail", &[]),
            (host, "pass", &[WEB]),
            (client, "pass", &[OTHER]),
        ];
        for (reporter, result, expected) in steps {
            report_web(reporter, result);
            wait_found(client, expected);
        }
        assert_eq!(send(host, "PUT", "/v1/agent/reload").0, 200);
        assert_eq!(send_as(host, "", &format!("PUT /v1/session/renew/{session}"), "").status, 200);
        wait_status(server, host, "_shutdown", "critical");
        host.terminate();
        host.start();
        wait_until("the host is back in DNS", || ensure(addresses(client, NAME)?.len() == 2, "not yet"));
        report_web(host, "fail");
        report_web(client, "fail");
        wait_found(client, &[]);
    }
}

#[test]
fn a_reboot_waits_for_rollouts_and_jobs_and_the_timer_also_for_maintenance_and_a_majority() {
    let cluster = agents(1, 2);
    let [server, host, third] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    let obstacle_of_timer = || send_ok(host, "GET", "turn?automatic")["obstacle"].as_str().map(str::to_owned);
    for (node, status, role) in [(host, "passing", "primary"), (server, "passing", "replica"), (third, "critical", "")]
    {
        let check = json!({ "CheckID": "web", "TTL": "1h", "Status": status });
        register(node, &json!({ "Name": "web", "Tags": [role], "Check": check }));
    }
    wait_output(host, "reboot --dry-run", "without it\nA reboot of this host interrupts: primary.web\n");
    assert_eq!(obstacle_of_timer().unwrap(), "an instance fails, and at most half would keep running for: web");
    report_web(third, "pass");
    assert_eq!(obstacle_of_timer(), None);

    konsulctl::run_ok(host, "maintenance on web");
    assert!(obstacle_of_timer().unwrap().ends_with("is in maintenance"));
    wait_output(host, "reboot --dry-run", "yes: ");
    konsulctl::run_ok(host, "maintenance off web");

    konsulctl::run_ok(server, r#"kv put konsul/restarts/Web {"host":"n9","working":1}"#);
    assert!(take_turn(host, HOUR_MS).unwrap().starts_with("n9 holds the rollout lock until web works there"));
    konsulctl::run_ok(server, "kv delete konsul/restarts/Web");

    let session: Value = send_as(host, "", "PUT /v1/session/create", "{}").json();
    let acquire = format!("PUT /v1/kv/jobs/report?acquire={}", session["ID"].as_str().unwrap());
    assert_eq!(send_as(host, "", &acquire, r#"{"host":"h","started":"2026-01-01T00:00:00Z"}"#).status, 200);
    assert_eq!(take_turn(host, HOUR_MS).unwrap(), format!("the job jobs/report is running on {}", host.name));
    assert_eq!(take_turn(third, HOUR_MS), None);
}

#[test]
fn one_host_has_the_turn_until_it_works_again_through_a_power_cut_and_a_change_of_leader() {
    let cluster = agents(3, 2);
    let hosts: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    hosts.iter().for_each(|host| register_web(host, "passing"));
    let obstacles: Vec<_> = std::thread::scope(|scope| {
        let asking: Vec<_> = cluster.spare.iter().map(|host| scope.spawn(|| take_turn(host, HOUR_MS))).collect();
        asking.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let winner = obstacles.iter().position(Option::is_none).unwrap();
    let [holder, next] = [&cluster.spare[winner], &cluster.spare[1 - winner]];
    let refusal = Some(format!("{} is rebooting", holder.name));
    assert_eq!(obstacles[1 - winner], refusal);
    let leader = &cluster.nodes[cluster.leader()];
    assert_eq!(take_turn(leader, HOUR_MS), refusal);
    let (status, body) = send(leader, "POST", "/v1/cluster/restart-turn");
    assert!(status == 409 && body.to_string().contains("is rebooting"), "{status} {body}");

    holder.kill9();
    leader.terminate();
    leader.start();
    cluster.wait_healthy();
    wait_status(leader, holder, "serfHealth", "critical");
    let found = wait_headline(leader, &format!("Everything works; {} is rebooting", holder.name));
    assert_eq!(found["count"], 0);
    assert_eq!(take_turn(next, HOUR_MS), refusal);

    holder.start();
    wait_ready(holder);
    send_ok(holder, "PUT", "boot?boot=second");
    wait_until("the next host gets the turn", || take_turn(next, HOUR_MS).map_or(Ok(()), Err));
    wait_until("the audit has the reboot", || {
        let audit = konsulctl::run_ok(leader, "audit");
        ensure(audit.contains("reboot.begin") && audit.contains("reboot.end"), audit)
    });

    // A voter stops counting when it takes the lock, and also when it shuts down without it.
    let [leaving, asking] = [&cluster.nodes[0], &cluster.nodes[1]];
    let refusal = format!("but 2 are needed; shutting down: {}", leaving.name);
    konsulctl::run_ok(leader, &format!("reboot --cancel {}", next.name));
    assert_eq!(take_turn(leaving, HOUR_MS), None);
    wait_output(asking, "cluster can-restart", &refusal);
    konsulctl::run_ok(leader, &format!("reboot --cancel {}", leaving.name));
    wait_output(asking, "cluster can-restart", "yes: ");
    send_ok(leaving, "PUT", "drain");
    wait_output(asking, "cluster can-restart", &refusal);
}

#[test]
fn a_host_whose_service_stays_broken_keeps_the_turn_until_it_is_cancelled_or_removed() {
    let cluster = agents(1, 2);
    let [server, holder, next] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    register_web(holder, "passing");
    register_web(next, "critical");
    register(holder, &json!({ "Name": "db" }));
    let blocked = konsulctl::run(holder, "reboot --dry-run");
    assert_eq!(blocked.status.code(), Some(3));
    let expected = "no: no instance on another host passes for: web\nA reboot of this host interrupts: db, web\n";
    assert_eq!(String::from_utf8_lossy(&blocked.stdout), expected);
    assert!(konsulctl::run_ok(holder, "cluster can-restart").ends_with("interrupts: db, web"));
    assert!(take_turn(holder, 0).is_some());
    assert!(konsulctl::run_ok(next, "reboot --dry-run").starts_with("yes"), "a blocked host does not hold the turn");

    report_web(next, "pass");
    assert_eq!(take_turn(holder, 0), None);
    report_web(holder, "fail");
    send_ok(holder, "PUT", "boot?boot=first");
    wait_headline(server, &format!("{} has not returned from its reboot", holder.name));
    send_ok(holder, "PUT", "boot?boot=second");
    let found = wait_headline(server, &format!("{} has not recovered from its reboot", holder.name));
    let repeated = send_ok(holder, "POST", "turn?boot=second&limit=0&automatic");
    assert_eq!(repeated["obstacle"], format!("{} has not recovered from its previous reboot", holder.name));
    assert_eq!(found["problems"][0]["cause"], "worked before, and does not now: the service web");
    assert_eq!(found["problems"][1]["explained_by"], found["problems"][0]["id"]);

    // No host needs a token, and an agent acts only for itself.
    konsulctl::run_ok(server, "acl enable");
    let cancel = format!("reboot --cancel {}", holder.name);
    assert!(konsulctl::run_failing(next, &cancel).contains("only administrators of a server"));
    assert!(take_turn(server, 0).is_some_and(|obstacle| obstacle.contains("overdue")));
    assert!(konsulctl::run_ok(server, &cancel).contains("no longer holds the reboot lock"));
    assert_eq!(take_turn(holder, 0), None);
    konsulctl::run_ok(holder, "cluster leave");
    assert_eq!(take_turn(server, 0), None);
}
