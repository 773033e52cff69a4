//! Errors and their causes as text.

use std::error::Error;
use std::iter;

/// Returns the error, followed by its causes.
pub fn error_and_causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    iter::successors(Some(error), |error| (*error).source())
}

/// Returns the error with all its causes in one line.
pub fn chain(error: &(dyn Error + 'static)) -> String {
    error_and_causes(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Returns the innermost cause alone.
pub fn root_cause_text(error: &(dyn Error + 'static)) -> String {
    error_and_causes(error).last().map(ToString::to_string).unwrap_or_default()
}
