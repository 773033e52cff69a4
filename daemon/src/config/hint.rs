//! Suggestions for misspelled words.

use strsim::levenshtein;

/// Maximum number of words to list. A longer list does not help in an error message.
const LISTED_WORDS_MAX: usize = 15;

/// Returns `did you mean …?`, or a list of the valid words.
pub(super) fn did_you_mean(word: &str, known: &[&str]) -> String {
    let nearest = known.iter().map(|candidate| (levenshtein(word, candidate), candidate)).min();
    match nearest {
        Some((edits, candidate)) if edits <= 1 + candidate.len() / 3 => format!("did you mean `{candidate}`?"),
        Some(_) if known.len() > LISTED_WORDS_MAX => "`konsuld --print-default-config` lists all keys".into(),
        Some(_) | None => format!("known are: {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_word_is_suggested_and_a_far_one_is_not() {
        assert_eq!(did_you_mean("timming", &["timing", "hold"]), "did you mean `timing`?");
        assert_eq!(did_you_mean("frobnicate", &["timing", "hold"]), "known are: timing, hold");
    }
}
