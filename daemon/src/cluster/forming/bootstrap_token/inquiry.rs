//! The request with which a node asks a contact point what it knows about a bootstrap token.
//!
//! An inquiry is a request to join without a certificate signing request. So it admits no node, and all contact points can be asked at once.

use super::election::{Contact, NodeReport};
use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::enrol::{self, EnrolRequest, EnrolResponse, RefusalCode, ReportedLinkOrigin, Response};
use crate::cluster::new_node::NewNodeConfig;
use crate::cluster::token::Token;
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_replication::raft::SupportedVersions;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::TlsCredentials;
use konsul_state::{Decode as _, Reader, variants};
use std::time::Duration;

/// A node answers from memory, so this is mostly the time for the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The response to an inquiry. Its numbers continue those of [`EnrolResponse`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InquiryResponse {
    Waiting(NodeReport),
    TokenUsed,
    OtherCluster,
    UnknownCluster,
}

variants!(InquiryResponse { 6 => Waiting(report), 7 => TokenUsed, 8 => OtherCluster, 9 => UnknownCluster });

/// An inquiry that is ready to be sent.
#[derive(Clone)]
pub(super) struct Inquiry {
    token: Token,
    body: Vec<u8>,
    files: Option<TlsCredentials>,
}

pub(super) fn is_inquiry(request: &EnrolRequest) -> bool {
    request.csr.is_empty()
}

impl Inquiry {
    pub(super) fn new(token: &Token, me: &NewNodeConfig, rpc_address: &str) -> Inquiry {
        let request = EnrolRequest {
            token_id: token.id().bytes(),
            name: me.name.clone(),
            rpc_address: rpc_address.to_owned(),
            http_url: me.http_url.clone(),
            wants_to_form_cluster: false,
            csr: Vec::new(),
            versions: SupportedVersions::THIS_BINARY,
            datacenter: ReportedDatacenter(None),
            link: ReportedLinkOrigin(None),
        };
        Inquiry { token: token.clone(), body: request.encode(), files: me.files() }
    }

    pub(super) async fn send(&self, address: &str) -> Contact {
        match enrol::send(&self.token, address, &self.body, self.files.as_ref(), RESPONSE_TIMEOUT).await {
            Ok(response) => Inquiry::interpret(&response),
            Err(error) => Contact::Silent(chain(&error)),
        }
    }

    /// Returns what a response says about the node that sent it. A waiting node takes part in the election only if it proves the token. A
    /// member needs no proof, because it may have deleted the token, and a false claim can only keep a cluster from forming.
    fn interpret(response: &Response) -> Contact {
        match InquiryResponse::get(&mut Reader::new(&response.body), "response to an inquiry") {
            Ok(InquiryResponse::Waiting(report)) if response.is_proven => Contact::Waiting(report),
            Ok(InquiryResponse::Waiting(_)) => {
                Contact::Silent(format!("{} does not prove the token", response.address))
            }
            Ok(InquiryResponse::TokenUsed) => Contact::TokenUsed,
            Ok(InquiryResponse::OtherCluster) => Contact::OtherCluster,
            Ok(InquiryResponse::UnknownCluster) => Contact::UnknownCluster,
            // The node may have answered the inquiry like a request to join.
            Err(_) => match EnrolResponse::decode(&response.body) {
                Ok(decoded) => Inquiry::interpret_enrol_response(decoded, response),
                Err(error) => Contact::Silent(format!("the response from {} is malformed: {error}", response.address)),
            },
        }
    }

    /// Interprets a response that is meant for a request to join. The arms go from the strongest evidence to the weakest: a proof of the
    /// token, a refusal that implies the token, the certificate of a member, and last the kind of response.
    fn interpret_enrol_response(decoded: EnrolResponse, response: &Response) -> Contact {
        let is_member = response.server_identity.as_ref().is_some_and(|identity| identity.member.is_some());
        match decoded {
            EnrolResponse::NotMember => Contact::Refuses(format!("{} {TOO_OLD_TEXT}", response.address)),
            // Apart from the above, only a member proves the token.
            _ if response.is_proven => Contact::TokenUsed,
            // Only a leader that lists the token gets as far as these refusals.
            EnrolResponse::Refused { code: RefusalCode::InvalidCsr | RefusalCode::TokenNoLongerValid, .. } => {
                Contact::TokenUsed
            }
            _ if is_member => Contact::UnknownCluster,
            EnrolResponse::Refused { why, .. } => Contact::Refuses(why),
            // Static peers have no certificate of a member before their first join token.
            EnrolResponse::NotLeader { .. } | EnrolResponse::Granted(_) | EnrolResponse::Joined { .. } => {
                Contact::OtherCluster
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::election::{NodeKey, Stance, Vote};
    use super::*;
    use konsul_state::encoded;

    #[test]
    fn the_bytes_of_a_report_do_not_change_and_mangled_ones_cause_no_panic() {
        let report = NodeReport {
            key: NodeKey([1; 16]),
            name: "n1".to_owned(),
            address: "h:1".to_owned(),
            vote: Vote { term: 4, stance: Stance::Supports { candidate: NodeKey([2; 16]), term: 5 } },
            reached: vec![NodeKey([2; 16])],
            version_max: 7,
        };
        let bytes = encoded(&InquiryResponse::Waiting(report));
        assert_eq!(bytes, [&[6][..], &[1; 16], b"\x02n1\x03h:1\x04\x02", &[2; 16], &[5, 1], &[2; 16], &[7]].concat());
        crate::mangled::fuzz(&[bytes], |bytes| drop(InquiryResponse::get(&mut Reader::new(bytes), "response")));
    }
}
