//! The server's side of the handshake.

use super::{
    HandshakeError, LocalIdentity, NodeIdStatus, PeerIdentity, certifies_node_id, check_certified_member,
    check_certified_name, check_epoch, check_same_cluster, local_refusal, peer_identity, send_frame,
    unexpected_frame_error,
};
use crate::peer::greeting::Greeting;
use crate::peer::protocol::{
    ConnectionPurpose, FRAME_BYTES_MAX, FrameKind, HandshakeRefusal, Hello, RefusedCode, VERSION_MAX, VERSION_MIN,
    Welcome,
};
use crate::peer::stream::FramedConnection;
use crate::tls::{CertIdentity, TrustedByName, missing_proof_message};

/// Performs the server's side of the handshake. If it refuses the client, it sends the reason. `trusted` gets the client's name.
pub(in crate::peer) async fn server_handshake(
    wire: &mut FramedConnection,
    (local, greet): (&LocalIdentity, impl Fn(u64) -> Greeting),
    trusted: impl Fn(&str) -> TrustedByName,
    id_status: impl Fn(u64) -> NodeIdStatus,
) -> Result<(ConnectionPurpose, PeerIdentity), HandshakeError> {
    let admitted = read_hello(wire).await.and_then(|hello| {
        let version = check_hello(&hello, wire.cert_identity.as_ref(), local)?;
        check_claimed_id(&hello, wire.cert_identity.as_ref(), &trusted, &id_status)?;
        Ok((hello, version))
    });
    let (hello, version) = match admitted {
        Ok(admitted) => admitted,
        Err(error) => {
            send_refusal(wire, &error).await?;
            return Err(error);
        }
    };
    debug_assert!(
        hello.purpose == ConnectionPurpose::Join || local.cluster_id == Some(hello.cluster_id),
        "only members of this cluster are admitted, unless they ask to join"
    );
    let welcome = Welcome {
        version,
        cluster_id: local.cluster_id.unwrap_or_default(),
        node_id: local.node_id,
        name: local.name.clone(),
        epoch: local.epoch,
        greeting: greet(hello.node_id),
    };
    send_frame(wire, FrameKind::Welcome, |out| welcome.encode(out)).await?;
    wire.set_frame_bytes_max(FRAME_BYTES_MAX);
    let Hello { purpose, node_id, name, cluster_id, greeting, .. } = hello;
    Ok((purpose, peer_identity(wire, (node_id, name, cluster_id), greeting)))
}

/// Refuses a node whose certificate is from a CA that the cluster has replaced. If a recovery has excluded that node, the refusal says so, and
/// the node stops. Otherwise a majority of such nodes would continue as a second cluster.
pub(in crate::peer) async fn refuse_former_member(
    wire: &mut FramedConnection,
    local: &LocalIdentity,
) -> HandshakeError {
    let checked = read_hello(wire).await.and_then(|hello| {
        check_same_cluster(local.cluster_id, hello.cluster_id)?;
        // The client is not trusted, so its claim of a newer epoch means nothing.
        check_epoch(local.epoch, hello.epoch.min(local.epoch))
    });
    let refusal = checked.err().unwrap_or_else(|| {
        let text = "the certificate of the connecting node is from a CA that the cluster has replaced; to join again, it \
                    has to start with an empty data directory";
        local_refusal(RefusedCode::WrongNodeId, text.to_owned())
    });
    send_refusal(wire, &refusal).await.err().unwrap_or(refusal)
}

async fn read_hello(wire: &mut FramedConnection) -> Result<Hello, HandshakeError> {
    let frame = wire.next().await.map_err(HandshakeError::Receive)?;
    if frame.kind != FrameKind::Hello {
        return Err(unexpected_frame_error(&frame, "Hello"));
    }
    Hello::decode(&frame.payload).map_err(HandshakeError::Malformed)
}

async fn send_refusal(wire: &mut FramedConnection, error: &HandshakeError) -> Result<(), HandshakeError> {
    let refused = match error {
        HandshakeError::RefusedLocally { code, text } => HandshakeRefusal { code: *code, text: text.clone() },
        HandshakeError::Malformed(_) | HandshakeError::UnexpectedFrame { .. } => {
            HandshakeRefusal { code: RefusedCode::Malformed, text: error.to_string() }
        }
        // The client already refused, or cannot be reached.
        HandshakeError::Receive(_) | HandshakeError::Send(_) | HandshakeError::RefusedByPeer { .. } => return Ok(()),
    };
    send_frame(wire, FrameKind::Refused, |out| refused.encode(out)).await?;
    wire.close().await.map_err(HandshakeError::Send)
}

/// Checks the client's `Hello` against its certificate and this node's identity. Returns the protocol version that both support.
fn check_hello(hello: &Hello, certified: Option<&CertIdentity>, local: &LocalIdentity) -> Result<u8, HandshakeError> {
    let version = hello.common_version().ok_or_else(|| {
        let low = hello.version_min;
        let high = hello.version_max;
        let text = format!(
            "the connecting node supports protocol versions {low} to {high}, this node {VERSION_MIN} to {VERSION_MAX}; \
             upgrade the older one"
        );
        local_refusal(RefusedCode::NoCommonVersion, text)
    })?;
    check_certified_name(certified, Some(&hello.name))?;
    check_certified_member(certified, hello.cluster_id, hello.node_id)?;
    if hello.name == local.name || (hello.node_id == local.node_id && hello.node_id != 0) {
        let text = format!(
            "both sides are node {:?} (node {}): the address is the node's own, or two nodes have the same name",
            local.name, local.node_id
        );
        return Err(local_refusal(RefusedCode::SameIdentity, text));
    }
    // Nodes that are in no cluster may only agree on which of them forms one.
    if local.cluster_id.is_none() && hello.purpose != ConnectionPurpose::Join {
        let text = format!("node {:?} is not a member of a cluster yet", local.name);
        return Err(local_refusal(RefusedCode::ServerNotMember, text));
    }
    let is_client_in_cluster = hello.cluster_id != [0; 16];
    if is_client_in_cluster {
        check_same_cluster(local.cluster_id, hello.cluster_id)?;
        if local.cluster_id.is_some() {
            check_epoch(local.epoch, hello.epoch)?;
        }
        if hello.node_id == 0 {
            return Err(local_refusal(RefusedCode::WrongNodeId, "a member has a node id".to_owned()));
        }
    } else if hello.purpose != ConnectionPurpose::Join {
        let text = "the connecting node is not in a cluster, so it may only join one".to_owned();
        return Err(local_refusal(RefusedCode::WrongCluster, text));
    }
    if hello.expected_node_id != 0 && hello.expected_node_id != local.node_id {
        let text = format!("the connection is for node {}, but this is node {}", hello.expected_node_id, local.node_id);
        return Err(local_refusal(RefusedCode::WrongNodeId, text));
    }
    Ok(version)
}

/// Checks that the client may use the id that it claims. Its certificate has to prove the id, unless the client is trusted by its name.
fn check_claimed_id(
    hello: &Hello,
    certified: Option<&CertIdentity>,
    trusted: &impl Fn(&str) -> TrustedByName,
    id_status: &impl Fn(u64) -> NodeIdStatus,
) -> Result<(), HandshakeError> {
    let is_proven = certifies_node_id(certified, hello.cluster_id, hello.node_id);
    let status = (hello.node_id != 0).then(|| id_status(hello.node_id));
    if let Some(status) = &status {
        check_id_status(hello, is_proven, status)?;
    }
    if is_proven || is_trusted_by_name(trusted(&hello.name), status.as_ref()) {
        Ok(())
    } else {
        Err(local_refusal(RefusedCode::WrongNodeId, missing_proof_message(&hello.name)))
    }
}

/// `status`: that of the claimed id; `None`: the client only asks to join.
fn is_trusted_by_name(trusted: TrustedByName, status: Option<&NodeIdStatus>) -> bool {
    match trusted {
        TrustedByName::All => true,
        TrustedByName::Members => status != Some(&NodeIdStatus::Unknown),
        TrustedByName::Nobody => false,
    }
}

/// Checks the claimed identity against the replicated state.
fn check_id_status(hello: &Hello, is_proven: bool, status: &NodeIdStatus) -> Result<(), HandshakeError> {
    match status {
        NodeIdStatus::Retired => {
            let text = format!(
                "node {} was removed from the cluster; to join again, start it with an empty data directory",
                hello.node_id
            );
            Err(local_refusal(RefusedCode::NodeIdRetired, text))
        }
        // A node that has proven its id may have been renamed since.
        NodeIdStatus::Member { name } if *name != hello.name && !is_proven => {
            let text = format!("node {} of this cluster is called {name:?}, not {:?}", hello.node_id, hello.name);
            Err(local_refusal(RefusedCode::WrongName, text))
        }
        NodeIdStatus::Member { .. } | NodeIdStatus::Unknown => Ok(()),
    }
}
