//! The requests that write the objects of an import.

use super::{
    inventory::TOKEN_KIND,
    plan::{AclObject, ObjectType},
};
use crate::{
    acl::{AUTH_METHOD_KIND, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND},
    client::{ApiRequest, path::Path},
    context::Context,
};

/// Returns the request that creates the object, or replaces the one of the same name.
pub(super) async fn create_or_replace_request(object: &AclObject, context: &Context) -> anyhow::Result<ApiRequest> {
    let AclObject { object_type, body, replaced_accessor, source_id, .. } = object;
    let kind = match (object_type, replaced_accessor) {
        (ObjectType::Policy, _) => &POLICY_KIND,
        (ObjectType::Role, _) => &ROLE_KIND,
        (ObjectType::AuthMethod, _) => &AUTH_METHOD_KIND,
        (ObjectType::BindingRule, _) => &BINDING_RULE_KIND,
        (ObjectType::Token, Some(accessor)) => {
            return ApiRequest::put(format!("{}/{accessor}", TOKEN_KIND.object_path)).json(body);
        }
        (ObjectType::Token, None) => return ApiRequest::put(format!("{}?imported", TOKEN_KIND.object_path)).json(body),
    };
    let present = kind.list_summaries(&context.client).await?;
    if let Some(namesake) = present.iter().find(|other| other["Name"].is_string() && other["Name"] == body["Name"]) {
        return ApiRequest::put(kind.path(namesake)).json(body);
    }
    // The new object keeps its id unless that is taken, for example by an earlier import under a former name. Consul ignores `id`.
    let free_id = source_id.as_deref().filter(|id| present.iter().all(|other| other["ID"] != *id));
    ApiRequest::put(Path::new(kind.object_path).with_optional_param("id", free_id)).json(body)
}
