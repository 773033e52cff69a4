//! `/v1/cluster/compare`: whether all members hold the same state.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, Route, RouteBuilder};
use konsul_api::cluster::{ComparedMember, StateComparisonResponse};
use konsul_api::time::rfc3339;
use konsul_replication::raft::{ComparisonResult, MemberDigest};

pub(crate) const ROUTES: &[Route] = &[RouteBuilder::cluster_api(
    Method::Post,
    "/v1/cluster/compare",
    "Compare the states of all members now; one that deviates from the majority is fenced",
)
.handler(Handler::OnMember(|context, request, _| Box::pin(compare(context, request))))];

async fn compare(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let comparison = context.cluster.consensus.state_comparer().compare().await.map_err(ApiError::CompareStates)?;
    Ok(request.respond_json(&to_api(comparison)))
}

fn to_api(comparison: ComparisonResult) -> StateComparisonResponse {
    StateComparisonResponse {
        index: comparison.index.get(),
        at: rfc3339(comparison.at_ms),
        same: !comparison.states_differ(),
        agreed: comparison.majority_digest.map(|digest| digest.to_string()),
        members: comparison.members.into_iter().map(member_to_api).collect(),
    }
}

fn member_to_api(member: MemberDigest) -> ComparedMember {
    let MemberDigest { id, name, is_voter, digest, is_fenced } = member;
    let (digest, why) = match digest {
        Ok(digest) => (Some(digest.to_string()), None),
        Err(why) => (None, Some(why)),
    };
    ComparedMember { id, name, voter: is_voter, digest, why, fenced: is_fenced }
}
