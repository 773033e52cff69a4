//! The invariants that hold in every run, one in each file.

mod acked_write_survives;
mod deleted_tokens_are_rejected;
mod ended_sessions_hold_nothing;
mod leader_completeness;
mod locks_end_with_their_sessions;
mod log_matching;
mod new_members_catch_up_first;
mod no_write_bypasses_acl;
mod one_lock_holder;
mod reads_are_linearizable;
mod states_agree;
mod writes_have_distinct_indexes;

use crate::event::Invariant;

/// Creates all invariants for one run.
pub(crate) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<leader_completeness::LeaderCompleteness>::default(),
        Box::<log_matching::LogMatching>::default(),
        Box::<acked_write_survives::AckedWriteSurvives>::default(),
        Box::<reads_are_linearizable::ReadsAreLinearizable>::default(),
        Box::<states_agree::StatesAgree>::default(),
        Box::<one_lock_holder::OneLockHolder>::default(),
        Box::<locks_end_with_their_sessions::LocksEndWithTheirSessions>::default(),
        Box::<new_members_catch_up_first::NewMembersCatchUpFirst>::default(),
        Box::<deleted_tokens_are_rejected::DeletedTokensAreRejected>::default(),
        Box::<ended_sessions_hold_nothing::EndedSessionsHoldNothing>::default(),
        Box::<writes_have_distinct_indexes::WritesHaveDistinctIndexes>::default(),
        Box::<no_write_bypasses_acl::NoWriteBypassesAcl>::default(),
    ]
}
