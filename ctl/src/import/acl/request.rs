//! The requests that write the objects of an import.

use super::{
    inventory::TOKEN,
    plan::{Object, ObjectType},
};
use crate::{
    acl::{METHOD, POLICY, ROLE, RULE},
    client::ApiRequest,
    context::Context,
};

/// Returns the request that creates the object, or replaces the one of the same name.
pub(super) async fn request(object: &Object, context: &Context) -> anyhow::Result<ApiRequest> {
    let Object { object_type, body, replaces, .. } = object;
    match (object_type, replaces) {
        (ObjectType::Policy, _) => POLICY.upsert_request(body, context).await,
        (ObjectType::Role, _) => ROLE.upsert_request(body, context).await,
        (ObjectType::Method, _) => METHOD.upsert_request(body, context).await,
        (ObjectType::Rule, _) => ApiRequest::put(RULE.object_path).json(body),
        (ObjectType::Token, Some(accessor)) => ApiRequest::put(format!("{}/{accessor}", TOKEN.object_path)).json(body),
        (ObjectType::Token, None) => ApiRequest::put(format!("{}?imported", TOKEN.object_path)).json(body),
    }
}
