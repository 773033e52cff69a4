//! Limits the time in which the regular expressions of one request are matched.
//!
//! A match cannot be interrupted, and its worst case is the size of the expression times the length of the text. So a match begins only if
//! its worst case fits the budget. Only its real time is charged, because usual expressions are a thousand times faster than that.

use crate::go_format::regexp::Pattern;
use crate::http::protocol::error::ApiError;
use konsul_api::number::to_u64;
use std::time::{Duration, Instant};

/// The budget of a request on the threads for large responses.
pub(crate) const MATCH_TIME_MAX: Duration = Duration::from_secs(1);
/// The worst time for one part of an expression and one byte of text.
const MATCH_STEP_NS_MAX: u64 = 10;

/// The budget does not suffice for the next match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the filter takes too long on these values; use a shorter regular expression, or \"contains\"")]
pub(crate) struct BudgetExceeded;

impl From<BudgetExceeded> for ApiError {
    fn from(error: BudgetExceeded) -> ApiError {
        ApiError::refused_with_500(error.to_string())
    }
}

/// The time that is left for matches.
#[derive(Debug)]
pub(crate) struct RegexTimeBudget(Duration);

impl RegexTimeBudget {
    pub(crate) fn new(time: Duration) -> RegexTimeBudget {
        RegexTimeBudget(time)
    }

    /// Returns whether the pattern matches, and subtracts the time that this took. A match cannot be interrupted, so it is refused if its
    /// worst case exceeds the remaining time.
    pub(super) fn try_match(&mut self, pattern: &Pattern, text: &str) -> Result<bool, BudgetExceeded> {
        let steps = pattern.match_steps_per_byte.saturating_mul(to_u64(text.len()) + 1);
        if Duration::from_nanos(steps.saturating_mul(MATCH_STEP_NS_MAX)) > self.0 {
            return Err(BudgetExceeded);
        }
        let began = Instant::now();
        let is_match = pattern.regex.is_match(text);
        self.0 = self.0.saturating_sub(began.elapsed());
        Ok(is_match)
    }
}
