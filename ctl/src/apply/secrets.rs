//! Recognizes secrets by the names of their keys, so that their values reach neither Git nor the log of a job.

/// The endings of words, or of two adjacent words, in the names of keys that usually hold a secret.
const SECRET_ENDINGS: [&str; 10] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "credential",
    "apikey",
    "accesskey",
    "privatekey",
    "encryptionkey",
];
/// These count only as words of their own, so that `bypass` does not.
const SECRET_WORDS: [&str; 3] = ["pass", "pw", "pwd"];
const SECRET_EXTENSIONS: [&str; 2] = [".key", ".env"];

/// Returns a key up to the end of its first segment that names a secret: `db/secrets` for `db/secrets/admin`.
pub(crate) fn secret_part(key: &str) -> Option<&str> {
    let ends = key.match_indices('/').map(|(at, _)| at).chain([key.len()]);
    ends.map(|end| &key[..end]).find(|part| has_secret_word(part))
}

/// Returns whether a prefix is named after the secrets in it, as `prod/db-passwords/` is. `token-service/` names an application.
pub(super) fn is_prefix_of_secrets(prefix: &str) -> bool {
    prefix.split('/').any(|segment| ends_with_secret_word(&lowercase_words(segment)))
}

fn has_secret_word(text: &str) -> bool {
    let words = lowercase_words(text);
    SECRET_EXTENSIONS.iter().any(|extension| text.ends_with(extension))
        || (1..=words.len()).any(|end| ends_with_secret_word(&words[..end]))
}

fn ends_with_secret_word(words: &[String]) -> bool {
    let last_two = words[words.len().saturating_sub(2)..].concat();
    let singular = last_two.strip_suffix('s').unwrap_or(&last_two);
    words.last().is_some_and(|word| SECRET_WORDS.contains(&word.as_str()))
        || SECRET_ENDINGS.iter().any(|ending| singular.ends_with(ending))
}

/// Splits a name at everything but letters, and where a capital follows a small letter.
fn lowercase_words(text: &str) -> Vec<String> {
    let letters: Vec<char> = text.chars().collect();
    let is_in_one_word =
        |a: &char, b: &char| a.is_alphabetic() && b.is_alphabetic() && !(a.is_lowercase() && b.is_uppercase());
    let words = letters.chunk_by(is_in_one_word).filter(|word| word[0].is_alphabetic());
    words.map(|word| word.iter().collect::<String>().to_lowercase()).collect()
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
            ("dbPass", Some("dbPass")),
            ("secretKey", Some("secretKey")),
            ("tls.key", Some("tls.key")),
            ("env/.env", Some("env/.env")),
            ("bypass/keyboard/compass_width/tokenizer", None),
            ("", None),
        ] {
            assert_eq!(secret_part(key), expected, "{key}");
        }
    }

    #[test]
    fn only_the_last_word_of_a_segment_makes_a_prefix_secret() {
        let prefixes = ["secrets/", "prod/db-passwords/eu/", "web/apiKeys/", "token-service/", "web/", ""];
        assert_eq!(prefixes.map(is_prefix_of_secrets), [true, true, true, false, false, false]);
    }
}
