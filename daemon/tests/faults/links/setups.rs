//! Links between clusters that differ from those of the guide.

use crate::support::agents::{addresses, token_of};
use crate::support::datacenters::{Datacenter, create_token, hosts, ok};
use crate::support::wait::ensure;
use crate::support::{Cluster, Options, konsulctl, net, send_as, skip, wait_until};
use bytes::Bytes;
use hyper::Method;
use konsul_api::link::LinkState;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::AgentTls;
use konsuld::cluster::{agent_entry, token::Token};
use konsuld::upstream::{Upstream, build_request};
use serde_json::json;

fn with_static_peers(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 2, http, ..Options::static_peers() })
}

fn rename(cluster: &Cluster, datacenter: &mut Datacenter<'_>, name: &'static str) {
    let server = datacenter.server();
    server.terminate();
    server.replace_in_config(&format!("\"{}\"", datacenter.name), &format!("\"{name}\""));
    server.start();
    cluster.wait_healthy_of(&[server]);
    datacenter.name = name;
}

#[test]
fn clusters_are_linked_whatever_cas_their_certificates_come_from() {
    let with_files = [with_static_peers(""), with_static_peers("datacenter = \"dc2\"\n")];
    let [dc1, dc2] = [("dc1", 0), ("dc2", 1)].map(|(name, at)| Datacenter {
        name,
        servers: with_files[at].nodes.iter().collect(),
        agent: None,
    });
    let without_files = hosts(Options { nodes: 1, ..Options::default() });
    let dc3 = Datacenter::form("dc3", &without_files.nodes, None);
    for (own, other) in [(&dc1, &dc2), (&dc2, &dc3), (&dc3, &dc1)] {
        own.link_to(other);
        own.run(&format!("kv put shared/a 1 --datacenter {}", other.name));
    }
}

/// Otherwise an agent could do without the certificate that the operator requires.
#[test]
fn the_key_of_an_agent_is_unknown_in_the_protocol_of_links() {
    let cluster = hosts(Options { nodes: 1, ..Options::default() });
    let token = Token::parse(&token_of(Datacenter::form("dc1", &cluster.nodes, None).server())).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let identity = runtime.block_on(agent_entry::try_join(&token, "web7", None, &cluster.dir.join("web7"))).unwrap();
    let tls = AgentTls::new(&identity.key_pem, "web7").unwrap();
    let statuses = [tls.clone(), tls.between_datacenters()].map(|tls| {
        let upstream =
            Upstream::new(tls, identity.pin, identity.servers.clone(), TaskTracker::new(), runtime.handle().clone());
        let request = build_request(Method::GET, "/v1/catalog/nodes", Bytes::new()).unwrap();
        runtime.block_on(upstream.send_own_request(request)).unwrap().status().as_u16()
    });
    assert_eq!(statuses, [200, 410]);
}

#[test]
fn a_renamed_cluster_keeps_its_policy_and_reports_a_name_that_a_link_has() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let mut own = Datacenter::form("dc1", &cluster.nodes[..1], None);
    let other = Datacenter::form("dc2", &cluster.nodes[1..], None);
    own.link_to(&other);
    rename(&cluster, &mut own, "dc2");
    own.wait_link("dc2", Some(LinkState::Renamed));

    rename(&cluster, &mut own, "east");
    let linking = format!("cluster link {}", other.link_token());
    own.run(&linking);
    own.run("kv put shared/a 1 --datacenter dc2");
    assert_eq!(other.links().into_iter().map(|link| link.datacenter).collect::<Vec<_>>(), ["east"]);
    assert!(konsulctl::run_failing(own.server(), &format!("{linking} --via 192.0.2.1:8300")).contains("a new token"));
}

#[test]
fn a_link_to_a_name_that_cannot_resolve_is_refused_and_a_link_with_any_name_can_be_removed() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], None);
    let dots = Datacenter::form("..", &cluster.nodes[1..], None);
    dots.server().wait_log(&["other clusters cannot link to it"]);
    let refused = konsulctl::run_failing(dc1.server(), &format!("cluster link {}", dots.link_token()));
    assert!(refused.contains("cannot be the name of a linked datacenter"), "{refused}");
    assert_eq!(dots.links(), []);

    dots.link_to(&dc1);
    dc1.run("cluster unlink ..");
    assert_eq!(dc1.links(), []);
}

#[test]
fn an_alias_and_a_failover_keep_their_meaning_in_the_other_datacenter() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], None);
    let west = Datacenter::form("West", &cluster.nodes[1..], None);
    dc1.link_to(&west);
    dc1.register("web", "192.0.2.1", "passing");
    west.register("web", "192.0.2.2", "passing");
    west.register("alias", "web.service.consul", "passing");
    dc1.create_query("alias", &json!({ "Datacenters": ["west"] }));
    for name in ["alias.service.west.consul.", "alias.query.consul."] {
        let found = addresses(dc1.server(), name).unwrap().join(" ").to_lowercase();
        assert_eq!(found, "web.service.west.consul. 192.0.2.2", "{name}");
    }
}

#[test]
fn watch_mode_records_what_a_token_lacks_in_another_datacenter() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], None);
    dc1.link_to(&Datacenter::form("dc2", &cluster.nodes[1..], None));
    let (server, root) = (dc1.server(), dc1.enable_acl("--watch --anonymous none"));
    let only_here = json!({ "Rules": r#"key_prefix "" { policy = "write" }"#, "Datacenters": ["dc1"] });
    let (accessor, secret) = create_token(server, &root, only_here, json!({}));
    let write = || send_as(server, &secret, "PUT /v1/kv/shared/a?dc=dc2", "");
    ok(&write());
    ok(&server.get("/v1/health/service/web?dc=dc2").unwrap());
    addresses(server, "db.service.dc2.consul.").unwrap();
    let recorded = dc1.run("acl refusals --json");
    for missing in ["key:write shared/a", "service:read web", "service_prefix:read"] {
        assert!(recorded.contains(missing), "{missing}: {recorded}");
    }
    dc1.run("acl enable");
    assert!(write().text().contains(&accessor));
}

#[test]
fn an_agent_does_not_take_the_contact_to_its_server_for_that_to_another_datacenter() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let (dc1, agent) = (Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[2])), &cluster.nodes[2]);
    dc1.link_to(&Datacenter::form("dc2", &cluster.nodes[1..2], None));
    let forwarded = || dc1.server().metric("konsul_link_requests_total", "").unwrap_or_default();
    // A response that the agent kept current would take no further request.
    for _ in 0..10 {
        let before = forwarded();
        ok(&agent.get("/v1/catalog/nodes?dc=dc2&stale&max_stale=2s").unwrap());
        assert!(forwarded() > before);
    }
}

#[test]
fn during_an_outage_another_server_takes_no_client_of_an_agent_back_to_older_data() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = hosts(Options { nodes: 4, net: true, ..Options::default() });
    let agent = &cluster.nodes[2];
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..2], Some(agent));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[3..], None);
    dc1.link_to(&dc2);
    let leave_server = |number: usize| {
        cluster.net().heal();
        cluster.net().cut(&[(3, number), (number, 3)]);
        wait_until("the agent uses the other server", || {
            let reply = agent.get("/v1/catalog/nodes?consistent").map_err(|error| error.to_string())?;
            ensure(reply.status == 200, reply.to_string())
        });
    };
    let read = "GET /v1/catalog/service/web?dc=dc2&stale";
    let assert_address = |address: &str| {
        assert_eq!(ok(&send_as(agent, "", read, ""))[0]["Address"], address);
        assert_eq!(addresses(agent, "web.service.dc2.consul.").unwrap(), [address]);
    };
    for (server, address) in [(2, "192.0.2.1"), (1, "192.0.2.2")] {
        leave_server(server);
        dc2.register("web", address, "passing");
        assert_address(address);
    }
    let seen = send_as(agent, "", read, "").header("x-consul-index").unwrap().to_owned();
    dc2.server().kill9();
    dc1.wait_link("dc2", Some(LinkState::Unreachable));
    leave_server(2);
    assert_address("192.0.2.2");
    assert_eq!(send_as(&cluster.nodes[0], "", &format!("{read}&index={seen}"), "").status, 500);
}

#[test]
fn a_stale_list_on_an_agent_grows_with_the_policy_of_the_link() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let agent = &cluster.nodes[1];
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(agent));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[2..], None);
    dc1.link_to(&dc2);
    dc2.run("kv put shared/a 1");
    dc2.run("kv put shared/b 2");
    for (rule, expected) in [(r#"key "shared/a""#, 1), (r#"key_prefix "shared/""#, 2)] {
        dc2.set_link_policy("dc1", &format!(r#"{rule} {{ policy = "read" }}"#));
        let keys = ok(&send_as(agent, "", "GET /v1/kv/shared/?recurse&dc=dc2&stale", ""));
        assert_eq!(keys.as_array().unwrap().len(), expected);
    }
}
