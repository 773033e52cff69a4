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
const STEP_NS: u64 = 10;

/// The budget does not suffice for the next match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the filter takes too long on these values; use a shorter regular expression, or \"contains\"")]
pub(crate) struct TooSlow;

impl From<TooSlow> for ApiError {
    fn from(error: TooSlow) -> ApiError {
        ApiError::refused(error.to_string())
    }
}

/// The time that is left for matches.
#[derive(Debug)]
pub(crate) struct Budget(Duration);

impl Budget {
    pub(crate) fn new(time: Duration) -> Budget {
        Budget(time)
    }

    pub(super) fn is_match(&mut self, pattern: &Pattern, text: &str) -> Result<bool, TooSlow> {
        let steps = pattern.parts.saturating_mul(to_u64(text.len()) + 1);
        if Duration::from_nanos(steps.saturating_mul(STEP_NS)) > self.0 {
            return Err(TooSlow);
        }
        let began = Instant::now();
        let is_match = pattern.regex.is_match(text);
        self.0 = self.0.saturating_sub(began.elapsed());
        Ok(is_match)
    }
}
