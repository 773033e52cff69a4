//! A leader counts the silence of others through short lapses of its majority, and not through long ones. A stopping server does not lead.

use super::{attempt, put_repeatedly};
use crate::support::agents::{self, wait_status};
use crate::support::repeated::Repeated;
use crate::support::{Cluster, Node, Options, Timing, wait_until};
use konsul_api::session::SessionCreated;
use rustix::process::Signal;
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

/// Longer than a session with the shortest TTL lasts, and than an agent may be silent.
const LONG_LAPSE: Duration = Duration::from_secs(22);
/// Longer than a lease, and too short for an election.
const SHORT_LAPSE: Duration = Duration::from_millis(450);

/// Creates a session that ends with its TTL, or when the agent turns critical. Returns its id.
fn create_session(server: &Node, agent: &Node) -> String {
    wait_status(server, agent, "serfHealth", "passing");
    let created = wait_until("a session", || attempt(agent, "PUT", "/v1/session/create", br#"{"TTL":"10s"}"#));
    serde_json::from_str::<SessionCreated>(&created).unwrap().id
}

#[test]
fn a_dead_agent_turns_critical_although_the_leader_loses_its_majority_again_and_again() {
    let cluster = Arc::new(agents::with_agent(Options { nodes: 2, timing: Timing::Lan, ..Options::default() }));
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    wait_status(&cluster.nodes[leader], &cluster.spare[0], "serfHealth", "passing");
    let shared = Arc::clone(&cluster);
    let _lapses = Repeated::start(Duration::from_millis(2_500), move || {
        shared.nodes[follower].pause();
        sleep(SHORT_LAPSE);
        shared.nodes[follower].resume();
    });
    cluster.spare[0].kill9();
    wait_status(&cluster.nodes[leader], &cluster.spare[0], "serfHealth", "critical");
}

/// Interrupts the leader of this many servers, while its agent is paused. Afterwards, the session of that agent has to exist for longer
/// than the leader needs to end it.
fn assert_session_survives(servers: usize, interrupt: fn(&Cluster)) {
    let cluster = agents::with_agent(Options { nodes: servers, timing: Timing::Lan, ..Options::default() });
    let (leader, agent) = (&cluster.nodes[cluster.leader()], &cluster.spare[0]);
    let session = create_session(leader, agent);
    agent.pause();
    interrupt(&cluster);
    wait_until("a write", || attempt(leader, "PUT", "/v1/kv/a", b""));
    // Neither the agent nor a renewal may come before the next rounds of the leader.
    sleep(Duration::from_secs(2));
    agent.resume();
    let _renewals = put_repeatedly(leader, Duration::from_secs(1), format!("/v1/session/renew/{session}"), b"");
    agents::wait_ready(agent);
    let info =
        wait_until("the session is read", || attempt(leader, "GET", &format!("/v1/session/info/{session}"), b""));
    assert!(info.contains(&session), "it has ended");
}

#[test]
fn a_leader_that_was_paused_for_long_ends_no_session() {
    assert_session_survives(1, |cluster| {
        cluster.nodes[0].pause();
        sleep(LONG_LAPSE);
        cluster.nodes[0].resume();
    });
}

#[test]
fn a_leader_that_had_no_majority_for_long_ends_no_session() {
    assert_session_survives(2, |cluster| {
        let follower = &cluster.nodes[cluster.followers()[0]];
        follower.kill9();
        sleep(LONG_LAPSE);
        follower.start();
    });
}

#[test]
fn a_stopping_server_does_not_campaign_although_only_it_could_win() {
    let cluster = Cluster::start_lan(3);
    let leader = &cluster.nodes[cluster.leader()];
    let [stopping, behind] = [0, 1].map(|at| &cluster.nodes[cluster.followers()[at]]);
    behind.kill9();
    wait_until("a write", || attempt(stopping, "PUT", "/v1/kv/a", b""));
    // This request delays the end of the process.
    let mut unfinished = TcpStream::connect(stopping.http).unwrap();
    unfinished.write_all(b"PUT /v1/kv/b HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\nv").unwrap();
    wait_until("a later write", || attempt(stopping, "PUT", "/v1/kv/a", b""));
    let earlier_bytes = stopping.log_text().len();
    leader.kill9();
    stopping.signal(Signal::TERM);
    behind.start();
    stopping.wait_exit();
    let log = stopping.log_text().split_off(earlier_bytes);
    assert!(!log.contains("Leader") && !log.contains("Candidate"), "{log}");
}
