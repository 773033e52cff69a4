//! What a user types and sees around a command: common options, completion, hints, prompts and notes about a wait.

pub(crate) mod complete;
pub(crate) mod global_options;
pub(crate) mod hint;
pub(crate) mod prompt;
pub(crate) mod waiting;
