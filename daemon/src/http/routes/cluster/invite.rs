//! The form of `POST /v1/cluster/join` that adds another node: a member hands it the token.

use crate::audit::JoinRefusalReason;
use crate::cluster::enrol::{self, JoinCallError};
use crate::cluster::token::{self, Purpose, Token, is_contact_address};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use konsul_api::cluster::{JoinClusterRequest, JoinedResponse};
use konsul_replication::peer::EnrolError;
use konsul_replication::raft::Consistency;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{PeerTls, is_node_name};
use konsul_state::JoinTokenRefusal;

pub(super) const USAGE: &str = "join request: to add a node, send its name and address, as in {\"node_id\": \"n4\", \
                                \"address\": \"10.0.0.4:8300\", \"join_token\": \"konsul-join-v1.…\"}";
const NO_FILES_MESSAGE: &str = "this cluster issues the certificates of its nodes, so it cannot recognize a host that has not \
                                joined. Run `sudo konsulctl cluster generate-token` here, and `sudo konsulctl cluster join -` \
                                on the new host";

/// Asks the node at an address to join this cluster. The token is the permission: with it, the client could join a node of its own as well.
pub(super) async fn invite(context: &MemberContext, request: &ApiRequest<'_>, body: &JoinClusterRequest) -> ApiResult {
    let JoinClusterRequest { node_id: name, address, join_token, .. } = body;
    if !is_node_name(name) || !is_contact_address(address) || !body.token.is_empty() || !body.via.is_empty() {
        return Err(ApiError::bad_request(USAGE));
    }
    let token = verify_token(context, request, name, join_token).await?;
    let files = context.cluster.certificates.tls.as_ref().and_then(PeerTls::file_credentials);
    let files = files.ok_or_else(|| ApiError::conflict(NO_FILES_MESSAGE))?;
    let consensus = &context.cluster.consensus;
    let id_before = newest_member_id(context, name);
    let refused = |why: String| match id_before {
        Some(id) => ApiError::conflict(format!("{name} is node {id} of this cluster, and has not joined again: {why}")),
        None => ApiError::conflict(format!("{name} has not joined: {why}")),
    };
    let node_id = match enrol::invite((name, address), &token, &files).await {
        Ok(joined) => joined.map_err(refused)?,
        // A node that learns the name of its datacenter starts again, which may cut off its response. A new id shows that it has joined.
        Err(error) => match newest_member_id(context, name) {
            Some(id) if Some(id) != id_before => id,
            Some(_) | None => return Err(refused(describe(&error))),
        },
    };
    let cluster_id = uuid::Uuid::from_bytes(consensus.identity().cluster_id).to_string();
    Ok(request.respond_json(&JoinedResponse { cluster_id, node_id, name: name.clone(), restarts: false }))
}

/// Returns the highest id of a member with this name. A node that joins again gets a new one.
fn newest_member_id(context: &MemberContext, name: &str) -> Option<u64> {
    let peers = context.cluster.consensus.status().members.into_iter().map(|member| member.peer);
    peers.filter(|peer| peer.info.name.eq_ignore_ascii_case(name)).map(|peer| peer.id).max()
}

/// Returns the token if a new server could join this cluster with it. A refusal gets a row in the audit.
async fn verify_token(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    name: &str,
    text: &str,
) -> Result<Token, ApiError> {
    let refused = |token: Option<&Token>, reason: JoinRefusalReason, why: &dyn std::fmt::Display| {
        context.cluster.audit.join_refused(&request.client.to_string(), name, token.map(Token::id), reason);
        ApiError::forbidden(format!("`join_token`: {why}"))
    };
    let token = Token::parse(text).map_err(|error| refused(None, JoinRefusalReason::Malformed, &error))?;
    let stored = context.view(Consistency::Strong).await?.join_token(&token.id().bytes())?;
    let Some(stored) = stored.filter(|stored| stored.public_key == token::public_key(&token)) else {
        let reason = JoinRefusalReason::Token(JoinTokenRefusal::Unknown);
        return Err(refused(Some(&token), reason, &"this cluster does not know it"));
    };
    let has_joined = false;
    if let Err(refusal) = stored.authorize_join(context.host.clock.wall().as_millis(), has_joined) {
        return Err(refused(Some(&token), JoinRefusalReason::Token(refusal), &refusal));
    }
    if !matches!(token.purpose(), Purpose::Join { .. }) {
        let why = "it is not for servers; use it with `konsulctl cluster join -` on the new host";
        return Err(refused(Some(&token), JoinRefusalReason::Malformed, &why));
    }
    Ok(token)
}

fn describe(error: &JoinCallError) -> String {
    let (why, advice) = match error {
        JoinCallError::RpcFailed { source: EnrolError::Connect(source), .. } => {
            (chain(source), "; start it with cluster.form = \"init\", and give the address of its peer port")
        }
        JoinCallError::RpcFailed { source: EnrolError::UntrustedServer { source, .. }, .. } => {
            (format!("TLS: {source}"), "; is this the address of its peer port, by default 8300?")
        }
        JoinCallError::RpcFailed { source, .. } => (chain(source), ""),
        error => (chain(error), ""),
    };
    format!("{why}{advice}")
}
