//! Hands a join token to a node that waits for one. Certificates of the operator's CA authenticate both ends, and the node then joins
//! like every other.
//!
//! An invitation is an envelope without a proof, whose body is the token.

use super::client::JoinCallError;
use super::message::{EnrolResponse, RefusalCode, TokenProofEnvelope};
use crate::audit::Requester;
use crate::cluster::init_or_join_requests::{InitOrJoin, InitOrJoinHandle};
use crate::cluster::token::{Purpose, Token};
use bytes::Bytes;
use konsul_replication::peer::{self, EnrolParties, Joiner};
use konsul_replication::tls::{JoinTrust, JoinerCertificate, TlsCredentials};
use std::time::Duration;

/// The node tries to join for 30 s.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(35);

/// Invites the node with this name, which listens at `address`. Returns its node id, or the reason why it has not joined.
pub async fn invite(
    (name, address): (&str, &str),
    token: &Token,
    files: &TlsCredentials,
) -> Result<Result<u64, String>, JoinCallError> {
    let parties = EnrolParties { trust: &JoinTrust::BootstrapSecret, files: Some(files), server_name: Some(name) };
    let request = |_: &[u8; 32]| TokenProofEnvelope { body: token.render().as_bytes(), proof: None }.encode();
    let reply = peer::enrol(address, parties, request, INVITATION_TIMEOUT).await;
    let reply = reply.map_err(|source| JoinCallError::RpcFailed { address: address.to_owned(), source })?;
    let response = TokenProofEnvelope::decode(&reply.payload).and_then(|envelope| EnrolResponse::decode(envelope.body));
    let response = response.map_err(|source| JoinCallError::Malformed { address: reply.address, source })?;
    Ok(match response {
        EnrolResponse::Joined { node_id } => Ok(node_id),
        EnrolResponse::Refused { code, why } if code != RefusalCode::Malformed => Err(format!("it responds: {why}")),
        _ => Err("it is in a cluster already".to_owned()),
    })
}

/// Joins with the token in an invitation. Returns `None` for any other request.
pub async fn respond_to_invitation(node: &InitOrJoinHandle, from: &Joiner, request: &[u8]) -> Option<Bytes> {
    let token = invitation_token(request)?;
    let refused = |code, why| EnrolResponse::Refused { code, why };
    let response = match (&from.certificate, token.purpose()) {
        (JoinerCertificate::Valid { name }, Purpose::Join { .. }) => {
            tracing::info!(by = %name, from = %from.address, "a server invites this node into its cluster");
            let by = Requester { actor: name.clone(), address: from.address.to_string(), wants_open_cluster: false };
            let join = InitOrJoin::Join { token: Box::new(token), preferred_contacts: Vec::new() };
            match node.request(join, by).await {
                Ok(joined) => EnrolResponse::Joined { node_id: joined.node_id },
                Err(error) => refused(RefusalCode::TryLater, error.to_string()),
            }
        }
        // Every host of a company has a DNS name, and could take over the waiting nodes.
        (JoinerCertificate::ValidForHosts { .. }, _) => refused(
            RefusalCode::InvalidCertificate,
            "an invitation needs the URI of a node in the certificate of this server".to_owned(),
        ),
        _ => refused(RefusalCode::InvalidCertificate, "its tls.ca_file lacks the CA of this server".to_owned()),
    };
    Some(Bytes::from(TokenProofEnvelope { body: &response.encode(), proof: None }.encode()))
}

/// Returns `None` if the request is no invitation.
fn invitation_token(request: &[u8]) -> Option<Token> {
    let envelope = TokenProofEnvelope::decode(request).ok()?;
    if envelope.proof.is_some() {
        return None;
    }
    let text = std::str::from_utf8(envelope.body).ok()?;
    Token::parse(text).ok()
}
