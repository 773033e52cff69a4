//! Decides whether another cluster may have a link to this one, and stores it.

use super::message::{EnrolRequest, LinkOrigin};
use crate::audit::{event, format_origin};
use crate::cluster::link_row::{self, LinkChangeError, RENAME_ADVICE};
use crate::cluster::token::BadToken;
use konsul_api::link::DEFAULT_LINK_POLICY;
use konsul_replication::raft::Consensus;
use konsul_replication::tls::is_node_name;
use konsul_state::{AuditEvent, IncomingLink, JoinRole, Link};
use std::net::SocketAddr;

/// A cluster that asks for a link. The refusals are shown on that cluster.
pub(super) struct LinkApplicant<'r> {
    /// The server that has sent the request.
    server: &'r str,
    datacenter: &'r str,
    pub(super) origin: LinkOrigin,
}

impl<'r> LinkApplicant<'r> {
    /// Checks that both the request and its token are for a link, and that the names are valid. `role`: the role that the cluster has
    /// stored for the token, because a client can change the text of a token.
    pub(super) fn new(request: &'r EnrolRequest, role: JoinRole) -> Result<LinkApplicant<'r>, String> {
        let Some(origin) = request.link.0 else { return Err(BadToken::ForLink.to_string()) };
        if role != JoinRole::Datacenter {
            return Err(BadToken::NotForLink.to_string());
        }
        match request.datacenter.0.as_deref() {
            Some(datacenter) if is_node_name(datacenter) && is_node_name(&request.name) => {
                Ok(LinkApplicant { server: &request.name, datacenter, origin })
            }
            Some(_) | None => Err("the request has an invalid name".to_owned()),
        }
    }

    /// Refuses a link from this cluster itself, and one whose datacenter name this cluster or another linked cluster has.
    pub(super) fn check(&self, consensus: &Consensus, own_datacenter: &str) -> Result<(), LinkChangeError> {
        if self.origin.cluster_id == consensus.identity().cluster_id {
            let why = "the token is from this same cluster; run `konsulctl cluster link` on the other one";
            return Err(LinkChangeError::Refused(why.to_owned()));
        }
        if self.datacenter.eq_ignore_ascii_case(own_datacenter) {
            let why = format!("both datacenters are called {own_datacenter}. Rename one of them: {RENAME_ADVICE}");
            return Err(LinkChangeError::Refused(why));
        }
        let known = consensus.state().view()?.link(self.datacenter)?;
        match known {
            Some(row) => self.check_name(&row.value).map_err(LinkChangeError::Refused),
            None => Ok(()),
        }
    }

    /// Refuses the applicant if `known`, the link with its datacenter name, belongs to another cluster.
    fn check_name(&self, known: &Link) -> Result<(), String> {
        if !link_row::is_of_other_cluster(known, self.origin.cluster_id) {
            return Ok(());
        }
        let name = &known.datacenter;
        Err(format!(
            "it is already linked with another cluster that is called {name}. If that one no longer exists, run `konsulctl \
             cluster unlink {name}` there. Otherwise rename this datacenter: {RENAME_ADVICE}"
        ))
    }

    /// Stores the key. A link replaces the one from the same cluster, and keeps its policy, even if that cluster had another name.
    pub(super) async fn store(
        &self,
        consensus: &Consensus,
        spki_hash: [u8; 32],
        from: SocketAddr,
        now_ms: u64,
    ) -> Result<(), LinkChangeError> {
        let former_link = self.link_under_former_name(consensus)?;
        let event = AuditEvent {
            time_ms: now_ms,
            event: event::LINK_CREATE,
            client: self.server,
            client_address: &format_origin(&from.ip().to_string(), &consensus.identity().name),
            target: &format!("link from {}", self.datacenter),
            outcome: "ok",
        };
        link_row::change(consensus, self.datacenter, Some(event), |link| {
            self.set_incoming(link, former_link.as_ref(), spki_hash, now_ms)
        })
        .await?;
        // The link under the former name is removed, now that the new one has its policy.
        let Some(Link { datacenter: former_name, .. }) = former_link else { return Ok(()) };
        let event = AuditEvent { event: event::LINK_REMOVE, target: &format!("link from {former_name}"), ..event };
        let remove = |link: &mut Link| {
            link.incoming = None;
            Ok(())
        };
        link_row::change(consensus, &former_name, Some(event), remove).await
    }

    /// Returns the link from the same cluster, if that had another name.
    fn link_under_former_name(&self, consensus: &Consensus) -> Result<Option<Link>, LinkChangeError> {
        let mut links = consensus.state().view()?.links()?.into_iter().map(|row| row.value);
        Ok(links.find(|link| {
            let has_other_name = !link.datacenter.eq_ignore_ascii_case(self.datacenter);
            has_other_name && link.cluster_id == self.origin.cluster_id && link.incoming.is_some()
        }))
    }

    /// Lets the link accept this key. It keeps its policy, or else takes that of `former_link`.
    fn set_incoming(
        &self,
        link: &mut Link,
        former_link: Option<&Link>,
        spki_hash: [u8; 32],
        now_ms: u64,
    ) -> Result<(), String> {
        self.check_name(link)?;
        let former_incoming = former_link.and_then(|former| former.incoming.as_ref());
        let policy = match link.incoming.as_ref().or(former_incoming) {
            Some(replaced) => replaced.policy.clone(),
            None => DEFAULT_LINK_POLICY.to_owned(),
        };
        link.incoming = Some(IncomingLink { spki_hash, policy, created_ms: now_ms });
        link.cluster_id = self.origin.cluster_id;
        Ok(())
    }
}
