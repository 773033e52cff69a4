//! Finds the secrets of tokens in texts from clients. Accessors and secrets are both UUIDs, so people send one in place of the other.

use konsul_state::{StateError, View};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;
use uuid::fmt::Hyphenated;

/// Replaces a secret in a text.
const PLACEHOLDER: &str = "<hidden>";
/// A shorter secret from an import may be an ordinary word. The text around its placeholder would reveal it.
const WORD_BYTES_MIN: usize = 16;

/// Returns the accessor of the token that has this text as its secret, also in another spelling of the same UUID.
pub(crate) fn accessor_of_secret(view: &View, text: &[u8]) -> Result<Option<[u8; 16]>, StateError> {
    if let Some(accessor) = view.acl_accessor_of_secret(&Sha256::digest(text).into())? {
        return Ok(Some(accessor));
    }
    let usual_spelling = match Uuid::try_parse_ascii(text) {
        Ok(uuid) => uuid.to_string().into_bytes(),
        Err(_not_a_uuid) => text.to_ascii_lowercase(),
    };
    view.acl_accessor_of_secret(&Sha256::digest(&usual_spelling).into())
}

/// Returns a text for the log or the audit, without the secrets of tokens. If the state cannot be read, every UUID counts as one.
pub(crate) fn without_secrets(view: Result<View, StateError>, text: &str) -> String {
    let Ok(view) = view else { return without_uuids(text) };
    let words = text.split(|c: char| c.is_whitespace() || "\"'`/:,;()".contains(c));
    let candidates = uuids_in(text).chain(words.filter(|word| word.len() >= WORD_BYTES_MIN));
    hide(text, candidates.filter(|word| may_be_secret(&view, word)))
}

/// A word that cannot be looked up counts as a secret.
fn may_be_secret(view: &View, word: &str) -> bool {
    match accessor_of_secret(view, word.as_bytes()) {
        Ok(accessor) => accessor.is_some(),
        Err(_unreadable) => true,
    }
}

/// Returns a text for the log without any UUID, for a host that does not know which of them are secrets.
pub(crate) fn without_uuids(text: &str) -> String {
    hide(text, uuids_in(text))
}

fn uuids_in(text: &str) -> impl Iterator<Item = &str> {
    (0..text.len()).filter_map(|at| text.get(at..at + Hyphenated::LENGTH)).filter(|part| Uuid::try_parse(part).is_ok())
}

fn hide<'t>(text: &str, secrets: impl Iterator<Item = &'t str>) -> String {
    secrets.fold(text.to_owned(), |text, secret| text.replace(secret, PLACEHOLDER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_is_hidden_wherever_it_stands() {
        let id = "40E4A748-2192-161a-0510-9bf59fe950b5";
        assert_eq!(without_uuids(&format!("é{id} web-{id}x")), "é<hidden> web-<hidden>x");
        assert_eq!(without_uuids("web-1"), "web-1");
    }
}
