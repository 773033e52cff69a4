//! Repeats the user's command with the exact state that it has found. A time such as "10m ago", and the newest state, move while the user
//! reads a preview or an error.

use crate::{backup::point_in_time::RestoredState, context::Context, format::shell};

/// The options that choose a state, and the end of a comparison. Each has a value.
const MOMENT_OPTIONS: [&str; 3] = ["--at", "--at-index", "--and"];

/// The words of a command, without the name of the program.
#[derive(Debug, Clone)]
pub(super) struct ExactCommand(Vec<String>);

impl ExactCommand {
    /// Returns the command line of this process, for this state.
    pub(super) fn for_state(state: &RestoredState) -> Self {
        state.selection.iter().fold(Self::of_process(), |command, word| command.with(word))
    }

    /// Returns the command line of this process, without its point in time.
    fn of_process() -> Self {
        Self::without_moment(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()))
    }

    /// Drops the `MOMENT_OPTIONS` with their values, as `--at X` or `--at=X`. All words after `--` are kept.
    fn without_moment(mut words: impl Iterator<Item = String>) -> Self {
        let mut kept = Vec::new();
        while let Some(word) = words.next() {
            let is_option_with_value = word.split_once('=').is_some_and(|(name, _)| MOMENT_OPTIONS.contains(&name));
            if word == "--" {
                kept.push(word);
                kept.extend(words.by_ref());
            } else if MOMENT_OPTIONS.contains(&word.as_str()) {
                let _value = words.next();
            } else if !is_option_with_value {
                kept.push(word);
            }
        }
        Self(kept)
    }

    fn end_of_options(&self) -> usize {
        self.0.iter().position(|word| word == "--").unwrap_or(self.0.len())
    }

    /// Adds an option, or its value.
    pub(super) fn with(mut self, word: &str) -> Self {
        self.0.insert(self.end_of_options(), word.to_owned());
        self
    }

    /// Removes an option that has no value.
    pub(super) fn without(mut self, flag: &str) -> Self {
        let rest = self.0.split_off(self.end_of_options());
        self.0.retain(|word| word != flag);
        self.0.extend(rest);
        self
    }

    /// Turns `snapshot diff` into `snapshot get`, which needs the prefix even if it is empty.
    pub(super) fn diff_as_get(mut self, prefix: &str) -> Self {
        if let Some(word) = self.0.iter_mut().find(|word| *word == "diff") {
            "get".clone_into(word);
        }
        if prefix.is_empty() && !self.0.iter().any(String::is_empty) {
            self.0.push(String::new());
        }
        self
    }

    /// Prints the command after these words.
    pub(super) fn suggest(&self, purpose: &str, context: &Context) {
        context.output.note(&format!("{purpose}: {}", self.line()));
    }

    /// Prints the command if it has failed.
    pub(super) fn suggest_if_failed<T>(&self, result: &anyhow::Result<T>, context: &Context) {
        if result.is_err() {
            self.suggest("To try again with exactly this state", context);
        }
    }

    fn line(&self) -> String {
        self.0.iter().fold("konsulctl".to_owned(), |line, word| format!("{line} {}", shell::quoted(word)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(line: &str) -> ExactCommand {
        ExactCommand::without_moment(line.split('|').map(str::to_owned)).with("--at-index").with("7")
    }

    #[test]
    fn the_index_replaces_every_form_of_a_time_and_the_other_words_stay() {
        let restore = pinned("snapshot|restore|/my backups|--at|10m ago|--dry-run|--identity|key").without("--dry-run");
        assert_eq!(restore.line(), "konsulctl snapshot restore '/my backups' --identity key --at-index 7");
        let get = pinned("snapshot|get|--at=14:02|/b|--|--at").with("--restore");
        assert_eq!(get.line(), "konsulctl snapshot get /b --at-index 7 --restore -- --at");
        let diff = pinned("snapshot|diff|/b|--at|14:02|--and|14:05").diff_as_get("");
        assert_eq!(diff.line(), "konsulctl snapshot get /b --at-index 7 ''");
    }
}
