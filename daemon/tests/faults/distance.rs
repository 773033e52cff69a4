//! Distant voters need no setting. `KONSUL_TEST_IDLE_SECONDS` is the time for which each distance is observed.

use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Options, Timing, konsulctl, send_as, wait_until};
use konsul_api::problems::Problems;
use konsul_api::session::SessionCreated;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// Relays connections, and delays both directions by half a round trip. Not every kernel can delay packets.
pub(crate) async fn relay(listener: TcpListener, to: SocketAddr, round_trip: watch::Receiver<Duration>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let round_trip = round_trip.clone();
        tokio::spawn(async move {
            let mut server = TcpStream::connect(to).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            let [(from_client, to_client), (from_server, to_server)] = [client.split(), server.split()];
            tokio::try_join!(copy(from_client, to_server, &round_trip), copy(from_server, to_client, &round_trip))
        });
    }
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, round_trip: &watch::Receiver<Duration>) -> io::Result<()> {
    let (sender, mut in_transit) = mpsc::channel(256);
    let receive = async move {
        let mut buffer = vec![0; 16 << 10];
        while let length @ 1.. = from.read(&mut buffer).await? {
            let due = Instant::now() + *round_trip.borrow() / 2;
            sender.send((due, buffer[..length].to_vec())).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let deliver = async move {
        while let Some((due, bytes)) = in_transit.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, deliver).map(drop)
}

/// Starts three servers behind relays. Also returns the round-trip time of the connections that each server accepts.
fn start_behind_relays(relays: &Runtime, round_trip: Duration) -> (Cluster, [watch::Sender<Duration>; 3]) {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 3, formation, timing: Timing::Lan, ..Options::default() });
    let round_trips = [(); 3].map(|()| watch::Sender::new(round_trip));
    for (node, round_trip) in cluster.nodes.iter().zip(&round_trips) {
        let listener = relays.block_on(TcpListener::bind((node.http.ip(), 8301))).unwrap();
        node.replace_in_config("[peer]\n", &format!("[peer]\nadvertise = \"{}\"\n", listener.local_addr().unwrap()));
        relays.spawn(relay(listener, SocketAddr::new(node.http.ip(), 8300), round_trip.subscribe()));
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    (cluster, round_trips)
}

fn assert_stable(round_trip: Duration) {
    let relays = Runtime::new().unwrap();
    let (cluster, _round_trips) = start_behind_relays(&relays, round_trip);
    let follower = &cluster.nodes[cluster.followers()[0]];
    let session = wait_until("a session that depends on the health of its host", || {
        let reply = send_as(follower, "", "PUT /v1/session/create", "{}");
        ensure(reply.status == 200, reply.to_string()).map(|()| reply.json::<SessionCreated>().id)
    });
    let term = cluster.wait_healthy().node.term;
    let idle_s = std::env::var("KONSUL_TEST_IDLE_SECONDS").map_or(10, |seconds| seconds.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(idle_s);
    for node in cluster.nodes.iter().cycle().take_while(|_| Instant::now() < end) {
        let found: Problems = send_as(node, "", "GET /v1/cluster/problems?stale", "").json();
        assert_eq!(found.count, 0, "{}: {}", node.name, found.headline);
    }
    assert_eq!(cluster.wait_healthy().node.term, term);
    assert_eq!(send_as(follower, "", &format!("PUT /v1/session/renew/{session}"), "").status, 200);
}

#[test]
fn voters_70_ms_apart_keep_their_leader_and_their_sessions() {
    assert_stable(Duration::from_millis(70));
}

#[test]
fn voters_150_ms_apart_keep_their_leader_and_their_sessions() {
    assert_stable(Duration::from_millis(150));
}

#[test]
fn a_follower_serves_reads_and_renewals_while_its_requests_to_the_leader_take_three_leases() {
    let relays = Runtime::new().unwrap();
    let (cluster, round_trips) = start_behind_relays(&relays, Duration::ZERO);
    let follower = &cluster.nodes[cluster.followers()[0]];
    let succeed = |request: &str, body: &str| {
        wait_until(request, || {
            let reply = send_as(follower, "", request, body);
            ensure(reply.status == 200, reply.to_string()).map(|()| reply)
        })
    };
    let session = succeed("PUT /v1/session/create", r#"{"TTL":"600s","NodeChecks":[]}"#).json::<SessionCreated>().id;
    // The heartbeats use connections that the leader opens, so they are not delayed.
    round_trips[cluster.leader()].send_replace(Duration::from_millis(1_050));
    succeed(&format!("GET /v1/session/info/{session}"), "");
    succeed(&format!("PUT /v1/session/renew/{session}"), "");
}
