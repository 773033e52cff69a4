//! Combines the results of a group that was written as several log entries.

use super::super::messages::{Committed, NotCommitted};
use super::AttemptResult;
use konsul_state::{GroupPart, Index, Outcome};

/// Returns the result of a group whose parts had these results. If only a part of the group may be in the log, the group is neither
/// committed nor refused. Then its outcome is unknown, and the caller must not repeat it.
pub(super) fn combine_results(parts: &[GroupPart], results: Vec<AttemptResult>, waited_ms: u64) -> AttemptResult {
    debug_assert_eq!(parts.len(), results.len(), "each part of a group has a result");
    if results.iter().all(|result| matches!(result, AttemptResult::NotAppended)) {
        return AttemptResult::NotAppended;
    }
    let mut newest = Index::ZERO;
    let mut outcomes = Vec::new();
    for (part, result) in parts.iter().zip(results) {
        match result {
            AttemptResult::Done(Ok(Committed { index, outcome })) => {
                debug_assert!(index > newest, "two writes of one row never share an index");
                newest = newest.max(index);
                let each = match outcome {
                    Outcome::Group(each) if part.original_positions.len() > 1 => each,
                    only => vec![only],
                };
                outcomes.extend(part.original_positions.iter().copied().zip(each));
            }
            AttemptResult::Done(Err(_)) | AttemptResult::NotAppended => {
                return AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { waited_ms }));
            }
        }
    }
    outcomes.sort_unstable_by_key(|(place, _)| *place);
    let outcomes = outcomes.into_iter().map(|(_, outcome)| outcome).collect();
    AttemptResult::Done(Ok(Committed { index: newest, outcome: Outcome::Group(outcomes) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_group_combines_the_outcomes_of_its_parts_and_is_unknown_if_only_some_committed() {
        let part = |places: &[usize]| GroupPart { command: Vec::new(), original_positions: places.to_vec() };
        let parts = [part(&[0, 2]), part(&[1])];
        let done = |index, outcome| AttemptResult::Done(Ok(Committed { index: Index::new(index), outcome }));
        let both = || done(7, Outcome::Group(vec![Outcome::Written(true), Outcome::None]));
        let AttemptResult::Done(Ok(whole)) = combine_results(&parts, vec![both(), done(8, Outcome::Written(false))], 3)
        else {
            panic!("it was committed");
        };
        let outcomes = vec![Outcome::Written(true), Outcome::Written(false), Outcome::None];
        assert_eq!(whole, Committed { index: Index::new(8), outcome: Outcome::Group(outcomes) });

        assert!(matches!(
            combine_results(&parts, vec![AttemptResult::NotAppended, AttemptResult::NotAppended], 3),
            AttemptResult::NotAppended
        ));
        let unknown = combine_results(&parts, vec![both(), AttemptResult::NotAppended], 3);
        assert!(matches!(unknown, AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { waited_ms: 3 }))));
    }
}
