//! Finds shell syntax in the line `COMMAND=` of the unit `konsul-watch@`.
//!
//! systemd only splits that line into words, so `stop && start` would run `stop` with two arguments. A shell runs such a line instead.
//! Other lines keep their meaning, because a shell would change arguments such as `http://host/?a=1&b=2`.

use std::ffi::OsString;

/// The variable from which the unit takes the command.
pub(super) const VARIABLE: &str = "COMMAND";
/// Stands for a quoted character, which has no meaning for a shell.
const QUOTED_MARK: char = '_';

#[derive(Default)]
struct Word {
    text: String,
    /// The text with each quote and each quoted character replaced by [`QUOTED_MARK`].
    unquoted: String,
}

impl Word {
    /// Adds a quoted character. `None` stands for a quote, which adds no text.
    fn push_quoted(&mut self, character: Option<char>) {
        self.text.extend(character);
        self.unquoted.push(QUOTED_MARK);
    }
}

/// Returns the command that gives `line` to a shell, if `arguments` are the words of that line and it has an operator of the shell.
pub(super) fn shell_command(line: &str, arguments: &[OsString]) -> Option<Vec<OsString>> {
    let words = split(line);
    let is_source = words.iter().map(|word| word.text.as_str()).eq(arguments.iter().map(OsString::as_os_str));
    // For find, a single semicolon ends the arguments of this option.
    let has_exec = words.iter().any(|word| word.text.starts_with("-exec"));
    let has_operator = words.iter().any(|word| is_operator(&word.unquoted) && !(has_exec && word.text == ";"));
    (is_source && has_operator).then(|| ["/bin/sh", "-c", line].map(OsString::from).to_vec())
}

fn is_operator(word: &str) -> bool {
    let is_redirection = word.trim_start_matches(['1', '2']).starts_with('>') || word == "<" || word.starts_with("</");
    let is_separator = word.contains("&&") || word.contains("||") || word.ends_with(';');
    is_redirection || is_separator || word.starts_with('|') || word.ends_with('|') || matches!(word, "&" | "#")
}

/// Splits a line as systemd splits a variable in `ExecStart=`.
fn split(line: &str) -> Vec<Word> {
    let mut words = vec![Word::default()];
    let mut quote = None;
    let mut characters = line.chars();
    while let (Some(character), Some(word)) = (characters.next(), words.last_mut()) {
        match (character, quote) {
            (' ' | '\t' | '\n' | '\r', None) => words.push(Word::default()),
            ('\\', _) => word.push_quoted(characters.next()),
            ('\'' | '"', None) => {
                quote = Some(character);
                word.push_quoted(None);
            }
            (_, Some(open)) if character == open => {
                quote = None;
                word.push_quoted(None);
            }
            (_, Some(_)) => word.push_quoted(Some(character)),
            (_, None) => {
                word.text.push(character);
                word.unquoted.push(character);
            }
        }
    }
    words.retain(|word| !word.unquoted.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs_shell(line: &str) -> bool {
        let arguments: Vec<OsString> = split(line).into_iter().map(|word| word.text.into()).collect();
        shell_command(line, &arguments).is_some()
    }

    #[test]
    fn only_a_line_with_an_unquoted_operator_needs_a_shell() {
        let lists = ["a && b", "a&&b", "a || true", "a | b", "a |b", "a; b", "a ; b", "a &", "a # why"];
        for line in lists.into_iter().chain(["a > f", "a >>f", "a 2>&1", "a </f", "find -exec a {} + && b"]) {
            assert!(needs_shell(line), "{line}");
        }
        let quoted = ["sh -c 'a && b'", r#"cut -d "|""#, r"a \; b", "a '' '#'"];
        let arguments = ["curl http://h/?a=1&b=2", "jq .[]|.Key", "notify #ops", "find -exec a {} ;", "mail <a@b>"];
        for line in quoted.into_iter().chain(arguments).chain(["systemctl restart web", ""]) {
            assert!(!needs_shell(line), "{line}");
        }
    }

    #[test]
    fn the_variable_counts_only_if_the_arguments_are_its_words() {
        let words = ["echo", "a b", "", "&&", "c"].map(OsString::from);
        assert!(shell_command(r#" echo  a' 'b "" && \c"#, &words).is_some());
        assert!(shell_command("other && line", &words).is_none());
    }
}
