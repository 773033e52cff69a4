//! Detects errors that only mean that a newer version of the binary is needed.

use super::open_error::OpenError;
use crate::telemetry::chain;
use konsul_api::error::error_and_causes;
use konsul_state::StateError;
use std::error::Error;

/// Returns the error chain if a newer version would understand the data. Then nothing is wrong with the data.
pub fn newer_version_reason(error: &(dyn Error + 'static)) -> Option<String> {
    let is_newer = |error: &&(dyn Error + 'static)| {
        error.downcast_ref::<StateError>().is_some_and(StateError::needs_newer_binary)
            || error.downcast_ref::<OpenError>().is_some_and(OpenError::needs_newer_binary)
    };
    error_and_causes(error).find(is_newer).map(chain)
}
