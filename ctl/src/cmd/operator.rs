//! `konsulctl operator raft`: the members in the terms of Consul's command line.

use super::membership::CHANGE_TIMEOUT;
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    output,
};
use konsul_api::operator::{RaftConfiguration, RaftServer, TransferLeaderResult};
use serde_json::json;

/// `konsulctl operator …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum OperatorCommand {
    /// List and remove members, like `consul operator raft`
    #[command(subcommand)]
    Raft(RaftCommand),
}

/// `konsulctl operator raft …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RaftCommand {
    /// List the members
    ListPeers,
    /// Remove a member permanently; see also `cluster remove`
    RemovePeer {
        /// UUID of the member, or its node id
        #[arg(long, value_name = "ID", conflicts_with = "address", required_unless_present = "address")]
        id: Option<String>,
        /// Its peer address
        #[arg(long, value_name = "IP:PORT")]
        address: Option<String>,
    },
    /// Transfer leadership to another voter; see also `cluster transfer-leadership`
    TransferLeader {
        /// UUID of the member, or its node id [default: the follower with the most complete log]
        #[arg(long, value_name = "ID")]
        id: Option<String>,
    },
}

pub(crate) async fn run(operator: OperatorCommand, context: &Context) -> anyhow::Result<Exit> {
    match operator {
        OperatorCommand::Raft(RaftCommand::ListPeers) => {
            context.send_and_print(&ApiRequest::get("/v1/operator/raft/configuration"), peers_table).await
        }
        OperatorCommand::Raft(RaftCommand::RemovePeer { id, address }) => remove_peer(id, address, context).await,
        OperatorCommand::Raft(RaftCommand::TransferLeader { id }) => transfer_leadership(id, context).await,
    }
}

fn peers_table(configuration: &RaftConfiguration) -> String {
    let row = |s: &RaftServer| {
        let state = if s.leader { "leader" } else { "follower" };
        output::row(&[&s.node, &s.id, &s.address, &state, &s.voter, &s.protocol_version])
    };
    output::table(&["NODE", "ID", "ADDRESS", "STATE", "VOTER", "RAFT PROTOCOL"], configuration.servers.iter().map(row))
}

async fn remove_peer(id: Option<String>, address: Option<String>, context: &Context) -> anyhow::Result<Exit> {
    let path =
        Path::new("/v1/operator/raft/peer").with_optional_param("id", id).with_optional_param("address", address);
    context
        .client
        .send_expecting_success(&ApiRequest::delete(path).extend_timeout(CHANGE_TIMEOUT))
        .await?
        .bytes()
        .await?;
    context.output.print_result(&json!({ "removed": true }), || "removed".to_owned())
}

async fn transfer_leadership(id: Option<String>, context: &Context) -> anyhow::Result<Exit> {
    let path = Path::new("/v1/operator/raft/transfer-leader").with_optional_param("id", id);
    let response: TransferLeaderResult = context.client.send_for_json(&ApiRequest::post(path)).await?;
    context.output.print_result(&response, || "another node leads; see `konsulctl cluster leader`".to_owned())?;
    Ok(if response.success { Exit::Done } else { Exit::Failed })
}
