//! Links between datacenters, as clients and operators use them.

use crate::support::agents::{addresses, records};
use crate::support::datacenters::{Datacenter, hosts, ok, start_in, wait_addresses};
use crate::support::members::wait_audited;
use crate::support::{Node, Options, konsulctl, send_as};
use hickory_proto::rr::RecordType;
use konsul_api::link::LinkState;
use serde_json::json;
use std::thread;

#[track_caller]
fn assert_refused(host: &Node, line: &str, status: u16, text: &str) {
    let reply = send_as(host, "", line, "");
    assert!(reply.status == status && reply.text().contains(text), "{line} at {}: {reply}", host.name);
}

#[test]
fn clients_of_every_host_use_a_linked_datacenter_but_not_its_neighbours() {
    let cluster = hosts(Options { nodes: 4, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[3]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..2], None);
    let dc3 = Datacenter::form("dc3", &cluster.nodes[2..3], None);
    dc1.link_to(&dc2);
    dc2.link_to(&dc3);
    dc2.register("web", "192.0.2.2", "passing");
    dc3.register("web", "192.0.2.3", "passing");
    for host in dc1.hosts() {
        let get = |path: &str| ok(&host.get(path).unwrap());
        assert_eq!(get("/v1/catalog/datacenters"), json!(["dc1", "dc2"]));
        for mode in ["", "&stale", "&consistent", "&cached"] {
            assert_eq!(get(&format!("/v1/health/service/web?dc=dc2{mode}"))[0]["Node"]["Datacenter"], "dc2");
        }
        assert_eq!(get("/v1/prometheus/targets?service=web&dc=dc2")[0]["labels"]["__meta_consul_dc"], "dc2");
        for name in ["web.service.dc2.consul.", "web.service.dc2.dc.consul.", "web.node.dc2.consul."] {
            assert_eq!(addresses(host, name).unwrap(), ["192.0.2.2"], "{name}");
        }
        let targets = records(host, "_web._tcp.dc2.consul.", RecordType::SRV).unwrap();
        assert_eq!(targets, ["1 1 80 web.node.dc2.consul."]);
        for name in ["web.service.consul.", "web.service.dc3.consul."] {
            assert_eq!(addresses(host, name).unwrap(), [""; 0], "{name}");
        }
        for line in ["GET /v1/health/service/web?dc=dc3", "PUT /v1/session/create?dc=dc2"] {
            assert_refused(host, line, 500, "No path to datacenter");
        }
        assert_refused(host, "PUT /v1/kv/private?dc=dc2", 403, "the policy of the link lacks");

        let key = format!("shared/{}", host.name);
        konsulctl::run_ok(host, &format!("kv put {key} old --datacenter dc2"));
        let index = host.get(&format!("/v1/kv/{key}?dc=dc2")).unwrap().header("x-consul-index").unwrap().to_owned();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| send_as(host, "", &format!("GET /v1/kv/{key}?dc=dc2&raw&index={index}"), ""));
            let set = json!([{ "KV": { "Verb": "set", "Key": key, "Value": "bmV3" } }]);
            ok(&send_as(host, "", "PUT /v1/txn?dc=dc2", &set.to_string()));
            assert_eq!(waiting.join().unwrap().text(), "new");
        });
        assert_eq!(dc2.run(&format!("kv get {key}")), "new");
        assert_refused(host, &format!("GET /v1/kv/{key}"), 404, "");
    }
    assert_refused(dc2.server(), "GET /v1/health/service/web?dc=dc1", 500, "No path to datacenter");
    assert!(dc1.run("status").contains("to dc2 (up"));
    wait_audited(dc1.server(), "link.create", &["link to dc2"]);
    wait_audited(dc2.server(), "link.create", &["link from dc1"]);

    dc2.run("cluster unlink dc1");
    dc1.wait_link("dc2", Some(LinkState::Removed));
    assert_refused(dc1.server(), "GET /v1/health/service/web?dc=dc2&stale", 403, "has removed the link");
    dc1.run("cluster unlink dc2");
    assert_eq!(dc1.links(), []);
    wait_audited(dc1.server(), "link.remove", &["dc2"]);
}

#[test]
fn a_query_fails_over_and_never_takes_a_lost_datacenter_for_an_empty_one() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[2]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..2], None);
    dc1.create_query("web", &json!({ "Datacenters": ["unknown", "dc1", "dc2"] }));
    let is_reported = |name| {
        let problems = dc1.server().get("/v1/cluster/problems").unwrap().text();
        problems.contains(&format!("the prepared query web cannot fail over to {name}, to which there is no link"))
    };
    assert!(is_reported("dc2"));
    dc1.link_to(&dc2);
    assert_eq!(["unknown", "dc1", "dc2"].map(is_reported), [true, false, false]);
    dc2.register("web", "192.0.2.2", "passing");
    for (status, address) in [("critical", "192.0.2.2"), ("passing", "192.0.2.1"), ("critical", "192.0.2.2")] {
        dc1.register("web", "192.0.2.1", status);
        dc1.hosts().iter().for_each(|host| wait_addresses(host, "web.query.consul.", &[address]));
    }
    let stale_read = "/v1/health/service/web?dc=dc2&stale";
    for host in dc1.hosts() {
        let found = ok(&host.get("/v1/query/web/execute").unwrap());
        assert_eq!((&found["Datacenter"], &found["Failovers"]), (&json!("dc2"), &json!(1)));
        wait_addresses(host, "web.service.dc2.consul.", &["192.0.2.2"]);
        // The second read is the one that a host keeps.
        (0..2).for_each(|_| drop(ok(&host.get(stale_read).unwrap())));
    }

    dc2.server().kill9();
    dc1.wait_link("dc2", Some(LinkState::Unreachable));
    for host in dc1.hosts() {
        for line in ["GET /v1/query/web/execute", "GET /v1/health/service/web?dc=dc2", "PUT /v1/kv/shared/a?dc=dc2"] {
            assert_refused(host, line, 500, "Remote DC has no server currently reachable");
        }
        for name in ["web.query.consul.", "new.service.dc2.consul."] {
            assert_eq!(addresses(host, name), Err("SERVFAIL".to_owned()), "{name}");
        }
        assert_eq!(addresses(host, "web.service.dc2.consul.").unwrap(), ["192.0.2.2"]);
        let last = host.get(stale_read).unwrap();
        assert_eq!(ok(&last)[0]["Node"]["Address"], "192.0.2.2");
        let unchanged = format!("{stale_read}&index={}&wait=10ms", last.header("x-consul-index").unwrap());
        assert_eq!(ok(&host.get(&unchanged).unwrap()), ok(&last));
        assert_eq!(host.ready().unwrap().0, 200);
    }
    assert_eq!(dc1.server().metric("konsul_link_up", "to=\"dc2\""), Ok(0.0));

    // A watcher learns of the end of the outage. Otherwise its request would time out.
    let index = dc1.server().get(stale_read).unwrap().header("x-consul-index").unwrap().to_owned();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| send_as(dc1.server(), "", &format!("GET {stale_read}&index={index}"), ""));
        dc2.servers[0].start();
        cluster.wait_healthy_of(&dc2.servers);
        dc2.register("web", "192.0.2.22", "passing");
        ok(&waiting.join().unwrap());
    });
}

#[test]
fn a_clash_of_names_is_refused_without_using_the_token_and_a_new_name_resolves_it() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let [own, other] = [0, 1].map(|at| Datacenter::form("dc1", &cluster.nodes[at..=at], None));
    let linking = format!("cluster link {}", other.link_token());
    assert!(konsulctl::run_failing(own.server(), &linking).contains("both datacenters are called dc1"));
    assert!(konsulctl::run_failing(other.server(), &linking).contains("from this same cluster"));
    assert_eq!([own.links(), other.links()], [[], []]);

    let stranger = &cluster.nodes[2];
    start_in(stranger, "dc1");
    assert!(!konsulctl::run(stranger, &linking.replace("cluster link", "cluster join")).status.success());

    let renamed = other.server();
    renamed.terminate();
    renamed.replace_in_config("\"dc1\"", "\"dc2\"");
    renamed.start();
    cluster.wait_healthy_of(&[renamed]);
    for _repeated in 0..2 {
        assert!(own.run(&linking).contains("dc2"));
    }
    own.wait_link("dc2", Some(LinkState::Up));
}
