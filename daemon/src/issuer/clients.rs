//! Clients of a tenant: programs that request tokens, with their audiences, scopes and secrets.

use super::tenants::check_name;
use konsul_state::{DecodeError, decode_versioned, encode_versioned, fields};

const RECORD_VERSION: u8 = 1;
pub(super) const CLIENTS_MAX: usize = 10_000;
/// The secret in use, and its successor during a rotation.
const SECRETS_MAX: usize = 2;
const AUDIENCES_MAX: usize = 32;
const AUDIENCE_BYTES_MAX: usize = 255;
const SCOPES_MAX: usize = 100;
/// Length of all scopes together: every token contains them, and servers limit the length of headers.
const ALL_SCOPES_BYTES_MAX: usize = 2_048;

/// A secret of a client, stored as its SHA-256 hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedSecret {
    pub(super) hash: [u8; 32],
    pub created_ms: u64,
}

/// A program that may request tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Client {
    /// Programs that may accept its tokens. The first one is the default for a request that names none.
    pub audiences: Vec<String>,
    /// Scopes that it may request. A request without scopes gets all of them.
    pub scopes: Vec<String>,
    /// Its secrets, oldest first.
    pub secrets: Vec<HashedSecret>,
    pub is_enabled: bool,
    pub created_ms: u64,
}

fields!(HashedSecret { hash, created_ms });
fields!(Client { audiences, scopes, secrets, is_enabled, created_ms });

impl Client {
    pub(super) fn validate(&self, id: &str) -> Result<(), String> {
        check_name("client", id)?;
        if self.audiences.is_empty() || self.audiences.len() > AUDIENCES_MAX {
            return Err(format!(
                "a client has 1 to {AUDIENCES_MAX} audiences: the applications that accept its tokens"
            ));
        }
        if let Some(wrong) = self.audiences.iter().find(|text| !is_audience(text)) {
            return Err(format!("{wrong:?} is not an audience: 1 to {AUDIENCE_BYTES_MAX} characters without spaces"));
        }
        if let Some(wrong) = self.scopes.iter().find(|text| !is_scope(text)) {
            return Err(format!("{wrong:?} is not a scope: a word without spaces, quotes and backslashes"));
        }
        let bytes: usize = self.scopes.iter().map(|scope| scope.len() + 1).sum();
        if self.scopes.len() > SCOPES_MAX || bytes > ALL_SCOPES_BYTES_MAX {
            return Err(format!(
                "a client has at most {SCOPES_MAX} scopes with {ALL_SCOPES_BYTES_MAX} characters together"
            ));
        }
        Ok(())
    }

    /// Returns the client with this secret added, or an error if it already has the maximum.
    pub(super) fn with_secret(&self, secret: HashedSecret) -> Result<Client, String> {
        if self.secrets.len() >= SECRETS_MAX {
            return Err(format!(
                "the client already has {SECRETS_MAX} secrets; delete the older one with `konsulctl client secret \
                 --delete-old`"
            ));
        }
        let mut client = self.clone();
        client.secrets.push(secret);
        Ok(client)
    }

    /// Returns the client with its newest secret only.
    pub(super) fn without_old_secrets(&self) -> Client {
        let newest = self.secrets.last().cloned();
        Client { secrets: newest.into_iter().collect(), ..self.clone() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, self)
    }

    /// Decodes a client record; `None`: the client was deleted, and its name cannot be used again.
    pub(super) fn decode(record: &[u8]) -> Result<Option<Client>, DecodeError> {
        if record.is_empty() {
            return Ok(None);
        }
        decode_versioned(RECORD_VERSION, "client record", record).map(Some)
    }
}

fn is_audience(text: &str) -> bool {
    !text.is_empty() && text.len() <= AUDIENCE_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// RFC 6749, section 3.3.
fn is_scope(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    fn client() -> Client {
        Client { audiences: vec!["orders".to_owned()], is_enabled: true, created_ms: 7, ..Client::default() }
    }

    #[test]
    fn a_client_needs_an_audience_and_well_formed_scopes_within_the_size_limit() {
        let with = |audiences: &[&str], scopes: &[&str]| {
            let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
            Client { audiences: texts(audiences), scopes: texts(scopes), ..client() }.validate("web")
        };
        assert_eq!(with(&["orders", "https://api.example.net/v1"], &["read", "orders:write"]), Ok(()));
        for (audiences, scopes) in
            [(&[][..], &[][..]), (&["a b"], &[]), (&[""], &[]), (&["a"], &["b c"]), (&["a"], &["\""])]
        {
            assert!(with(audiences, scopes).is_err(), "{audiences:?} {scopes:?}");
        }
        let long = "s".repeat(ALL_SCOPES_BYTES_MAX);
        assert!(with(&["a"], &[&long]).is_err() && with(&["a"], &[&long[1..]]).is_ok());
        assert!(client().validate("Web").is_err());
    }

    #[test]
    fn a_client_has_at_most_two_secrets_and_keeps_the_newest_after_a_rotation() {
        let secret = |byte| HashedSecret { hash: [byte; 32], created_ms: 7 };
        let one = client().with_secret(secret(1)).unwrap();
        let two = one.with_secret(secret(2)).unwrap();
        assert!(two.with_secret(secret(3)).unwrap_err().contains("--delete-old"));
        assert_eq!(two.without_old_secrets().secrets, [secret(2)]);
    }

    #[test]
    fn records_round_trip_and_version_1_stays_readable() {
        let full = Client { scopes: vec!["s".to_owned()], ..client() };
        let full = full.with_secret(HashedSecret { hash: [5; 32], created_ms: 8 }).unwrap();
        assert_eq!(Client::decode(&full.encode()), Ok(Some(full.clone())));
        let first = [b"\x01\x01\x06orders\x01\x01s\x01".as_slice(), &[5; 32], &[8, 1, 7]].concat();
        assert_eq!(Client::decode(&first), Ok(Some(full.clone())));
        assert_eq!(Client::decode(&[]), Ok(None));
        fuzz(&[full.encode()], |bytes| drop(Client::decode(bytes)));
    }
}
