//! Objects whose number approaches its limit. One client may cause that, and then no client can create another one.

use super::wording::with_effect;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_state::{RowLimit, StateError, View};

/// The share of a limit from which it is a problem.
const WARNING_PERCENT: u64 = 80;

pub(super) fn find_problems(view: &View, now_ms: u64) -> Result<Vec<Problem>, StateError> {
    let mut found = Vec::new();
    for limit in RowLimit::ALL {
        found.extend(problem(limit, view.limited_row_count(limit, now_ms)?));
    }
    Ok(found)
}

fn problem(limit: RowLimit, count: u64) -> Option<Problem> {
    let rows_max = limit.rows_max();
    let noun = limit.noun();
    let (severity, text) = if count >= rows_max {
        (Severity::Critical, with_effect(&format!("the limit of {rows_max} {noun} is reached"), "new ones are refused"))
    } else if count * 100 >= rows_max * WARNING_PERCENT {
        (Severity::Warning, format!("the limit of {rows_max} {noun} is nearly reached"))
    } else {
        return None;
    };
    let cause = format!("there are {count}; {}", limit.advice());
    Some(Problem {
        output: cause.clone(),
        explanation: Explanation { cause, ..Explanation::default() },
        ..Problem::new(format!("limit/{}", limit.label()), ProblemReason::ObjectLimit, severity, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_warning_before_it_is_reached() {
        let severities = [79_999, 80_000, 99_999, 100_000, 100_001]
            .map(|count| problem(RowLimit::Tokens, count).map(|problem| problem.severity));
        let (warning, critical) = (Some(Severity::Warning), Some(Severity::Critical));
        assert_eq!(severities, [None, warning, warning, critical, critical]);
    }

    #[test]
    fn the_manual_has_a_line_for_each_limit() {
        let manual = include_str!("../../docs/limits.md").replace(',', "");
        for limit in RowLimit::ALL {
            assert!(manual.contains(&format!("| `{}` | {} |", limit.label(), limit.rows_max())), "{limit:?}");
        }
    }
}
