//! The request of a static peer that wants to become a member without a token, and the response.

use crate::cluster::datacenter::ReportedDatacenter;
use konsul_replication::raft::SupportedVersions;
use konsul_state::{Decode, DecodeError, Reader, encode_versioned, fields, variants};

const WIRE_VERSION: u8 = 1;

/// A request for membership. If the node wants to form the cluster, it also asks the receiver to promise not to form one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    pub name: String,
    /// The node id that it prefers; 0: any.
    pub preferred_id: u64,
    pub rpc_address: String,
    pub http_url: String,
    /// Whether it forms the cluster if all peers are in none and promise not to form one.
    pub wants_to_form_cluster: bool,
    /// The cluster versions that its binary supports.
    pub versions: SupportedVersions,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
}

/// The response to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinResponse {
    /// The node is a learner from now on, and becomes a voter once it has caught up.
    Granted {
        cluster_id: [u8; 16],
        /// How often the cluster was recovered by force.
        epoch: u32,
        node_id: u64,
        cluster_version: u32,
        datacenter: ReportedDatacenter,
    },
    /// The node is in no cluster itself. `allows_founding`: it lets the client form one.
    NotMember { allows_founding: bool },
    /// The node is a member, but not the leader. `leader_address` is the leader's address; empty: it is unknown.
    NotLeader { leader_address: String },
    /// The node is not admitted, for this reason.
    Refused { why: String },
}

fields!(JoinRequest { name, preferred_id, rpc_address, http_url, wants_to_form_cluster, versions, datacenter });
variants!(JoinResponse {
    0 => Granted { cluster_id, node_id, epoch, cluster_version, datacenter },
    1 => NotMember { allows_founding },
    2 => NotLeader { leader_address },
    3 => Refused { why },
});

impl JoinRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<JoinRequest, DecodeError> {
        decode_message(bytes, "request to join")
    }
}

impl JoinResponse {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<JoinResponse, DecodeError> {
        decode_message(bytes, "response to a request to join")
    }
}

/// Reads a message. Later versions may append something to it.
fn decode_message<'a, T: Decode<'a>>(bytes: &'a [u8], name: &'static str) -> Result<T, DecodeError> {
    let mut from = Reader::new(bytes);
    from.expect_version(name, WIRE_VERSION)?;
    T::get(&mut from, name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    fn sample_datacenter() -> ReportedDatacenter {
        ReportedDatacenter(Some("eu1".to_owned()))
    }

    #[test]
    fn messages_round_trip() {
        let (name, rpc_address, http_url) = ("a".to_owned(), "h:1".to_owned(), "http://h:2".to_owned());
        let request = JoinRequest {
            name,
            preferred_id: 3,
            rpc_address,
            http_url,
            wants_to_form_cluster: true,
            versions: SupportedVersions::THIS_BINARY,
            datacenter: sample_datacenter(),
        };
        assert_eq!(JoinRequest::decode(&request.encode()), Ok(request));
        for response in [
            JoinResponse::Granted {
                cluster_id: [7; 16],
                epoch: 2,
                node_id: 9,
                cluster_version: 3,
                datacenter: sample_datacenter(),
            },
            JoinResponse::NotMember { allows_founding: true },
            JoinResponse::NotLeader { leader_address: String::new() },
            JoinResponse::NotLeader { leader_address: "h:1".into() },
            JoinResponse::Refused { why: "no".into() },
        ] {
            assert_eq!(JoinResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn mangled_messages_are_refused_without_a_panic() {
        let (name, rpc_address, http_url) = ("a".to_owned(), "h:1".to_owned(), "http://h:2".to_owned());
        let request = JoinRequest {
            name,
            preferred_id: 3,
            rpc_address,
            http_url,
            wants_to_form_cluster: true,
            versions: SupportedVersions::THIS_BINARY,
            datacenter: sample_datacenter(),
        };
        fuzz(&[request.encode()], |bytes| drop(JoinRequest::decode(bytes)));
        let responses = [
            JoinResponse::Granted {
                cluster_id: [7; 16],
                epoch: 2,
                node_id: 9,
                cluster_version: 3,
                datacenter: sample_datacenter(),
            },
            JoinResponse::NotLeader { leader_address: "h:1".into() },
            JoinResponse::Refused { why: "no".into() },
        ];
        fuzz(&responses.map(|response| response.encode()), |bytes| drop(JoinResponse::decode(bytes)));
    }
}
