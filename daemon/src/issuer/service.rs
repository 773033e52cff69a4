//! Answers members that cannot open private keys themselves.

use super::Issuer;
use super::message::{MemberRequest, MemberResponse};
use bytes::Bytes;
use konsul_replication::raft::{Consistency, MemberRequestHandler, RequestingMember};
use konsul_replication::telemetry::chain;

impl Issuer {
    async fn handle_member_request(&self, from: &RequestingMember, request: MemberRequest) -> MemberResponse {
        let failed = |why: &str| MemberResponse::Failed { reason: why.to_owned() };
        if !from.is_id_certified {
            return failed(
                "the node's certificate does not contain its node id, so it was not issued by the cluster's own \
                 CA",
            );
        }
        match request {
            MemberRequest::ReadClock => MemberResponse::Time { now_ms: self.now_ms() },
            // Any member reports its clock, but only the leader handles the requests below.
            _ if !self.is_confirmed_leader().await => failed("this node is no longer the leader; try again"),
            MemberRequest::Issue(grant) => match self.issue_locally(&grant).await {
                Ok(Ok(issued)) => MemberResponse::Issued(issued),
                Ok(Err(why)) => MemberResponse::NotIssued(why),
                Err(error) => failed(&chain(&error)),
            },
            MemberRequest::Rotate { tenant, reason } => match self.rotate_locally(&tenant, reason).await {
                Ok(()) => MemberResponse::Rotated,
                Err(error) => failed(&chain(&error)),
            },
        }
    }

    async fn is_confirmed_leader(&self) -> bool {
        let consensus = &self.inner.consensus;
        consensus.leader_contact().is_leader && consensus.permit(Consistency::Leader).await.is_ok()
    }
}

impl MemberRequestHandler for Issuer {
    async fn respond(&self, from: RequestingMember, request: Bytes) -> Bytes {
        let response = match MemberRequest::decode(&request) {
            Ok(request) => self.handle_member_request(&from, request).await,
            Err(error) => MemberResponse::Failed { reason: error.to_string() },
        };
        Bytes::from(response.encode())
    }
}
