//! Creates a link to another cluster with one of its tokens.
//!
//! The other cluster is asked twice. The first request changes nothing and returns its name, so that a link which this cluster would
//! refuse uses no token and leaves nothing behind there.

use super::connection::KEY_PURPOSE;
use crate::cluster::ca;
use crate::cluster::datacenter::{ReportedDatacenter, check_name};
use crate::cluster::enrol::{self, JoinOutcome, JoiningNode, LinkOrigin, RefusalCode};
use crate::cluster::identity::{ClusterCa, SecretSealer};
use crate::cluster::link_row::{self, LinkChangeError};
use crate::cluster::token::{BadToken, Purpose, Token};
use konsul_api::number::to_u64;
use konsul_replication::raft::{Consistency, SupportedVersions};
use konsul_replication::telemetry::chain;
use konsul_replication::tls::is_node_name;
use konsul_state::{AuditEvent, Link, OutgoingLink, RowLimit};
use rcgen::KeyPair;

/// The request of an operator.
pub struct NewLink<'r> {
    pub token: &'r Token,
    /// The only addresses to use; empty: those in the token, and later those of the other cluster's members.
    pub via: &'r [String],
    /// The name of this datacenter.
    pub own_datacenter: &'r str,
    /// The row for the audit, without its target.
    pub event: AuditEvent<'r>,
}

/// The reason why a link was not created.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("the other datacenter refuses the link: {0}")]
    Refused(String),
    #[error(
        "the other datacenter cannot be reached: {0}. Every server here has to reach its port for peers, usually 8300; \
         if that has another address from here, name it with --via"
    )]
    Unreachable(String),
    #[error("create the key of the link: {0}")]
    Key(String),
    #[error(transparent)]
    Check(#[from] LinkChangeError),
    #[error(
        "{datacenter} has accepted the link, but this cluster may not have stored it ({cause}); if `konsulctl cluster \
             links` does not list it, repeat the command with a new token"
    )]
    NotStored { datacenter: String, cause: String },
}

/// The other cluster, as it describes itself.
struct OtherCluster {
    datacenter: String,
    cluster_id: [u8; 16],
    addresses: Vec<String>,
}

/// Creates the link, and returns the name of the other datacenter. With the token of an existing link, nothing is changed.
pub async fn create(ca: &ClusterCa, new: NewLink<'_>) -> Result<String, SetupError> {
    let consensus = ca.consensus();
    let token_id = new.token.id().bytes();
    let Purpose::Link { ca_pin } = new.token.purpose() else {
        return Err(LinkChangeError::Refused(BadToken::NotForLink.to_string()).into());
    };
    let permit = consensus.permit(Consistency::Strong).await.map_err(LinkChangeError::from)?;
    let known = consensus.view(&permit).map_err(LinkChangeError::from)?.links().map_err(LinkChangeError::from)?;
    let known: Vec<Link> = known.into_iter().map(|row| row.value).collect();
    if let Some(datacenter) = datacenter_linked_by_token(&known, &new).map_err(LinkChangeError::Refused)? {
        return Ok(datacenter);
    }

    // The first request is a dry run, which returns the name of the other cluster.
    let key = ca::new_key().map_err(|error| SetupError::Key(chain(&error)))?;
    let mut applicant = applicant(ca, new.own_datacenter, key);
    let other = enrol_at_any_address(&new, &applicant).await?;
    check_fits(&known, &other).map_err(LinkChangeError::Refused)?;
    let sealed = SecretSealer::of(ca).seal(applicant.key.serialize_pem().as_bytes(), KEY_PURPOSE).await;
    let sealed_key = sealed.map_err(|error| SetupError::Key(chain(&error)))?;

    // The second request uses the token.
    if let Some(origin) = &mut applicant.link {
        origin.is_dry_run = false;
    }
    let OtherCluster { datacenter, cluster_id, mut addresses } = enrol_at_any_address(&new, &applicant).await?;
    addresses.sort();
    let has_fixed_addresses = !new.via.is_empty();
    let addresses = if has_fixed_addresses { new.via.to_vec() } else { addresses };
    let created_ms = new.event.time_ms;
    let outgoing = OutgoingLink { token_id, sealed_key, ca_pin, addresses, has_fixed_addresses, created_ms };
    let edit = |link: &mut Link| {
        if link_row::is_of_other_cluster(link, cluster_id) {
            return Err(name_clash(&datacenter));
        }
        *link = Link { datacenter: datacenter.clone(), cluster_id, outgoing: Some(outgoing.clone()), ..link.clone() };
        Ok(())
    };
    let target = format!("link to {datacenter}");
    match link_row::change(consensus, &datacenter, Some(AuditEvent { target: &target, ..new.event }), edit).await {
        Ok(()) => Ok(datacenter),
        Err(error) => Err(SetupError::NotStored { datacenter, cause: chain(&error) }),
    }
}

/// Returns the datacenter to which the token has already created a link. Fails if the request names other addresses than that link has.
fn datacenter_linked_by_token(known: &[Link], new: &NewLink<'_>) -> Result<Option<String>, String> {
    let token_id = new.token.id().bytes();
    for link in known {
        if let Some(outgoing) = &link.outgoing
            && outgoing.token_id == token_id
        {
            if !new.via.is_empty() && outgoing.addresses != new.via {
                return Err(format!(
                    "this token has already created the link to {}; other addresses need a new token",
                    link.datacenter
                ));
            }
            return Ok(Some(link.datacenter.clone()));
        }
    }
    Ok(None)
}

/// Describes this server for a request that changes nothing.
fn applicant(ca: &ClusterCa, own_datacenter: &str, key: KeyPair) -> JoiningNode {
    let identity = ca.consensus().identity();
    JoiningNode {
        name: identity.name.clone(),
        rpc_address: String::new(),
        http_url: String::new(),
        versions: SupportedVersions::THIS_BINARY,
        datacenter: ReportedDatacenter(Some(own_datacenter.to_owned())),
        link: Some(LinkOrigin { cluster_id: identity.cluster_id, is_dry_run: true }),
        key,
        files: None,
    }
}

/// Checks that this cluster can store a link to the other one.
fn check_fits(known: &[Link], other: &OtherCluster) -> Result<(), String> {
    let name = &other.datacenter;
    if let Some(link) = known.iter().find(|link| link.datacenter.eq_ignore_ascii_case(name)) {
        if link_row::is_of_other_cluster(link, other.cluster_id) {
            return Err(name_clash(&link.datacenter));
        }
        // The renewal of a link skips the check of the name, because earlier releases accepted any name.
        if link.outgoing.is_some() {
            return Ok(());
        }
    } else if to_u64(known.len()) >= RowLimit::Links.rows_max() {
        return Err(format!("this cluster is linked with {} datacenters, which is the limit", known.len()));
    }
    check_name(name).map_err(|why| {
        format!("{name:?} cannot be the name of a linked datacenter: {why}. Rename it: {}", link_row::RENAME_ADVICE)
    })
}

fn name_clash(name: &str) -> String {
    format!(
        "this cluster is already linked with another cluster that is called {name}. If that one no longer exists, run \
         `konsulctl cluster unlink {name}` here. Otherwise rename the new one: {}",
        link_row::RENAME_ADVICE
    )
}

/// Tries the addresses in order, until one admits this cluster or refuses it for good. If none does, the error has the last failure.
async fn enrol_at_any_address(new: &NewLink<'_>, applicant: &JoiningNode) -> Result<OtherCluster, SetupError> {
    let mut failure = "the token names no address".to_owned();
    for address in if new.via.is_empty() { new.token.contacts() } else { new.via } {
        failure = match enrol::join(new.token, address, applicant).await {
            Ok(JoinOutcome::AgentAdmitted {
                cluster_id,
                member_addresses,
                datacenter: ReportedDatacenter(Some(datacenter)),
            }) if is_node_name(&datacenter) => {
                return Ok(OtherCluster { datacenter, cluster_id, addresses: member_addresses });
            }
            Ok(JoinOutcome::Refused { code: RefusalCode::TryLater, why }) => format!("{address}: {why}"),
            Ok(JoinOutcome::Refused { why, .. }) => return Err(SetupError::Refused(why)),
            Ok(JoinOutcome::NotLeader { .. }) => format!("{address} has no leader"),
            Ok(JoinOutcome::AgentAdmitted { .. } | JoinOutcome::NotMember | JoinOutcome::Admitted(_)) => {
                format!("{address} does not belong to the cluster of the token")
            }
            Err(error) => chain(&error),
        };
    }
    Err(SetupError::Unreachable(failure))
}
