//! Links through a single address that passes each connection to the next server.

use crate::support::datacenters::{Datacenter, SHARED_KEYS_RULE, hosts, ok};
use crate::support::net::{self, Net};
use crate::support::wait::ensure;
use crate::support::{Options, send_as, skip, wait_until};
use konsul_api::link::{DEFAULT_LINK_POLICY, LinkState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// A load balancer without health checks.
struct Gateway {
    /// The bytes that the servers have sent.
    sent_bytes: Arc<AtomicUsize>,
    _runtime: Runtime,
}

impl Gateway {
    /// Links `own` to `other` through a gateway at this address.
    fn link(own: &Datacenter<'_>, other: &Datacenter<'_>, address: IpAddr) -> Gateway {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind((address, 0))).unwrap();
        let via = listener.local_addr().unwrap();
        let servers: Vec<_> = other.servers.iter().map(|server| SocketAddr::new(server.http.ip(), 8300)).collect();
        let sent_bytes = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&sent_bytes);
        runtime.spawn(async move {
            for server in servers.into_iter().cycle() {
                let (client, _) = listener.accept().await.unwrap();
                tokio::spawn(relay(client, server, Arc::clone(&counter)));
            }
        });
        own.run(&format!("cluster link {} --via {via}", other.link_token()));
        other.set_link_policy(own.name, &format!("{DEFAULT_LINK_POLICY}{SHARED_KEYS_RULE}"));
        own.wait_link(other.name, Some(LinkState::Up));
        Gateway { sent_bytes, _runtime: runtime }
    }
}

async fn relay(mut client: TcpStream, server: SocketAddr, sent_bytes: Arc<AtomicUsize>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let responses = async {
        let mut buffer = vec![0; 16 << 10];
        while let length @ 1.. = from_server.read(&mut buffer).await? {
            sent_bytes.fetch_add(length, Ordering::Relaxed);
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        requests = tokio::io::copy(&mut from_client, &mut to_server) => requests.map(drop),
        responses = responses => responses,
    }
}

#[test]
fn a_link_through_one_address_leaves_each_server_that_has_no_leader() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = hosts(Options { nodes: 4, net: true, ..Options::default() });
    let dc2 = Datacenter::form("dc2", &cluster.nodes[..3], None);
    let dc1 = Datacenter::form("dc1", &cluster.nodes[3..], None);
    cluster.wait_healthy_of(&dc2.servers);
    let _gateway = Gateway::link(&dc1, &dc2, Net::test_address());
    for (apart, number) in dc2.servers.iter().zip(1..) {
        let ways: Vec<_> = (1..=3).flat_map(|other| [(number, other), (other, number)]).collect();
        cluster.net().cut(&ways);
        wait_until("the server has no leader", || {
            let leader = send_as(apart, "", "GET /v1/status/leader", "");
            ensure(leader.text().trim() == "\"\"", leader.to_string())
        });
        wait_until("dc1 uses another server", || {
            let reply = send_as(dc1.server(), "", "GET /v1/catalog/nodes?dc=dc2&consistent", "");
            ensure(reply.status == 200, reply.to_string())
        });
        cluster.net().heal();
        cluster.wait_healthy_of(&dc2.servers);
    }
}

#[test]
fn a_list_crosses_a_link_compressed_also_if_it_is_too_large_for_a_difference() {
    // Differences are then limited to 2 MiB.
    let cluster = hosts(Options { nodes: 3, http: "buffer_bytes_max = \"16MiB\"\n", ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[1]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[2..], None);
    let gateway = Gateway::link(&dc1, &dc2, dc2.server().http.ip());
    for number in 0..25 {
        ok(&send_as(dc2.server(), "", &format!("PUT /v1/kv/shared/{number}"), &"a line of text\n".repeat(10_000)));
    }
    for prefix in ["shared/", "shared/2", "shared/24"] {
        let read = format!("GET /v1/kv/{prefix}?recurse&dc=dc2");
        let expected = send_as(dc2.server(), "", &read, "").text();
        for host in dc1.hosts() {
            let before = gateway.sent_bytes.load(Ordering::Relaxed);
            assert!(send_as(host, "", &read, "").text() == expected, "{read} at {}", host.name);
            let sent = gateway.sent_bytes.load(Ordering::Relaxed) - before;
            assert!(sent < expected.len() / 10, "{read} at {}: {sent} of {} bytes", host.name, expected.len());
        }
    }
}
