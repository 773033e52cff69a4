//! Checks a policy or a role without storing it, so that a client finds all mistakes before its first write.

use super::named_object::NamedObject;
use super::{links, read_body};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use konsul_api::acl::{Policy, Role};
use konsul_state::{AclPolicy, AclRole, Encode, MANAGEMENT_POLICY_NAME, ROW_BYTES_MAX, Rule, encoded};

pub(super) async fn check_policy(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted = Policy::PARSE_BODY(&read_body(context, body).await?)?;
    Policy::check_name(&wanted.name).map_err(to_bad_request)?;
    if wanted.name == MANAGEMENT_POLICY_NAME {
        return Err(ApiError::bad_request("the built-in policy cannot be changed"));
    }
    let datacenters = wanted.datacenters.iter().map(String::as_str).collect();
    let name = &wanted.name;
    let description = &wanted.description;
    let rules = &wanted.rules;
    check_size(&AclPolicy { id: [0; 16], name, description, rules, datacenters })?;
    Rule::parse(rules).map_err(|why| ApiError::bad_request(format!("the rules are invalid: {why}")))?;
    Ok(request.respond_encoded_json(b"true".to_vec()))
}

/// Returns the role as it was parsed. Its links are not resolved, because the client may be about to create their policies.
pub(super) async fn check_role(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted = Role::PARSE_BODY(&read_body(context, body).await?)?;
    Role::check_name(&wanted.name).map_err(to_bad_request)?;
    let identities = links::identities_from_api(&wanted.services, &wanted.nodes).map_err(to_bad_request)?;
    let policies = vec![[0; 16]; wanted.policies.len()];
    check_size(&AclRole { id: [0; 16], name: &wanted.name, description: &wanted.description, policies, identities })?;
    Ok(request.respond_json(&Role {
        name: wanted.name,
        description: wanted.description,
        policies: wanted.policies,
        service_identities: wanted.services,
        node_identities: wanted.nodes,
        ..Role::default()
    }))
}

fn check_size(row: &impl Encode) -> Result<(), ApiError> {
    match encoded(row).len() {
        0..=ROW_BYTES_MAX => Ok(()),
        bytes => Err(ApiError::bad_request(format!("it has {bytes} bytes; at most {ROW_BYTES_MAX} are accepted"))),
    }
}

/// Consul's routes answer these mistakes with status 500, which a client cannot distinguish from a failure.
fn to_bad_request(error: ApiError) -> ApiError {
    ApiError::bad_request(error.to_string())
}
