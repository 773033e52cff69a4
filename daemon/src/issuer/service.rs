//! Answers members that cannot open private keys themselves.

use super::Issuer;
use super::message::{MemberAnswer, MemberRequest};
use crate::raft::{Consistency, MemberService, RequestingMember};
use crate::telemetry::chain;
use bytes::Bytes;

impl Issuer {
    async fn serve(&self, from: &RequestingMember, request: MemberRequest) -> MemberAnswer {
        let failed = |why: &str| MemberAnswer::Failed { why: why.to_owned() };
        if !from.is_id_certified {
            return failed(
                "the node's certificate does not contain its node id, so it was not issued by the cluster's own \
                 CA",
            );
        }
        match request {
            MemberRequest::Time => MemberAnswer::Time { now_ms: self.now_ms() },
            _ if !self.leads().await => failed("this node is no longer the leader; try again"),
            MemberRequest::Issue(grant) => match self.issue_here(&grant).await {
                Ok(Ok(issued)) => MemberAnswer::Issued(issued),
                Ok(Err(why)) => MemberAnswer::NotIssued(why),
                Err(error) => failed(&chain(&error)),
            },
            MemberRequest::Rotate { tenant, how } => match self.rotate_here(&tenant, how).await {
                Ok(()) => MemberAnswer::Done,
                Err(error) => failed(&chain(&error)),
            },
        }
    }

    async fn leads(&self) -> bool {
        let consensus = &self.inner.consensus;
        consensus.contact().is_leader && consensus.permit(Consistency::Leader).await.is_ok()
    }
}

impl MemberService for Issuer {
    async fn respond(&self, from: RequestingMember, request: Bytes) -> Bytes {
        let answer = match MemberRequest::decode(&request) {
            Ok(request) => self.serve(&from, request).await,
            Err(error) => MemberAnswer::Failed { why: error.to_string() },
        };
        Bytes::from(answer.encode())
    }
}
