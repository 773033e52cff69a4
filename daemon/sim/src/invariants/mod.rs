//! The invariants that hold in every run, one in each file.

mod acked_write_survives;
mod deleted_tokens_are_worth_nothing;
mod ended_sessions_hold_nothing;
mod guarded_writes_are_judged;
mod leader_completeness;
mod log_matching;
mod newcomers_know_enough;
mod one_holder;
mod reads_are_linearizable;
mod states_agree;
mod writes_have_indexes_of_their_own;

use crate::event::Invariant;

/// Creates all invariants for one run.
pub(crate) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<leader_completeness::LeaderCompleteness>::default(),
        Box::<log_matching::LogMatching>::default(),
        Box::<acked_write_survives::AckedWriteSurvives>::default(),
        Box::<reads_are_linearizable::ReadsAreLinearizable>::default(),
        Box::<states_agree::StatesAgree>::default(),
        Box::<one_holder::OneLockHolder>::default(),
        Box::<newcomers_know_enough::NewcomersCatchUpFirst>::default(),
        Box::<deleted_tokens_are_worth_nothing::DeletedTokensAreWorthNothing>::default(),
        Box::<ended_sessions_hold_nothing::EndedSessionsHoldNothing>::default(),
        Box::<writes_have_indexes_of_their_own::WritesHaveIndexesOfTheirOwn>::default(),
        Box::<guarded_writes_are_judged::NoWriteBypassesAcl>::default(),
    ]
}
