//! Rotates signing keys. A voter generates new keys and writes them only if no other node did so meanwhile. The leader rotates every month.

use super::keys::KeySet;
use super::message::{MemberRequest, MemberResponse, Rotation, call, call_leader};
use super::records::{damaged, keys_record, no_tenant};
use super::signer::SigningError;
use super::{Issuer, IssuerError};
use crate::cluster::identity::ClusterCaError;
use konsul_state::View;
use std::time::Duration;

/// Largest difference of the voters' clocks. With a greater one, a key that is still needed could be removed.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

impl Rotation {
    fn new_key_count(self) -> usize {
        if self == Rotation::Regular { 1 } else { 2 }
    }
}

impl Issuer {
    /// Replaces keys of a tenant. A node that cannot seal private keys asks the leader to do it.
    pub async fn rotate(&self, tenant: &str, how: Rotation) -> Result<(), IssuerError> {
        match self.rotate_locally(tenant, how).await {
            Err(IssuerError::Sealing(ClusterCaError::NoSealingKey { .. }))
                if !self.inner.consensus.leader_contact().is_leader =>
            {
                match call_leader(&self.inner.consensus, &MemberRequest::Rotate { tenant: tenant.to_owned(), how })
                    .await?
                {
                    MemberResponse::Done => Ok(()),
                    response => Err(IssuerError::Refused(response.into_error_text())),
                }
            }
            rotated => rotated,
        }
    }

    pub(super) async fn rotate_locally(&self, tenant: &str, how: Rotation) -> Result<(), IssuerError> {
        let mut fresh = Vec::new();
        for _ in 0..how.new_key_count() {
            fresh.push(self.inner.signer.fresh_key(tenant).await?);
        }
        let now_ms = self.now_ms();
        let changed = |view: &View, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged)?;
            let is_there = self.inner.records.tenants_in(view)?.named(tenant).is_some();
            if is_there == (how == Rotation::First) {
                // Another request created or deleted the tenant a moment ago.
                return Err(if is_there { IssuerError::Raced } else { no_tenant(tenant) });
            }
            if let Some(left) = keys.propagation_left(now_ms).filter(|_| how == Rotation::Regular) {
                return Err(IssuerError::Conflict(format!(
                    "verifiers may not know the next key yet; rotate in {} min, or, if the keys were stolen, with --compromised",
                    left.as_secs().div_ceil(60)
                )));
            }
            let both = || [fresh[0].clone(), fresh[fresh.len() - 1].clone()];
            let after = match how {
                Rotation::First => KeySet::new(1, both(), now_ms),
                Rotation::Regular => keys.rotated(fresh[0].clone(), now_ms),
                Rotation::Compromised => KeySet::new(keys.next_number(), both(), now_ms),
                Rotation::Lost => keys.replaced(both(), now_ms),
            };
            Ok(after.encode())
        };
        self.inner.records.change(&keys_record(tenant), changed).await
    }

    /// Rotates and removes keys of all tenants where that is due. Runs on the leader.
    pub async fn maintain_keys(&self) -> Result<(), IssuerError> {
        let tenants = self.inner.records.all_tenants().await?;
        let now_ms = self.now_ms();
        let overdue = tenants.iter().filter_map(|(_, keys)| keys.overdue(now_ms)).max();
        self.inner.metrics.overdue(overdue.unwrap_or_default());
        for (tenant, keys) in tenants {
            let name = &tenant.name;
            let is_lost = |key| {
                let opened = self.inner.signer.open(name, key);
                matches!(opened, Err(SigningError::Sealed(ClusterCaError::NoDataKey { .. })))
            };
            if keys.active().is_some_and(is_lost) {
                tracing::warn!(
                    tenant = name,
                    "the signing keys cannot be decrypted, because their sealing key is lost; new ones are created"
                );
                self.rotate_locally(name, Rotation::Lost).await?;
            } else if keys.overdue(now_ms).is_some() {
                if let Some(node) = self.skewed_voter().await {
                    tracing::warn!(
                        node,
                        "the clocks of the voters differ, so signing keys are not rotated; correct the clocks"
                    );
                    return Ok(());
                }
                self.rotate_locally(name, Rotation::Regular).await?;
                tracing::info!(tenant = name, "the next signing key is now in use");
            } else if keys.without_expired(now_ms).is_some() {
                self.forget_expired(name, now_ms).await?;
            }
        }
        Ok(())
    }

    /// Resets the metric of overdue rotations when this node stops leading: the new leader reports it.
    pub fn end_term(&self) {
        self.inner.metrics.overdue(Duration::ZERO);
    }

    async fn forget_expired(&self, tenant: &str, now_ms: u64) -> Result<(), IssuerError> {
        let without = |_: &_, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged)?;
            Ok(keys.without_expired(now_ms).unwrap_or(keys).encode())
        };
        self.inner.records.change(&keys_record(tenant), without).await
    }

    /// Returns the name of a voter whose clock differs from this node's. Voters that do not answer are ignored.
    async fn skewed_voter(&self) -> Option<String> {
        let own = self.inner.consensus.identity().node_id;
        let members = self.inner.consensus.status().members;
        for voter in members.into_iter().filter(|member| member.is_voter && member.peer.id != own) {
            if let Ok(MemberResponse::Time { now_ms }) =
                call(&self.inner.consensus, &voter.peer, &MemberRequest::Time).await
                && Duration::from_millis(now_ms.abs_diff(self.now_ms())) > CLOCK_SKEW_MAX
            {
                return Some(voter.peer.info.name);
            }
        }
        None
    }
}
