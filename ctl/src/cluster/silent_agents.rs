//! The agents that the cluster does not hear. A command for the whole cluster does not cover them.

use crate::{client::ClientError, context::Context};
use konsul_api::agent::AgentMember;

/// Returns their names.
pub(crate) async fn fetch_names(context: &Context) -> Result<Vec<String>, ClientError> {
    let hosts: Vec<AgentMember> = context.client.get("/v1/agent/members").await?;
    let is_server = |host: &AgentMember| host.tags.get("role").is_some_and(|role| role == "consul");
    let silent = hosts.into_iter().filter(|host| !is_server(host) && host.status != AgentMember::default().status);
    Ok(silent.map(|host| host.name).collect())
}
