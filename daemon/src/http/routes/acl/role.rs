//! Roles: named sets of policies and identities.

use super::body::{Body as Wanted, RoleBody};
use super::linked;
use super::named::Named;
use super::{ListFilter, absent, hash, id_text, listed, requested};
use crate::go_format::object;
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::error::{ApiError, ApiResult};
use konsul_api::acl::{Policy, Role};
use konsul_state::{AclRole, AclWrite, Row, StateError, View};

fn shown(view: &View, row: &Row<AclRole<'_>>) -> Result<Role, ApiError> {
    let value = &row.value;
    let (service_identities, node_identities) = linked::shown(&value.identities);
    let role = Role {
        id: id_text(value.id),
        name: value.name.to_owned(),
        description: value.description.to_owned(),
        policies: linked::links::<Policy>(view, &value.policies)?,
        service_identities,
        node_identities,
        ..Role::default()
    };
    let hash = hash(&role);
    Ok(Role { hash, create_index: row.create_index.get(), modify_index: row.modify_index.get(), ..role })
}

pub(super) async fn list(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let policy = ListFilter::of(request, "policy");
    let list = move |view: &View| {
        let mut roles = Role::all(view)?;
        roles.retain(|role| policy.accepts(role.policies.iter().map(|link| &link.id)));
        Ok(roles)
    };
    listed(context, request, requested(context, request).await?, list).await
}

impl Named for Role {
    const WORD: &'static str = "role";
    const TITLE: &'static str = "Role";
    const UNKNOWN: &'static str = "cannot find role";
    const ABSENT: fn() -> ApiError = absent;
    const WANTED: fn(&[u8]) -> Result<Wanted, ApiError> = |text| Ok(object::read::<RoleBody>(text)?.0);
    const DELETION: fn([u8; 16]) -> AclWrite<'static> = AclWrite::DeleteRole;

    fn name_of(view: &View, id: [u8; 16]) -> Result<Option<String>, StateError> {
        Ok(view.acl_role(&id)?.map(|row| row.value.name.to_owned()))
    }

    fn id_of(view: &View, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        view.acl_role_named(name)
    }

    fn find(view: &View, id: [u8; 16]) -> Result<Option<Role>, ApiError> {
        view.acl_role(&id)?.map(|row| shown(view, &row)).transpose()
    }

    fn all(view: &View) -> Result<Vec<Role>, ApiError> {
        view.acl_roles()?.iter().map(|row| shown(view, row)).collect()
    }

    fn write<'w>(view: &View, id: [u8; 16], wanted: &'w Wanted) -> Result<AclWrite<'w>, ApiError> {
        let policies = linked::ids::<Policy>(view, &wanted.policies)?;
        let identities = linked::identities(&wanted.services, &wanted.nodes)?;
        let Wanted { name, description, .. } = wanted;
        Ok(AclWrite::Role(AclRole { id, name, description, policies, identities }))
    }
}
