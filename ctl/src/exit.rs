//! Exit codes: 0 success, 1 failure, 2 wrong usage, and further ones, mainly for backups, that name the reason of a failure.

use std::{
    os::unix::process::ExitStatusExt as _,
    process::{ExitCode, ExitStatus},
};

/// The outcome of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Everything succeeded.
    Done,
    /// The operation failed, and the reason has been printed.
    Failed,
    /// The command line is invalid. Nothing was tried.
    Usage,
    /// A precondition is not met. Nothing was changed.
    UnmetPrecondition,
    /// The archive is damaged.
    DamagedArchive,
    /// A newer version made the archive.
    ArchiveTooNew,
    /// A node was not healthy with its new program, so the old one was installed again.
    RolledBack,
    /// The operation was completed only in part: an operator must finish it.
    PartlyDone,
    /// The cluster has no leader.
    Leaderless,
    /// The user interrupted it.
    Interrupted,
    /// The exit code of a command that this program ran.
    ChildCode(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        match exit {
            Exit::Done => Self::from(0),
            Exit::Failed => Self::from(1),
            Exit::Usage => Self::from(2),
            Exit::UnmetPrecondition => Self::from(3),
            Exit::DamagedArchive => Self::from(4),
            Exit::ArchiveTooNew => Self::from(5),
            Exit::RolledBack => Self::from(6),
            Exit::PartlyDone => Self::from(7),
            Exit::Leaderless => Self::from(10),
            Exit::Interrupted => Self::from(130),
            Exit::ChildCode(code) => Self::from(code),
        }
    }
}

/// Returns the exit code of a command that has ended. For a signal, it is 128 and the signal's number.
pub(crate) fn child_exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// A failure with an exit code of its own.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ExitError {
    pub(crate) exit: Exit,
    pub(crate) text: String,
}

impl ExitError {
    pub(crate) fn with_code(exit: Exit, text: impl Into<String>) -> anyhow::Error {
        Self { exit, text: text.into() }.into()
    }
}

/// Returns the error for wrong usage that the argument parser does not detect.
pub(crate) fn usage_error(text: impl Into<String>) -> anyhow::Error {
    ExitError::with_code(Exit::Usage, text)
}

/// Returns the error for an unmet precondition. Nothing was changed.
pub(crate) fn precondition_error(text: impl Into<String>) -> anyhow::Error {
    ExitError::with_code(Exit::UnmetPrecondition, text)
}

/// Whether a command failed before it changed anything.
pub(crate) fn is_precondition_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ExitError>().is_some_and(|stopped| stopped.exit == Exit::UnmetPrecondition)
}
