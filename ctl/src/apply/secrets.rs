//! Recognizes secrets by the names of their keys, so that their values reach neither Git nor the log of a job.

/// Words in the names of keys that usually hold a secret.
const SECRET_WORDS: [&str; 7] = ["password", "passwd", "passphrase", "secret", "token", "credential", "apikey"];

/// Returns a key up to the end of its first segment that names a secret: `db/secrets` for `db/secrets/admin`.
pub(crate) fn secret_part(key: &str) -> Option<&str> {
    let ends = key.match_indices('/').map(|(at, _)| at).chain([key.len()]);
    ends.map(|end| &key[..end]).find(|part| has_secret_word(part))
}

fn has_secret_word(text: &str) -> bool {
    let text = text.to_lowercase();
    let mut words = text.split(|char: char| !char.is_alphanumeric()).map(|word| word.trim_end_matches('s'));
    words.any(|word| SECRET_WORDS.iter().any(|secret| word.ends_with(secret)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_ends_with_the_first_segment_that_names_it() {
        for (key, expected) in [
            ("db/password", Some("db/password")),
            ("db/Secrets/admin/token", Some("db/Secrets")),
            ("dbPassword/old", Some("dbPassword")),
            ("api_token.txt", Some("api_token.txt")),
            ("tokenizer/secretary", None),
            ("", None),
        ] {
            assert_eq!(secret_part(key), expected, "{key}");
        }
    }
}
