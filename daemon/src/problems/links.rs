//! Links to other datacenters that do not work.

use konsul_api::link::{LinkHealth, LinkInfo};
use konsul_api::number::to_u64;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};

/// Returns the problem of a link on which requests fail. A server that does not answer has a problem of its own.
pub(super) fn problem(link: &LinkInfo) -> Option<Problem> {
    let (name, servers) = (&link.datacenter, &link.outgoing.as_ref()?.servers);
    let down: Vec<&LinkHealth> = servers.iter().filter(|server| server.state.is_down()).collect();
    let first = down.iter().min_by_key(|server| server.since)?;
    let hosts: Vec<String> = down.iter().map(|server| server.server.clone()).collect();
    let place = if down.len() < servers.len() { format!(" on {}", hosts.join(", ")) } else { String::new() };
    let text = format!("the link to {name} is down{place}");
    Some(Problem {
        name: name.clone(),
        hosts,
        count: to_u64(down.len()),
        total: to_u64(servers.len()),
        since: first.since,
        explanation: Explanation { cause: first.cause.clone(), ..Explanation::default() },
        ..Problem::new(format!("link/{name}"), ProblemReason::LinkDown, Severity::Warning, text)
    })
}
