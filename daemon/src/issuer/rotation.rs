//! Rotates signing keys. A voter generates new keys and writes them only if no other node did so meanwhile. The leader rotates every month.

use super::keys::KeySet;
use super::message::{MemberRequest, MemberResponse, RotationReason, call_leader, call_member};
use super::records::{damaged_record_error, key_set_record_key, unknown_tenant_error};
use super::signer::SigningError;
use super::{Issuer, IssuerError};
use crate::cluster::identity::ClusterCaError;
use konsul_state::View;
use std::time::Duration;

/// Largest difference of the voters' clocks. With a greater one, a key that is still needed could be removed.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

impl RotationReason {
    fn new_key_count(self) -> usize {
        if self == RotationReason::Regular { 1 } else { 2 }
    }
}

impl Issuer {
    /// Replaces keys of a tenant. A node that cannot seal private keys asks the leader to do it.
    pub async fn rotate(&self, tenant: &str, reason: RotationReason) -> Result<(), IssuerError> {
        match self.rotate_locally(tenant, reason).await {
            Err(IssuerError::Sealing(ClusterCaError::NoSealingKey { .. }))
                if !self.inner.consensus.leader_contact().is_leader =>
            {
                match call_leader(&self.inner.consensus, &MemberRequest::Rotate { tenant: tenant.to_owned(), reason })
                    .await?
                {
                    MemberResponse::Rotated => Ok(()),
                    response => Err(IssuerError::RefusedByMember(response.into_error_text())),
                }
            }
            rotated => rotated,
        }
    }

    pub(super) async fn rotate_locally(&self, tenant: &str, how: RotationReason) -> Result<(), IssuerError> {
        let mut fresh = Vec::new();
        for _ in 0..how.new_key_count() {
            fresh.push(self.inner.signer.generate_sealed_key(tenant).await?);
        }
        let now_ms = self.now_ms();
        let changed = |view: &View, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged_record_error)?;
            let is_there = self.inner.tenant_store.tenants_in(view)?.find_by_name(tenant).is_some();
            if is_there == (how == RotationReason::NewTenant) {
                // Another request created or deleted the tenant a moment ago.
                return Err(if is_there { IssuerError::ConcurrentChange } else { unknown_tenant_error(tenant) });
            }
            if let Some(left) = keys.propagation_time_left(now_ms).filter(|_| how == RotationReason::Regular) {
                return Err(IssuerError::Conflict(format!(
                    "verifiers may not know the next key yet; rotate in {} min, or, if the keys were stolen, with --compromised",
                    left.as_secs().div_ceil(60)
                )));
            }
            let both = || [fresh[0].clone(), fresh[fresh.len() - 1].clone()];
            let after = match how {
                RotationReason::NewTenant => KeySet::new(1, both(), now_ms),
                RotationReason::Regular => keys.rotated(fresh[0].clone(), now_ms),
                RotationReason::Compromised => KeySet::new(keys.next_sequence_number(), both(), now_ms),
                RotationReason::Lost => keys.with_lost_keys_replaced(both(), now_ms),
            };
            Ok(after.encode())
        };
        self.inner.tenant_store.update_record(&key_set_record_key(tenant), changed).await
    }

    /// Rotates and removes keys of all tenants where that is due. Runs on the leader.
    pub async fn maintain_keys(&self) -> Result<(), IssuerError> {
        let tenants = self.inner.tenant_store.tenants_with_keys().await?;
        let now_ms = self.now_ms();
        let overdue = tenants.iter().filter_map(|(_, keys)| keys.rotation_overdue_by(now_ms)).max();
        self.inner.metrics.set_rotation_overdue(overdue.unwrap_or_default());
        for (tenant, keys) in tenants {
            let name = &tenant.name;
            let is_lost = |key| {
                let opened = self.inner.signer.unseal_key(name, key);
                matches!(opened, Err(SigningError::Unseal(ClusterCaError::NoDataKey { .. })))
            };
            if keys.active().is_some_and(is_lost) {
                tracing::warn!(
                    tenant = name,
                    "the signing keys cannot be decrypted, because their sealing key is lost; new ones are created"
                );
                self.rotate_locally(name, RotationReason::Lost).await?;
            } else if keys.rotation_overdue_by(now_ms).is_some() {
                if let Some(node) = self.voter_with_clock_skew().await {
                    tracing::warn!(
                        node,
                        "the clocks of the voters differ, so signing keys are not rotated; correct the clocks"
                    );
                    return Ok(());
                }
                self.rotate_locally(name, RotationReason::Regular).await?;
                tracing::info!(tenant = name, "the next signing key is now in use");
            } else if keys.without_expired(now_ms).is_some() {
                self.remove_expired_keys(name, now_ms).await?;
            }
        }
        Ok(())
    }

    /// Resets the metric of overdue rotations when this node stops leading: the new leader reports it.
    pub fn reset_overdue_metric(&self) {
        self.inner.metrics.set_rotation_overdue(Duration::ZERO);
    }

    async fn remove_expired_keys(&self, tenant: &str, now_ms: u64) -> Result<(), IssuerError> {
        let without = |_: &_, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged_record_error)?;
            Ok(keys.without_expired(now_ms).unwrap_or(keys).encode())
        };
        self.inner.tenant_store.update_record(&key_set_record_key(tenant), without).await
    }

    /// Returns the name of a voter whose clock differs from this node's. Voters that do not answer are ignored.
    async fn voter_with_clock_skew(&self) -> Option<String> {
        let own = self.inner.consensus.identity().node_id;
        let members = self.inner.consensus.status().members;
        for voter in members.into_iter().filter(|member| member.is_voter && member.peer.id != own) {
            if let Ok(MemberResponse::Time { now_ms }) =
                call_member(&self.inner.consensus, &voter.peer, &MemberRequest::ReadClock).await
                && Duration::from_millis(now_ms.abs_diff(self.now_ms())) > CLOCK_SKEW_MAX
            {
                return Some(voter.peer.info.name);
            }
        }
        None
    }
}
