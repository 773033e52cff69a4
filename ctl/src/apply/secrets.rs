//! Recognizes secrets by the names of their keys, so that their values reach neither Git nor the log of a job.

/// Parts of the names of keys that usually hold a secret, without punctuation.
const SECRET_STEMS: [&str; 8] =
    ["passw", "passphrase", "secret", "token", "credential", "apikey", "accesskey", "privatekey"];
/// These count only as words of their own, so that `bypass` does not.
const SECRET_WORDS: [&str; 3] = ["pass", "pw", "pwd"];

/// Returns a key up to the end of its first segment that names a secret: `db/secrets` for `db/secrets/admin`.
pub(crate) fn secret_part(key: &str) -> Option<&str> {
    let ends = key.match_indices('/').map(|(at, _)| at).chain([key.len()]);
    ends.map(|end| &key[..end]).find(|part| has_secret_word(part))
}

fn has_secret_word(text: &str) -> bool {
    let text = text.to_lowercase();
    let words: Vec<&str> = text.split(|char: char| !char.is_alphabetic()).collect();
    let letters = words.concat();
    SECRET_STEMS.iter().any(|stem| letters.contains(stem)) || words.iter().any(|word| SECRET_WORDS.contains(word))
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
            ("stripe/API-Key", Some("stripe/API-Key")),
            ("private_key", Some("private_key")),
            ("db_pass2", Some("db_pass2")),
            ("bypass/keyboard", None),
            ("", None),
        ] {
            assert_eq!(secret_part(key), expected, "{key}");
        }
    }
}
