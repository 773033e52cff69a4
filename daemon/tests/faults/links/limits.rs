//! A link cannot exhaust the datacenter that it uses.

use crate::support::datacenters::{Datacenter, hosts, ok};
use crate::support::wait::ensure;
use crate::support::{Options, send_as, wait_until};
use konsul_api::link::LinkState;
use std::io::Write as _;
use std::net::TcpStream;

/// The blocking queries that one link may have on a server.
const BLOCKING_QUERIES_MAX: u32 = 4096;

#[test]
fn a_link_at_its_limit_of_blocking_queries_stays_up_and_leaves_room_for_other_requests() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], None);
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..], None);
    // A new policy would end the queries.
    dc1.run(&format!("cluster link {}", dc2.link_token()));
    let missing = send_as(dc1.server(), "", "GET /v1/health/service/0?dc=dc2", "");
    let index = missing.header("x-consul-index").unwrap();
    let blocking = |service: u32| format!("GET /v1/health/service/{service}?dc=dc2&index={index}");
    let wait_for_service = |service| {
        let mut client = TcpStream::connect(dc1.server().http).unwrap();
        write!(client, "{} HTTP/1.1\r\nHost: dc1\r\n\r\n", blocking(service)).unwrap();
        client
    };
    let _waiting: Vec<TcpStream> = (0..BLOCKING_QUERIES_MAX).map(wait_for_service).collect();
    wait_until("all queries wait in dc2", || {
        let waiting = dc2.server().metric("konsul_blocking_queries", "")?;
        ensure(waiting >= f64::from(BLOCKING_QUERIES_MAX), waiting.to_string())
    });
    let refused = send_as(dc1.server(), "", &blocking(BLOCKING_QUERIES_MAX), "");
    assert_eq!(refused.status, 429, "{refused}");
    ok(&send_as(dc1.server(), "", "GET /v1/catalog/nodes?dc=dc2", ""));
    ok(&send_as(dc2.server(), "", "PUT /v1/kv/a", ""));
    dc1.wait_link("dc2", Some(LinkState::Up));
}
