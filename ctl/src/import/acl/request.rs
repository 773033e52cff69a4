//! The requests that write the objects of an import.

use super::{
    inventory::TOKEN_KIND,
    plan::{AclObject, ObjectType},
};
use crate::{
    acl::{AUTH_METHOD_KIND, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND},
    client::ApiRequest,
    context::Context,
};

/// Returns the request that creates the object, or replaces the one of the same name.
pub(super) async fn create_or_replace_request(object: &AclObject, context: &Context) -> anyhow::Result<ApiRequest> {
    let AclObject { object_type, body, replaced_accessor, .. } = object;
    match (object_type, replaced_accessor) {
        (ObjectType::Policy, _) => POLICY_KIND.upsert_request(body, context).await,
        (ObjectType::Role, _) => ROLE_KIND.upsert_request(body, context).await,
        (ObjectType::AuthMethod, _) => AUTH_METHOD_KIND.upsert_request(body, context).await,
        (ObjectType::BindingRule, _) => ApiRequest::put(BINDING_RULE_KIND.object_path).json(body),
        (ObjectType::Token, Some(accessor)) => {
            ApiRequest::put(format!("{}/{accessor}", TOKEN_KIND.object_path)).json(body)
        }
        (ObjectType::Token, None) => ApiRequest::put(format!("{}?imported", TOKEN_KIND.object_path)).json(body),
    }
}
