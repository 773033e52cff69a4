//! Forms a cluster of one at the request of an operator: `konsulctl cluster init`.

use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::discovery::{ContactPoint, Discovery};
use crate::cluster::init_or_join_requests::InitOrJoinError;
use crate::cluster::new_node::{NewMembership, NewNodeConfig};
use futures_util::future::join_all;
use konsul_replication::peer;
use konsul_replication::telemetry::chain;
use std::time::Duration;

/// Time limit for a contact point. One that does not answer is considered absent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Forms the cluster, unless discovery finds an existing one.
pub async fn form(
    me: &NewNodeConfig,
    discovery: &Discovery,
    datacenter: Option<String>,
    now_ms: u64,
) -> Result<NewMembership, InitOrJoinError> {
    if let (Some(configured), Some(wanted)) = (&me.datacenter.0, &datacenter)
        && configured != wanted
    {
        let why = format!(
            "this host has http.datacenter = {configured:?}; to call the datacenter {wanted}, remove this key and restart konsuld"
        );
        return Err(InitOrJoinError::Refused { why });
    }
    let contact_points = discovery.find_contact_points().await;
    if let Some(why) = describe_existing_member(&contact_points, me.files().is_some()).await {
        return Err(InitOrJoinError::Refused { why });
    }
    let rpc_address = me.advertised_address(None).map_err(|error| InitOrJoinError::failed(&error))?;
    let formed = me.form_cluster(uuid::Uuid::new_v4().into_bytes(), rpc_address, now_ms);
    let formed = formed.map_err(|error| InitOrJoinError::failed(&error))?;
    Ok(NewMembership { datacenter: ReportedDatacenter(datacenter), ..formed })
}

/// Describes a member that answers at one of these contact points, and what to do. A node without a cluster has no certificate that names
/// it. If the hosts bring their certificates, it has one, but no proof of membership.
async fn describe_existing_member(points: &[ContactPoint], has_cert_files: bool) -> Option<String> {
    let probes = points.iter().map(|point| describe_member_at(point, has_cert_files));
    join_all(probes).await.into_iter().flatten().next()
}

/// Describes the member at this contact point, and what to do. Returns `None` if no member answers there.
async fn describe_member_at(point: &ContactPoint, has_cert_files: bool) -> Option<String> {
    let identity = match peer::fetch_server_identity(&point.address, PROBE_TIMEOUT).await {
        Ok(identity) => identity?,
        Err(error) => {
            tracing::debug!(via = %point.address, error = chain(&error), "no member there");
            return None;
        }
    };
    // With certificate files, a node without a cluster has a certificate too, but no proof of membership.
    if has_cert_files && identity.member.is_none() {
        return None;
    }
    let source = point.source.name();
    let name = identity.name;
    let address = &point.address;
    Some(format!(
        "discovery.methods {source:?} found {name}, a member of an existing cluster, at {address}: join \
          that cluster with `konsulctl cluster join`, or remove the address from `discovery` to form a \
          second cluster"
    ))
}
