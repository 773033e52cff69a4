//! What has to hold during every fault of a minority: the others accept writes, an agent serves its clients, and no node hides that clients fail.

use super::wait::{ensure, wait_until, wait_within};
use super::{Cluster, Http, Node};
use konsul_api::problems::Problems;
use std::time::Duration;

/// How long clients may fail before the headline has to admit it.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one attempt, because a faulty node may never answer.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE: &str = "probe";

impl Cluster {
    /// Checks the invariants while the nodes at these positions have a fault, and all others are healthy.
    pub(crate) fn assert_invariants(&self, faulty: &[usize]) {
        let mut healthy = self.nodes_except(faulty);
        let faulty: Vec<&Node> = faulty.iter().map(|at| &self.nodes[*at]).collect();
        assert!(healthy.len() > faulty.len(), "the invariants need a healthy majority");
        for node in &healthy {
            wait_until(&format!("a majority is healthy, so {} accepts a write", node.name), || accepts_write(node));
        }
        let agent = self.spare.first().expect("the invariants need an agent");
        wait_until("a majority is healthy, so the agent serves its clients", || serves(agent));
        healthy.push(agent);
        wait_within(DETECTION_TIMEOUT, "all clients are served, or the headline names a problem", || {
            is_problem_reported(&healthy, &faulty).or_else(|hidden| {
                faulty.iter().try_for_each(|node| serves(node)).map_err(|failure| format!("{failure}, but {hidden}"))
            })
        });
    }

    /// Returns all nodes except those at these positions.
    pub(crate) fn nodes_except(&self, away: &[usize]) -> Vec<&Node> {
        self.nodes.iter().enumerate().filter(|(at, _)| !away.contains(at)).map(|(_, node)| node).collect()
    }
}

fn accepts_write(node: &Node) -> Result<(), String> {
    let reply = node.client().put(PROBE, "", b"").map_err(|error| format!("{}: {error}", node.name))?;
    ensure(reply.is_true(), format!("{}: {reply}", node.name))
}

/// Succeeds if a client of this node can write and read.
fn serves(node: &Node) -> Result<(), String> {
    let mut client = Http::with_timeout(node.http, ATTEMPT_TIMEOUT);
    ["PUT", "GET"].into_iter().try_for_each(|method| {
        let reply = client.request(method, &format!("/v1/kv/{PROBE}"), b"");
        let reply = reply.map_err(|error| format!("{method} at {}: {error}", node.name))?;
        ensure(reply.status == 200, format!("{method} at {}: {reply}", node.name))
    })
}

/// Succeeds if all healthy nodes name a problem, and so do the faulty ones that answer. "No failure is known" is not enough, because
/// each election causes that headline for a moment.
fn is_problem_reported(healthy: &[&Node], faulty: &[&Node]) -> Result<(), String> {
    let admits =
        |node: &Node, found: Problems| ensure(found.count > 0, format!("{} says {:?}", node.name, found.headline));
    healthy.iter().try_for_each(|node| admits(node, problems(node)?))?;
    faulty.iter().try_for_each(|node| problems(node).map_or(Ok(()), |found| admits(node, found)))
}

fn problems(node: &Node) -> Result<Problems, String> {
    let reply = Http::with_timeout(node.http, ATTEMPT_TIMEOUT).get("/v1/cluster/problems");
    let reply = reply.map_err(|error| format!("{}: {error}", node.name))?;
    ensure(reply.status == 200, format!("{}: {reply}", node.name))?;
    Ok(reply.json())
}
