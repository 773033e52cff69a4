//! A link cannot exhaust the datacenter that it uses, and a client cannot exhaust the link.

use crate::support::datacenters::{Datacenter, hosts, ok};
use crate::support::wait::ensure;
use crate::support::{Node, Options, send_as, wait_until};
use konsul_api::link::LinkState;
use std::io::Write as _;
use std::net::TcpStream;
use std::ops::Range;

/// The blocking queries that one link may have on a server with `watches_max = 45000`, and those of one of its clients.
const QUERIES_OF_LINK_MAX: u32 = 9_000;
const QUERIES_OF_CLIENT_MAX: u32 = 8_000;

#[test]
#[ignore = "its queries delay the heartbeats of the link on a busy machine; scripts/test quiet runs it"]
fn neither_a_client_nor_its_link_takes_the_blocking_queries_of_others_and_the_status_reports_the_limit() {
    let cluster = hosts(Options { nodes: 3, http: "watches_max = 45000\n", ..Options::default() });
    let [server, agent] = [0, 1].map(|at| &cluster.nodes[at]);
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(agent));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[2..], None);
    // A new policy would end the queries.
    dc1.run(&format!("cluster link {}", dc2.link_token()));
    dc1.wait_link("dc2", Some(LinkState::Up));
    let missing = send_as(server, "", "GET /v1/health/service/0?dc=dc2", "");
    let index = missing.header("x-consul-index").unwrap();
    let blocking = |service: u32| format!("GET /v1/health/service/{service}?dc=dc2&index={index}");
    let watch = |host: &Node, services: Range<u32>| {
        let total = services.end;
        let open = |service| {
            let mut client = TcpStream::connect(host.http).unwrap();
            write!(client, "{} HTTP/1.1\r\nHost: dc1\r\n\r\n", blocking(service)).unwrap();
            client
        };
        let clients: Vec<TcpStream> = services.map(open).collect();
        wait_until("all queries wait in dc2", || {
            let waiting = dc2.server().metric("konsul_blocking_queries", "")?;
            ensure(waiting >= f64::from(total), waiting.to_string())
        });
        clients
    };
    let assert_refused = |host: &Node, text: &str| {
        let refused = send_as(host, "", &blocking(QUERIES_OF_LINK_MAX), "");
        assert!(refused.status == 429 && refused.text().contains(text), "{refused}");
    };
    let _of_server = watch(server, 0..QUERIES_OF_CLIENT_MAX);
    assert_refused(server, "this host already has");
    wait_until("the status reports the limit", || {
        let problems = send_as(server, "", "GET /v1/cluster/problems", "").text();
        ensure(problems.contains("refuses remote requests of clients"), problems)
    });
    let _of_agent = watch(agent, QUERIES_OF_CLIENT_MAX..QUERIES_OF_LINK_MAX);
    assert_refused(agent, "the link from dc1 already has");
    ok(&send_as(server, "", "GET /v1/catalog/nodes?dc=dc2", ""));
    ok(&send_as(dc2.server(), "", "PUT /v1/kv/a", ""));
    dc1.wait_link("dc2", Some(LinkState::Up));
}
