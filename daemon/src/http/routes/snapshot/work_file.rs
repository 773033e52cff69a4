//! Errors of the temporary files that exist only during a request.

use crate::http::protocol::error::ApiError;
use std::io;
use std::path::Path;

/// Returns the error of an operation on a file in this directory.
pub(super) fn io_error_mapper(operation: &'static str, dir: &Path) -> impl FnOnce(io::Error) -> ApiError {
    let dir = dir.display().to_string();
    move |source| ApiError::TempFileIo { operation, dir, source }
}
