//! Rotates the CA. First all members trust the new one, then all use it, and then the old one is removed. Each step waits for every
//! member, and reports the members that it waits for.
//!
//! Each CA cross-signs its successor, and members present the chain of the last five, also to each other, because
//! `tls.ca_file` may hold a copy of an earlier CA. A node with a certificate of an earlier CA completes TLS only to
//! learn why it is refused.

use super::cluster_ca::{ClusterCa, ClusterCaError, StoredCa};
use super::message::{CaRequest, CaResponse, RotationBlocker, TrustState};
use crate::cluster::ca::{CaGeneration, CaRecord, RotationStage};
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{CertInfo, fingerprint};

/// A member's certificate data, or the reason why it did not report them.
#[derive(Debug, Clone)]
pub(super) struct MemberTrustReport {
    node_id: u64,
    pub(super) name: String,
    pub(super) state: Result<TrustState, String>,
}

/// The next step of a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// No rotation is under way.
    Nothing,
    /// Wait, because these members are not ready.
    Wait(Vec<RotationBlocker>),
    /// All members trust the next CA and every member can sign with it, so it becomes the active one.
    ActivateNextCa,
    /// No member uses the retiring CA, so it is removed.
    RemoveRetiringCa,
    /// No member has the key of the next CA, which was lost with the leader that created it. The rotation is aborted.
    Abort,
}

impl ClusterCa {
    /// Performs the next step of a rotation, if one is under way. Only the leader calls this.
    pub async fn advance_rotation(&self) -> Result<(), ClusterCaError> {
        let Some(StoredCa { record, index }) = self.read_record()? else { return Ok(()) };
        if record.is_rotation_idle() {
            self.set_rotation_blockers(Vec::new());
            return Ok(());
        }
        let step = next_step(&record, &self.poll_members().await);
        let (changed, log_message) = match step {
            Step::Nothing => return Ok(()),
            Step::Wait(blockers) => {
                self.set_rotation_blockers(blockers);
                return Ok(());
            }
            Step::ActivateNextCa => {
                (record.with_next_active()?, "the new certificate authority now signs certificates")
            }
            Step::RemoveRetiringCa => (
                record.with_active_only(),
                "the old certificate authority is no longer trusted: the rotation is complete",
            ),
            Step::Abort => (
                record.with_active_only(),
                "no member has the key of the new certificate authority: the rotation was cancelled",
            ),
        };
        self.set_rotation_blockers(Vec::new());
        self.compare_and_set_record(&changed, index).await?;
        tracing::info!(authority = changed.active().number, "{log_message}");
        Ok(())
    }

    pub(super) async fn poll_members(&self) -> Vec<MemberTrustReport> {
        let members = self.consensus().status().members;
        let requested = members.iter().map(|member| async {
            let state = match self.call(&member.peer, &CaRequest::GetTrustState).await {
                Ok(CaResponse::TrustState(state)) => Ok(state),
                Ok(CaResponse::Refused { why }) => Err(why),
                Ok(other) => Err(format!("it answered {other:?}")),
                Err(error) => Err(chain(&error)),
            };
            let node_id = member.peer.id;
            let name = member.peer.info.name.clone();
            MemberTrustReport { node_id, name, state }
        });
        futures_util::future::join_all(requested).await
    }
}

/// Returns whether the member with this id is the only one of several that has the sealing key of the active CA. If that member does not
/// answer, it counts as having the key. Any other member that does not answer counts as lacking it.
pub async fn needs_sealing_key_of(ca: &ClusterCa, node_id: u64) -> bool {
    let Ok(Some(stored)) = ca.read_record() else { return false };
    let active = stored.record.active();
    let does_this_node_stay = ca.consensus().identity().node_id != node_id;
    if does_this_node_stay && ca.sealing_key(active.sealing_key_id).is_ok() {
        return false;
    }
    let (leaving, others): (Vec<_>, Vec<_>) =
        ca.poll_members().await.into_iter().partition(|member| member.node_id == node_id);
    let may_have_key = leaving.iter().any(|member| member.state.is_err() || member.has_key_of(active));
    let do_others_lack_key = !others.is_empty() && others.iter().all(|member| !member.has_key_of(active));
    may_have_key && do_others_lack_key
}

/// Decides how a rotation continues. The next CA is activated when all members are ready for it, and given up if none has its sealing key.
/// The retiring CA is removed when all members use the active one.
fn next_step(record: &CaRecord, members: &[MemberTrustReport]) -> Step {
    if let Some(next) = record.in_stage(RotationStage::Next) {
        let have_all_answered = members.iter().all(|member| member.state.is_ok());
        let has_any_the_key = members.iter().any(|member| member.has_key_of(next));
        if have_all_answered && !has_any_the_key {
            return Step::Abort;
        }
        let blockers = find_blockers(members, |state| why_not_ready_for(state, next));
        return if blockers.is_empty() { Step::ActivateNextCa } else { Step::Wait(blockers) };
    }
    if record.in_stage(RotationStage::Retiring).is_some() {
        let blockers = find_blockers(members, |state| why_not_on_active_ca(state, record.active()));
        return if blockers.is_empty() { Step::RemoveRetiringCa } else { Step::Wait(blockers) };
    }
    Step::Nothing
}

/// Returns the members that do not answer, and those for which `why_not_ready` returns a reason.
fn find_blockers(
    members: &[MemberTrustReport],
    why_not_ready: impl Fn(&TrustState) -> Option<String>,
) -> Vec<RotationBlocker> {
    let mut blockers = Vec::new();
    for member in members {
        let reason = match &member.state {
            Ok(state) => why_not_ready(state),
            Err(why) => Some(format!("it does not answer: {why}")),
        };
        if let Some(why) = reason {
            blockers.push(RotationBlocker { node_id: member.node_id, name: member.name.clone(), why });
        }
    }
    blockers
}

fn why_not_ready_for(state: &TrustState, next: &CaGeneration) -> Option<String> {
    if !state.root_fingerprints.contains(&fingerprint(&next.certificate)) {
        return Some(format!("it does not trust CA {} yet", next.number));
    }
    if !state.sealing_key_ids.contains(&next.sealing_key_id) {
        return Some(format!("it lacks sealing key {}", next.sealing_key_id));
    }
    None
}

fn why_not_on_active_ca(state: &TrustState, active: &CaGeneration) -> Option<String> {
    let active_key_id = CertInfo::parse(&active.certificate).ok().and_then(|info| info.key_id);
    if active_key_id.as_deref() == Some(state.issuer_key_id.as_slice()) {
        return None;
    }
    Some(format!("its certificate is not from CA {} yet", active.number))
}

impl MemberTrustReport {
    fn has_key_of(&self, generation: &CaGeneration) -> bool {
        self.state.as_ref().is_ok_and(|state| state.sealing_key_ids.contains(&generation.sealing_key_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ca::{Ca, SealingKey};

    struct RotationFixture {
        record_before: CaRecord,
        record_with_next: CaRecord,
        old_sealing_key: SealingKey,
        new: SealingKey,
    }

    fn rotation() -> RotationFixture {
        let (old_sealing_key, new) = (SealingKey::create().unwrap(), SealingKey::create().unwrap());
        let cas = [1, 2].map(|_| Ca::create([7; 16], 1_800_000_000_000).unwrap());
        let record_before = CaRecord::for_new_cluster(
            cas[0].seal([7; 16], (1, RotationStage::Active), &old_sealing_key, None).unwrap(),
        );
        let next = cas[1].seal([7; 16], (2, RotationStage::Next), &new, Some(&cas[0])).unwrap();
        let record_with_next = record_before.with_next(next).unwrap();
        RotationFixture { record_before, record_with_next, old_sealing_key, new }
    }

    /// Returns a member that trusts the CAs in `record`, and has a certificate of generation `issuer` and these sealing keys.
    fn responding_member(node_id: u64, record: &CaRecord, issuer: usize, keys: &[&SealingKey]) -> MemberTrustReport {
        let key_id = CertInfo::parse(&record.generations()[issuer].certificate).unwrap().key_id.unwrap();
        let shown = TrustState {
            issuer_key_id: key_id,
            not_after_ms: 0,
            root_fingerprints: record.roots().iter().map(fingerprint).collect(),
            sealing_key_ids: keys.iter().map(|key| key.id()).collect(),
        };
        MemberTrustReport { node_id, name: format!("n{node_id}"), state: Ok(shown) }
    }

    fn silent_member(node_id: u64) -> MemberTrustReport {
        MemberTrustReport { node_id, name: format!("n{node_id}"), state: Err("it is down".to_owned()) }
    }

    fn blockers_of(step: &Step) -> Vec<(u64, &str)> {
        match step {
            Step::Wait(waiting) => waiting.iter().map(|w| (w.node_id, w.why.as_str())).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_next_ca_becomes_the_signer_when_all_members_trust_it_and_can_sign_with_it() {
        let RotationFixture { record_before, record_with_next, old_sealing_key, new } = rotation();
        assert_eq!(
            next_step(&record_before, &[responding_member(1, &record_before, 0, &[&old_sealing_key])]),
            Step::Nothing
        );
        let leader = || responding_member(1, &record_with_next, 0, &[&old_sealing_key, &new]);
        let behind = responding_member(2, &record_before, 0, &[&old_sealing_key, &new]);
        let step = next_step(&record_with_next, &[leader(), behind]);
        assert_eq!(blockers_of(&step), [(2, "it does not trust CA 2 yet")]);
        let step =
            next_step(&record_with_next, &[leader(), responding_member(2, &record_with_next, 0, &[&old_sealing_key])]);
        assert_eq!(blockers_of(&step), [(2, format!("it lacks sealing key {}", new.id()).as_str())]);
        assert_eq!(
            blockers_of(&next_step(&record_with_next, &[leader(), silent_member(2)])),
            [(2, "it does not answer: it is down")]
        );
        assert_eq!(
            next_step(
                &record_with_next,
                &[leader(), responding_member(2, &record_with_next, 0, &[&old_sealing_key, &new])]
            ),
            Step::ActivateNextCa
        );
    }

    #[test]
    fn the_old_ca_is_removed_when_no_member_uses_its_certificates() {
        let RotationFixture { record_with_next, old_sealing_key, new, .. } = rotation();
        let turned = record_with_next.with_next_active().unwrap();
        let (uses_old, uses_new) =
            (responding_member(2, &turned, 0, &[&old_sealing_key, &new]), responding_member(1, &turned, 1, &[&new]));
        let step = next_step(&turned, &[uses_new.clone(), uses_old]);
        assert_eq!(blockers_of(&step), [(2, "its certificate is not from CA 2 yet")]);
        assert_eq!(blockers_of(&next_step(&turned, &[uses_new.clone(), silent_member(2)])).len(), 1);
        assert_eq!(next_step(&turned, &[uses_new]), Step::RemoveRetiringCa);
    }

    #[test]
    fn a_rotation_is_aborted_only_if_all_members_confirm_that_they_lack_the_key_of_the_next_ca() {
        let RotationFixture { record_with_next, old_sealing_key, .. } = rotation();
        let without = |id| responding_member(id, &record_with_next, 0, &[&old_sealing_key]);
        assert_eq!(next_step(&record_with_next, &[without(2), without(3)]), Step::Abort);
        assert!(
            matches!(next_step(&record_with_next, &[without(2), silent_member(1)]), Step::Wait(_)),
            "node 1 may hold it"
        );
    }
}
