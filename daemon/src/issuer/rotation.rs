//! Rotates signing keys. A voter generates new keys and writes them only if no other node did so meanwhile. The leader rotates every month.

use super::keys::{KeySet, NewKey, StoredSigningKey};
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
        let rotated = self.rotate_locally(tenant, reason).await;
        let lacks_sealing_key = matches!(rotated, Err(IssuerError::Sealing(ClusterCaError::NoSealingKey { .. })));
        let should_ask_leader = lacks_sealing_key && !self.inner.consensus.leader_contact().is_leader;
        if !should_ask_leader {
            return rotated;
        }
        let request = MemberRequest::Rotate { tenant: tenant.to_owned(), reason };
        match call_leader(&self.inner.consensus, &request).await? {
            MemberResponse::Rotated => Ok(()),
            response => Err(IssuerError::RefusedByMember(response.into_error_text())),
        }
    }

    pub(super) async fn rotate_locally(&self, tenant: &str, reason: RotationReason) -> Result<(), IssuerError> {
        let mut fresh = Vec::new();
        for _ in 0..reason.new_key_count() {
            fresh.push(self.inner.signer.generate_sealed_key(tenant).await?);
        }
        let now_ms = self.now_ms();
        let rotate = |view: &View, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged_record_error)?;
            self.check_tenant_fits_reason(view, tenant, reason)?;
            Ok(keys_after_rotation(&keys, reason, &fresh, now_ms)?.encode())
        };
        self.inner.tenant_store.update_record(&key_set_record_key(tenant), rotate).await
    }

    /// Fails if another request has created or deleted the tenant a moment ago.
    fn check_tenant_fits_reason(&self, view: &View, tenant: &str, reason: RotationReason) -> Result<(), IssuerError> {
        let exists = self.inner.tenant_store.tenants_in(view)?.find_by_name(tenant).is_some();
        let is_new = reason == RotationReason::NewTenant;
        if is_new && exists {
            return Err(IssuerError::ConcurrentChange);
        }
        if !is_new && !exists {
            return Err(unknown_tenant_error(tenant));
        }
        Ok(())
    }

    /// Returns whether no node can unseal this key any more.
    fn is_key_lost(&self, tenant: &str, key: &StoredSigningKey) -> bool {
        let unsealed = self.inner.signer.unseal_key(tenant, key);
        matches!(unsealed, Err(SigningError::Unseal(ClusterCaError::NoDataKey { .. })))
    }

    /// Rotates and removes keys of all tenants where that is due. Runs on the leader.
    pub async fn maintain_keys(&self) -> Result<(), IssuerError> {
        let tenants = self.inner.tenant_store.tenants_with_keys().await?;
        let now_ms = self.now_ms();
        let overdue = tenants.iter().filter_map(|(_, keys)| keys.rotation_overdue_by(now_ms)).max();
        self.inner.metrics.set_rotation_overdue(overdue.unwrap_or_default());
        for (tenant, keys) in tenants {
            let name = &tenant.name;
            if keys.active().is_some_and(|key| self.is_key_lost(name, key)) {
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
        let remove_expired = |_: &_, before: &[u8]| {
            let keys = KeySet::decode(before).map_err(damaged_record_error)?;
            Ok(keys.without_expired(now_ms).unwrap_or(keys).encode())
        };
        self.inner.tenant_store.update_record(&key_set_record_key(tenant), remove_expired).await
    }

    /// Returns the name of a voter whose clock differs from this node's. Voters that do not answer are ignored.
    async fn voter_with_clock_skew(&self) -> Option<String> {
        let own_id = self.inner.consensus.identity().node_id;
        let members = self.inner.consensus.status().members;
        for voter in members.into_iter().filter(|member| member.is_voter && member.peer.id != own_id) {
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

/// `fresh`: as many new keys as the reason needs.
fn keys_after_rotation(
    keys: &KeySet,
    reason: RotationReason,
    fresh: &[NewKey],
    now_ms: u64,
) -> Result<KeySet, IssuerError> {
    let active_and_next = || [fresh[0].clone(), fresh[1].clone()];
    match reason {
        RotationReason::NewTenant => Ok(KeySet::new(1, active_and_next(), now_ms)),
        RotationReason::Compromised => Ok(KeySet::new(keys.next_sequence_number(), active_and_next(), now_ms)),
        RotationReason::Lost => Ok(keys.with_lost_keys_replaced(active_and_next(), now_ms)),
        RotationReason::Regular => match keys.propagation_time_left(now_ms) {
            Some(left) => Err(IssuerError::Conflict(format!(
                "verifiers may not know the next key yet; rotate in {} min, or, if the keys were stolen, with --compromised",
                left.as_secs().div_ceil(60)
            ))),
            None => Ok(keys.rotated(fresh[0].clone(), now_ms)),
        },
    }
}
