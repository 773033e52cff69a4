//! The parts of the command line that all commands share: options, completion, hints, prompts and notes about a wait.

pub(crate) mod complete;
pub(crate) mod global_options;
pub(crate) mod hint;
pub(crate) mod prompt;
pub(crate) mod waiting;
