//! The text format of join tokens, and the errors of invalid ones. The daemon derives the proof from the secret.
//!
//! ```text
//! konsul-join-v1.<id>.<secret>.<pin>.<checksum>[@host:port,…]
//! konsul-agent-v1.<id>.<secret>.<pin>.<checksum>[@host:port,…]
//! konsul-link-v1.<id>.<secret>.<pin>.<checksum>[@host:port,…]
//! konsul-bootstrap-v1.<id>.<nodes>.<secret>.<checksum>[@host:port,…]
//! ```
//!
//! The pin is the SHA-256 of the public key (SPKI) of the cluster's CA, so that a joining node can identify the cluster
//! before it trusts it. A bootstrap token has no pin, because the cluster does not exist yet. The checksum covers the text before
//! it; operators can add and remove contact points by hand. A token for agents has a name of its own, so that a host knows before it
//! connects that it will not be a member. A zero before the number of nodes marks a token whose cluster only the administrators of its hosts
//! may administer. Versions up to 0.4 create no such tokens, but accept them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use std::fmt;

const JOIN_PREFIX: &str = "konsul-join-v1";
const AGENT_PREFIX: &str = "konsul-agent-v1";
const LINK_PREFIX: &str = "konsul-link-v1";
const BOOTSTRAP_PREFIX: &str = "konsul-bootstrap-v1";
const BASE32_ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
const ID_BYTES: usize = 5;
/// The length of the secret.
pub const SECRET_BYTES: usize = 20;
/// The number of random bytes in a token.
pub const RANDOM_BYTES: usize = ID_BYTES + SECRET_BYTES;
const CHECKSUM_CHARS: usize = 4;
/// The largest number of nodes that can form a cluster with one bootstrap token. It is also the largest number of voters.
pub const BOOTSTRAP_NODES_MAX: u32 = 15;
/// The largest number of contact points in a token.
pub const CONTACTS_MAX: usize = 16;

/// The public id of a token: eight characters of `a-z2-7`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TokenId([u8; 8]);

/// The purpose of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Joining the cluster whose CA has a key with this SHA-256.
    Join {
        /// SHA-256 of the SPKI.
        ca_pin: [u8; 32],
    },
    /// Using the cluster whose CA has a key with this SHA-256, from a host that is not a member.
    Agent {
        /// SHA-256 of the SPKI.
        ca_pin: [u8; 32],
    },
    /// Linking another cluster to the one whose CA has a key with this SHA-256.
    Link {
        /// SHA-256 of the SPKI.
        ca_pin: [u8; 32],
    },
    /// Forming a cluster of this many fresh nodes.
    Bootstrap {
        /// How many.
        node_count: u32,
    },
}

/// 160 random bits. They are never shown alone, because users copy the whole token.
#[derive(Clone, PartialEq, Eq)]
struct Secret([u8; SECRET_BYTES]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A token with its secret. It has no `Display`, so that it is not logged by accident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    id: TokenId,
    purpose: Purpose,
    secret: Secret,
    contacts: Vec<String>,
    /// Whether the number of nodes has a leading zero. With it, a founder of 1.1.0 restricts administration to its admin socket.
    is_local_admin_only: bool,
}

/// The reason why a text is not a token. The messages never repeat the text, because it may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum BadToken {
    #[error("the token is empty; create one with `konsulctl cluster generate-token`")]
    Empty,
    #[error(
        "this is not a token, because it does not begin with `{JOIN_PREFIX}.`, `{AGENT_PREFIX}.` or `{BOOTSTRAP_PREFIX}.`; copy the whole line \
         that `konsulctl cluster generate-token` printed"
    )]
    UnknownPrefix,
    #[error(
        "this token links two datacenters, and no host can join with it; run `konsulctl cluster link -` on a server of \
         the other cluster"
    )]
    ForLink,
    #[error(
        "this token lets a host join, and does not link two datacenters; create one with `konsulctl cluster \
         generate-token --role datacenter`"
    )]
    NotForLink,
    #[error("the token has the newer version {version}; upgrade this binary, or create a token with an older one")]
    NewerVersion { version: String },
    #[error(
        "the token has {found} parts between its dots, not {expected}: it is incomplete, or contains additional text"
    )]
    WrongPartCount { found: usize, expected: usize },
    #[error("the checksum of the token is wrong, so a character is wrong, missing or was added; copy it again")]
    WrongChecksum,
    #[error("the token's {part} is not {expected}; create a new token")]
    InvalidPart { part: &'static str, expected: &'static str },
    #[error("the token's contact point `{contact}` is not a host:port; write it after the @, as in @10.0.0.1:8300")]
    InvalidContact { contact: String },
    #[error("the token has {found} contact points, but at most {CONTACTS_MAX} are allowed")]
    TooManyContacts { found: usize },
}

impl TokenId {
    /// Returns the bytes that the state stores.
    pub fn bytes(self) -> [u8; 8] {
        self.0
    }

    /// Parses an id; `None`: the text is not an id.
    pub fn parse(text: &str) -> Option<TokenId> {
        let bytes: [u8; 8] = text.as_bytes().try_into().ok()?;
        bytes.iter().all(|byte| BASE32_ALPHABET.contains(byte)).then_some(TokenId(bytes))
    }

    /// Returns the id as users see it.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("made of base32 characters only")
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Token {
    /// Creates a token from random bytes. The caller has checked the contact points and, for a bootstrap token, the number of
    /// nodes.
    pub fn from_random(purpose: Purpose, contacts: Vec<String>, random: &[u8; RANDOM_BYTES]) -> Token {
        let (id, secret) = random.split_at(ID_BYTES);
        let id = to_base32(id).as_bytes().try_into().expect("five bytes are eight characters");
        let secret = Secret(secret.try_into().expect("split there"));
        let is_local_admin_only = matches!(purpose, Purpose::Bootstrap { .. });
        Token { id: TokenId(id), purpose, secret, contacts, is_local_admin_only }
    }

    /// Parses a token with which a host joins.
    pub fn parse(text: &str) -> Result<Token, BadToken> {
        let token = Token::parse_any(text)?;
        if token.is_for_link() { Err(BadToken::ForLink) } else { Ok(token) }
    }

    /// Parses a token with which a cluster links to another one.
    pub fn parse_for_link(text: &str) -> Result<Token, BadToken> {
        let token = Token::parse_any(text)?;
        if token.is_for_link() { Ok(token) } else { Err(BadToken::NotForLink) }
    }

    fn is_for_link(&self) -> bool {
        matches!(self.purpose, Purpose::Link { .. })
    }

    /// Parses the output of [`Token::render`]. White space around it and the byte order mark of a file are ignored.
    pub fn parse_any(text: &str) -> Result<Token, BadToken> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        let (body, contacts) = match text.split_once('@') {
            Some((body, contacts)) => (body, parse_contacts(contacts)?),
            None => (text, Vec::new()),
        };
        let parts: Vec<&str> = body.split('.').collect();
        let [kind, fields @ .., checksum] = parts.as_slice() else {
            return Err(if body.is_empty() { BadToken::Empty } else { BadToken::UnknownPrefix });
        };
        check_prefix(kind)?;
        let [id, second, third] = fields else {
            return Err(BadToken::WrongPartCount { found: parts.len(), expected: 5 });
        };
        let covered = &body[..body.len() - checksum.len() - 1];
        if *checksum != checksum_of(covered) {
            return Err(BadToken::WrongChecksum);
        }
        let id =
            TokenId::parse(id).ok_or(BadToken::InvalidPart { part: "id", expected: "8 characters of a-z and 2-7" })?;
        // A bootstrap token has the number of nodes and then the secret. The others have the secret and then the pin of the CA.
        let (purpose, secret) = match *kind {
            JOIN_PREFIX => (Purpose::Join { ca_pin: parse_ca_pin(third)? }, second),
            AGENT_PREFIX => (Purpose::Agent { ca_pin: parse_ca_pin(third)? }, second),
            LINK_PREFIX => (Purpose::Link { ca_pin: parse_ca_pin(third)? }, second),
            _bootstrap => (Purpose::Bootstrap { node_count: parse_node_count(second)? }, third),
        };
        let is_local_admin_only = *kind == BOOTSTRAP_PREFIX && second.starts_with('0');
        Ok(Token { id, purpose, secret: parse_secret(secret)?, contacts, is_local_admin_only })
    }

    /// Returns the text that users copy. It contains the secret: print it only for the client that requested the token.
    pub fn render(&self) -> String {
        let secret = to_base32(&self.secret.0);
        let local_admin_mark = if self.is_local_admin_only { "0" } else { "" };
        let pinned = |prefix, ca_pin| format!("{prefix}.{}.{secret}.{}", self.id, URL_SAFE_NO_PAD.encode(ca_pin));
        let checksummed = match self.purpose {
            Purpose::Join { ca_pin } => pinned(JOIN_PREFIX, ca_pin),
            Purpose::Agent { ca_pin } => pinned(AGENT_PREFIX, ca_pin),
            Purpose::Link { ca_pin } => pinned(LINK_PREFIX, ca_pin),
            Purpose::Bootstrap { node_count } => {
                format!("{BOOTSTRAP_PREFIX}.{}.{local_admin_mark}{node_count}.{secret}", self.id)
            }
        };
        let contacts_suffix =
            if self.contacts.is_empty() { String::new() } else { format!("@{}", self.contacts.join(",")) };
        format!("{checksummed}.{}{contacts_suffix}", checksum_of(&checksummed))
    }

    /// Returns the public id.
    pub fn id(&self) -> TokenId {
        self.id
    }

    /// Returns the purpose of the token.
    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Returns the addresses of the cluster's nodes that the token contains, as `host:port`.
    pub fn contacts(&self) -> &[String] {
        &self.contacts
    }

    /// Adds addresses before those that the token contains.
    #[must_use]
    pub fn prepend_contacts(mut self, first: Vec<String>) -> Token {
        self.contacts.splice(0..0, first);
        self.contacts.truncate(CONTACTS_MAX);
        self
    }

    /// Returns the secret, which proves that its holder has the token. Never send, store or print it.
    pub fn secret(&self) -> &[u8; SECRET_BYTES] {
        &self.secret.0
    }
}

/// Accepts a known prefix. One that differs from a known prefix only in its version number is reported as a newer version.
fn check_prefix(kind: &str) -> Result<(), BadToken> {
    const KNOWN_PREFIXES: [&str; 4] = [JOIN_PREFIX, AGENT_PREFIX, LINK_PREFIX, BOOTSTRAP_PREFIX];
    if KNOWN_PREFIXES.contains(&kind) {
        return Ok(());
    }
    let families = KNOWN_PREFIXES.map(|known| known.trim_end_matches(|c: char| c.is_ascii_digit()));
    let version = families.iter().find_map(|family| kind.strip_prefix(family));
    match version.filter(|v| !v.is_empty() && v.len() <= 4 && v.bytes().all(|b| b.is_ascii_digit())) {
        Some(version) => Err(BadToken::NewerVersion { version: format!("v{version}") }),
        None => Err(BadToken::UnknownPrefix),
    }
}

fn parse_ca_pin(text: &str) -> Result<[u8; 32], BadToken> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or(BadToken::InvalidPart { part: "pin", expected: "43 characters of base64url" })
}

fn parse_node_count(text: &str) -> Result<u32, BadToken> {
    let nodes = text.parse().ok().filter(|nodes| (1..=BOOTSTRAP_NODES_MAX).contains(nodes));
    nodes.ok_or(BadToken::InvalidPart { part: "number of nodes", expected: "1 to 15" })
}

fn parse_secret(text: &str) -> Result<Secret, BadToken> {
    let bytes = from_base32(text).and_then(|bytes| bytes.try_into().ok());
    bytes.map(Secret).ok_or(BadToken::InvalidPart { part: "secret", expected: "32 characters of a-z and 2-7" })
}

fn parse_contacts(text: &str) -> Result<Vec<String>, BadToken> {
    let contacts: Vec<String> = text.split(',').map(|contact| contact.trim().to_owned()).collect();
    if contacts.len() > CONTACTS_MAX {
        return Err(BadToken::TooManyContacts { found: contacts.len() });
    }
    match contacts.iter().find(|contact| !is_contact_address(contact)) {
        Some(contact) => Err(BadToken::InvalidContact { contact: contact.clone() }),
        None => Ok(contacts),
    }
}

/// Whether a text is a valid contact point of a token: `host:port`.
pub fn is_contact_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host_fits = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(v6) => v6.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')),
    };
    host_fits && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Returns a checksum of 20 bits. It detects typing errors, not manipulation.
fn checksum_of(covered: &str) -> String {
    let mut text = to_base32(&Sha256::digest(covered)[..5]);
    text.truncate(CHECKSUM_CHARS);
    text
}

/// Encodes groups of five bytes as eight characters each. The length of `bytes` is a multiple of five.
fn to_base32(bytes: &[u8]) -> String {
    debug_assert!(bytes.len().is_multiple_of(5), "{} bytes", bytes.len());
    let mut text = String::with_capacity(bytes.len() / 5 * 8);
    for five in bytes.as_chunks::<5>().0 {
        let bits = five.iter().fold(0u64, |bits, byte| bits << 8 | u64::from(*byte));
        for shift in (0..8).rev().map(|n| n * 5) {
            let digit = usize::try_from(bits >> shift & 31).expect("five bits");
            text.push(char::from(BASE32_ALPHABET[digit]));
        }
    }
    text
}

/// The inverse of [`to_base32`]. It accepts only the characters of that encoding, and only whole groups of eight.
fn from_base32(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(8) {
        return None;
    }
    let mut bytes = Vec::with_capacity(text.len() / 8 * 5);
    for eight in text.as_bytes().as_chunks::<8>().0 {
        let mut bits = 0u64;
        for char in eight {
            let digit = BASE32_ALPHABET.iter().position(|c| c == char)?;
            bits = bits << 5 | u64::try_from(digit).expect("five bits");
        }
        bytes.extend_from_slice(&bits.to_be_bytes()[3..]);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_CA_PIN: [u8; 32] = [7; 32];

    fn join_token() -> Token {
        Token {
            id: TokenId(*b"abcdefg2"),
            purpose: Purpose::Join { ca_pin: SAMPLE_CA_PIN },
            secret: Secret(*b"0123456789abcdefghij"),
            contacts: vec!["10.0.0.1:8300".to_owned(), "[::1]:8300".to_owned(), "n3.example.net:8300".to_owned()],
            is_local_admin_only: false,
        }
    }

    fn bootstrap_token() -> Token {
        Token { purpose: Purpose::Bootstrap { node_count: 3 }, contacts: Vec::new(), ..join_token() }
    }

    /// Users hold tokens with these texts, so the format must not change.
    #[test]
    fn the_format_of_version_1_tokens_is_stable() {
        let table = [
            (
                join_token(),
                "konsul-join-v1.abcdefg2.gaytemzugu3doobzmfrggzdfmztwq2lk.BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc.zkek@10.0.0.1:8300,[::1]:8300,n3.example.net:8300",
            ),
            (
                Token { purpose: Purpose::Agent { ca_pin: SAMPLE_CA_PIN }, contacts: Vec::new(), ..join_token() },
                "konsul-agent-v1.abcdefg2.gaytemzugu3doobzmfrggzdfmztwq2lk.BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc.qrqv",
            ),
            (bootstrap_token(), "konsul-bootstrap-v1.abcdefg2.3.gaytemzugu3doobzmfrggzdfmztwq2lk.ccy6"),
        ];
        for (token, text) in table {
            assert_eq!(token.render(), text);
            assert_eq!(Token::parse(&format!(" \t{text}\n")).as_ref(), Ok(&token));
        }
    }

    #[test]
    fn a_random_token_round_trips() {
        let random: [u8; RANDOM_BYTES] = std::array::from_fn(|n| u8::try_from(n * 9).unwrap());
        for purpose in [
            Purpose::Join { ca_pin: SAMPLE_CA_PIN },
            Purpose::Agent { ca_pin: SAMPLE_CA_PIN },
            Purpose::Bootstrap { node_count: 5 },
        ] {
            let token = Token::from_random(purpose, vec!["h:1".to_owned()], &random);
            assert_eq!(token.secret()[..], random[5..]);
            assert_eq!(Token::parse(&token.render()), Ok(token));
        }
    }

    #[test]
    fn a_typo_in_a_token_is_detected() {
        let text = bootstrap_token().render();
        for at in 0..text.len() {
            for byte in 0x21u8..0x7f {
                let mut changed = text.clone().into_bytes();
                changed[at] = byte;
                let changed = String::from_utf8(changed).unwrap();
                assert!(changed == text || Token::parse(&changed).is_err(), "{changed}");
            }
        }
    }

    #[test]
    fn neither_debug_text_nor_errors_contain_the_secret_of_a_token() {
        let token = join_token();
        assert!(!format!("{token:?}").contains("gayt") && !format!("{token:?}").contains("0123456789"));
        let cut = &token.render()[..60];
        assert!(!Token::parse(cut).unwrap_err().to_string().contains("gayt"));
    }

    #[test]
    fn the_error_names_the_mistake_in_a_token() {
        let good = join_token().render();
        let body = good.split('@').next().unwrap();
        let sealed = |covered: &str| format!("{covered}.{}", checksum_of(covered));
        let part = |part, expected| BadToken::InvalidPart { part, expected };
        let (id, secret, pin) =
            ("abcdefg2", "gaytemzugu3doobzmfrggzdfmztwq2lk", "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc");
        let secret_expected = "32 characters of a-z and 2-7";
        let table = [
            (String::new(), BadToken::Empty),
            (" \n".to_owned(), BadToken::Empty),
            ("hello".to_owned(), BadToken::UnknownPrefix),
            ("-----BEGIN CERTIFICATE-----".to_owned(), BadToken::UnknownPrefix),
            (format!("konsul-token-v1.{id}.{secret}.{pin}.aaaa"), BadToken::UnknownPrefix),
            (format!("konsul-join-v2.{id}.{secret}.aaaa"), BadToken::NewerVersion { version: "v2".to_owned() }),
            (format!("konsul-bootstrap-v11.{id}.aaaa"), BadToken::NewerVersion { version: "v11".to_owned() }),
            (format!("{JOIN_PREFIX}.{id}.{secret}"), BadToken::WrongPartCount { found: 3, expected: 5 }),
            (format!("{body}.more"), BadToken::WrongPartCount { found: 6, expected: 5 }),
            (body[..body.len() - 1].to_owned(), BadToken::WrongChecksum),
            (format!("{body}x"), BadToken::WrongChecksum),
            (body.replacen("gayt", "gayx", 1), BadToken::WrongChecksum),
            (sealed(&format!("{JOIN_PREFIX}.ABCDEFG2.{secret}.{pin}")), part("id", "8 characters of a-z and 2-7")),
            (sealed(&format!("{JOIN_PREFIX}.{id}.{}.{pin}", &secret[8..])), part("secret", secret_expected)),
            (
                sealed(&format!("{JOIN_PREFIX}.{id}.{}.{pin}", secret.replace('g', "1"))),
                part("secret", secret_expected),
            ),
            (sealed(&format!("{JOIN_PREFIX}.{id}.{secret}.{}", &pin[1..])), part("pin", "43 characters of base64url")),
            (
                sealed(&format!("{JOIN_PREFIX}.{id}.{secret}.{}", pin.replace('H', "*"))),
                part("pin", "43 characters of base64url"),
            ),
            (sealed(&format!("{BOOTSTRAP_PREFIX}.{id}.0.{secret}")), part("number of nodes", "1 to 15")),
            (sealed(&format!("{BOOTSTRAP_PREFIX}.{id}.16.{secret}")), part("number of nodes", "1 to 15")),
            (sealed(&format!("{BOOTSTRAP_PREFIX}.{id}.x.{secret}")), part("number of nodes", "1 to 15")),
            (format!("{body}@"), BadToken::InvalidContact { contact: String::new() }),
            (format!("{body}@h:1,h"), BadToken::InvalidContact { contact: "h".to_owned() }),
            (format!("{body}@h:0"), BadToken::InvalidContact { contact: "h:0".to_owned() }),
            (format!("{body}@::1:8300"), BadToken::InvalidContact { contact: "::1:8300".to_owned() }),
            (format!("{body}@{}", ["h:1"; 17].join(",")), BadToken::TooManyContacts { found: 17 }),
        ];
        for (text, why) in table {
            assert_eq!(Token::parse(&text), Err(why), "{text}");
        }
    }
}
