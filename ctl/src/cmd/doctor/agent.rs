//! Detects which kind of node answers, and whether an agent reaches a server.

use super::finding::{Finding, ok, problem, warning};
use crate::{client::ClientError, cluster::fetch_health, context::Context};
use konsul_api::text_formats::node::{DATACENTER_KEY, is_datacenter_mismatch};

const CHECK_NAME: &str = "server";

/// The node at the address.
pub(super) enum DetectedNode {
    Server,
    /// It uses a server of another host, as this finding describes.
    Agent(Finding),
    /// Nothing answers. Each further request would wait as long as this one.
    Unreachable(anyhow::Error),
}

/// Detects the kind of node by its readiness: only an agent names a server there. Any other response counts as that of a server.
pub(super) async fn detect_node(context: &Context) -> DetectedNode {
    let health = match fetch_health(&context.client, "/health/ready").await {
        Ok(health) => health,
        Err(error) if error.downcast_ref::<ClientError>().is_some_and(ClientError::is_unresponsive) => {
            return DetectedNode::Unreachable(error);
        }
        Err(_) => return DetectedNode::Server,
    };
    let Some(server) = health.server else { return DetectedNode::Server };
    let uses = format!("this host is an agent, and uses the server {server}");
    let mut details = if health.ok { vec![uses] } else { health.reasons };
    let has_other_datacenter = health.warnings.iter().any(|warning| is_datacenter_mismatch(warning));
    // The warnings also name the changes that wait for a server.
    details.extend(health.warnings);
    let found = details.join("; ");
    let finding = if !health.ok {
        let remedy = "if no server answers, let this host connect to port 8300 of the servers, as runbooks/agent-silent.md \
                      describes; for other causes, see runbooks/local-fault.md";
        problem(CHECK_NAME, found, remedy)
    } else if has_other_datacenter {
        let remedy = format!("remove {DATACENTER_KEY} from the configuration of this host, and restart konsul");
        warning(CHECK_NAME, found, remedy)
    } else {
        ok(CHECK_NAME, found)
    };
    DetectedNode::Agent(finding)
}
