//! The requests that write the objects of an import.

use super::{
    inventory::TOKEN,
    plan::{Noun, Object},
};
use crate::{
    acl::{METHOD, POLICY, ROLE, RULE},
    client::ApiRequest,
    context::Context,
};

/// Returns the request that creates the object, or replaces the one of the same name.
pub(super) async fn request(object: &Object, context: &Context) -> anyhow::Result<ApiRequest> {
    let Object { noun, body, replaces, .. } = object;
    match (noun, replaces) {
        (Noun::Policy, _) => POLICY.request(body, context).await,
        (Noun::Role, _) => ROLE.request(body, context).await,
        (Noun::Method, _) => METHOD.request(body, context).await,
        (Noun::Rule, _) => ApiRequest::put(RULE.one).json(body),
        (Noun::Token, Some(accessor)) => ApiRequest::put(format!("{}/{accessor}", TOKEN.one)).json(body),
        (Noun::Token, None) => ApiRequest::put(format!("{}?imported", TOKEN.one)).json(body),
    }
}
