//! Roles: named sets of policies and identities.

use super::body::{AclObjectBody as Wanted, RoleBody};
use super::links;
use super::named_object::NamedObject;
use super::{ListFilter, content_hash, id_text, list_response, not_found_error, view_after_blocking};
use crate::go_format::object;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use konsul_api::acl::{Policy, Role};
use konsul_state::{AclRole, AclWrite, Row, StateError, View};

fn to_api(view: &View, row: &Row<AclRole<'_>>) -> Result<Role, ApiError> {
    let value = &row.value;
    let (service_identities, node_identities) = links::identities_to_api(&value.identities);
    let role = Role {
        id: id_text(value.id),
        name: value.name.to_owned(),
        description: value.description.to_owned(),
        policies: links::links_from_ids::<Policy>(view, &value.policies)?,
        service_identities,
        node_identities,
        ..Role::default()
    };
    let hash = content_hash(&role);
    Ok(Role { hash, create_index: row.create_index.get(), modify_index: row.modify_index.get(), ..role })
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let policy = ListFilter::from_param(request, "policy");
    let list = move |view: &View| {
        let mut roles = Role::all(view)?;
        roles.retain(|role| policy.accepts(role.policies.iter().map(|link| &link.id)));
        Ok(roles)
    };
    list_response(context, request, view_after_blocking(context, request).await?, list).await
}

impl NamedObject for Role {
    const KIND: &'static str = "role";
    const KIND_TITLE: &'static str = "Role";
    const UNKNOWN_ID_ERROR: &'static str = "cannot find role";
    const INVALID_ID_ERROR: fn(&str) -> ApiError = not_found_error;
    const PARSE_BODY: fn(&[u8]) -> Result<Wanted, ApiError> = |text| Ok(object::parse_body::<RoleBody>(text)?.0);
    const DELETE_COMMAND: fn([u8; 16]) -> AclWrite<'static> = AclWrite::DeleteRole;

    fn name_of(view: &View, id: [u8; 16]) -> Result<Option<String>, StateError> {
        Ok(view.acl_role(&id)?.map(|row| row.value.name.to_owned()))
    }

    fn id_of(view: &View, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        view.acl_role_id_by_name(name)
    }

    fn find(view: &View, id: [u8; 16]) -> Result<Option<Role>, ApiError> {
        view.acl_role(&id)?.map(|row| to_api(view, &row)).transpose()
    }

    fn all(view: &View) -> Result<Vec<Role>, ApiError> {
        view.acl_roles()?.iter().map(|row| to_api(view, row)).collect()
    }

    fn write_command<'w>(view: &View, id: [u8; 16], wanted: &'w Wanted) -> Result<AclWrite<'w>, ApiError> {
        let policies = links::resolve_ids::<Policy>(view, &wanted.policies)?;
        let identities = links::identities_from_api(&wanted.services, &wanted.nodes)?;
        let Wanted { name, description, .. } = wanted;
        Ok(AclWrite::Role(AclRole { id, name, description, policies, identities }))
    }
}
