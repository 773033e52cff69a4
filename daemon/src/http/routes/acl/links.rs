//! Links from a token or a role to policies, roles and identities.

use super::id_text;
use super::named_object::NamedObject;
use crate::http::protocol::error::ApiError;
use konsul_api::acl::{NodeIdentity, PolicyOrRoleLink, ServiceIdentity};
use konsul_state::{Identities, View};
use uuid::Uuid;

/// Resolves the links in a request to ids, without duplicates.
pub(super) fn resolve_ids<N: NamedObject>(view: &View, links: &[PolicyOrRoleLink]) -> Result<Vec<[u8; 16]>, ApiError> {
    let mut ids = Vec::new();
    for link in links {
        let id = resolve_id::<N>(view, link)?;
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Returns the id of the object that a link names: by its id, or else by its name.
fn resolve_id<N: NamedObject>(view: &View, link: &PolicyOrRoleLink) -> Result<[u8; 16], ApiError> {
    let kind = N::KIND;
    if link.id.is_empty() {
        let id = N::id_of(view, &link.name)?;
        return id.ok_or_else(|| ApiError::refused_with_500(format!("No such ACL {kind} with name {:?}", link.name)));
    }
    if let Ok(id) = Uuid::try_parse(&link.id)
        && N::name_of(view, id.into_bytes())?.is_some()
    {
        return Ok(id.into_bytes());
    }
    Err(ApiError::refused_with_500(format!("No such ACL {kind} with ID {:?}", link.id)))
}

/// Converts ids to the links of a response. Deleted objects are left out.
pub(super) fn links_from_ids<N: NamedObject>(view: &View, ids: &[[u8; 16]]) -> Result<Vec<PolicyOrRoleLink>, ApiError> {
    let mut links = Vec::new();
    for id in ids {
        if let Some(name) = N::name_of(view, *id)? {
            links.push(PolicyOrRoleLink { id: id_text(*id), name });
        }
    }
    Ok(links)
}

pub(super) fn identities_from_api<'b>(
    services: &'b [ServiceIdentity],
    nodes: &'b [NodeIdentity],
) -> Result<Identities<'b>, ApiError> {
    if services.iter().any(|service| service.service_name.is_empty()) {
        return Err(ApiError::refused_with_500("Service identity is missing the service name field on this token"));
    }
    if nodes.iter().any(|node| node.node_name.is_empty() || node.datacenter.is_empty()) {
        return Err(ApiError::refused_with_500(
            "Node identity is missing the node name or the datacenter field on this token",
        ));
    }
    Ok(Identities {
        services: services
            .iter()
            .map(|service| konsul_state::ServiceIdentity {
                name: &service.service_name,
                datacenters: service.datacenters.iter().map(String::as_str).collect(),
            })
            .collect(),
        nodes: nodes
            .iter()
            .map(|node| konsul_state::NodeIdentity { name: &node.node_name, datacenter: &node.datacenter })
            .collect(),
    })
}

/// Converts identities to those of a response.
pub(super) fn identities_to_api(identities: &Identities<'_>) -> (Vec<ServiceIdentity>, Vec<NodeIdentity>) {
    let services = identities.services.iter().map(|service| ServiceIdentity {
        service_name: service.name.to_owned(),
        datacenters: service.datacenters.iter().map(|name| (*name).to_owned()).collect(),
    });
    let nodes = identities
        .nodes
        .iter()
        .map(|node| NodeIdentity { node_name: node.name.to_owned(), datacenter: node.datacenter.to_owned() });
    (services.collect(), nodes.collect())
}
