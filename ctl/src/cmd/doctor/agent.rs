//! Detects which kind of node answers, and whether an agent reaches a server.

use super::finding::{Finding, ok, problem, warning};
use crate::{client::ClientError, cluster::health, context::Context};

const CHECK: &str = "server";
/// The key that an agent names in its warning about another name of the datacenter.
const DATACENTER: &str = "http.datacenter";

/// The node at the address.
pub(super) enum Node {
    Server,
    /// It uses a server of another host, as this finding describes.
    Agent(Finding),
    /// Nothing answers. Each further request would wait as long as this one.
    Unreachable(anyhow::Error),
}

pub(super) async fn detect_node(context: &Context) -> Node {
    let health = match health(&context.client, "/health/ready").await {
        Ok(health) => health,
        Err(error) if error.downcast_ref::<ClientError>().is_some_and(ClientError::is_unresponsive) => {
            return Node::Unreachable(error);
        }
        Err(_) => return Node::Server,
    };
    let Some(server) = health.server else { return Node::Server };
    let uses = format!("this host is an agent, and uses the server {server}");
    let mut found = if health.ok { vec![uses] } else { health.reasons };
    let has_other_datacenter = health.warnings.iter().any(|text| text.contains(DATACENTER));
    // They also name the changes that wait for a server.
    found.extend(health.warnings);
    let found = found.join("; ");
    Node::Agent(if health.ok && has_other_datacenter {
        warning(CHECK, found, format!("remove {DATACENTER} from the configuration of this host, and restart konsul"))
    } else if health.ok {
        ok(CHECK, found)
    } else {
        let remedy = "let this host connect to port 8300 of the servers; runbooks/agent-silent.md lists what to check";
        problem(CHECK, found, remedy)
    })
}
