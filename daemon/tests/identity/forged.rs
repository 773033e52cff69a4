//! Tokens that no cluster has issued.

use konsuld::cluster::token::{self, Purpose, Token};
use sha2::Digest as _;

pub(crate) fn unknown_token(purpose: Purpose) -> Token {
    token::generate(purpose, Vec::new(), &ring::rand::SystemRandom::new()).unwrap()
}

/// Returns a token with the id of a real one, but another secret.
pub(crate) fn with_wrong_secret(real: &Token) -> Token {
    let purpose = real.purpose();
    let (real, other) = (real.render(), unknown_token(purpose).render());
    let parts = |text: &str| text.split('.').map(str::to_owned).collect::<Vec<_>>();
    let (mut real, other) = (parts(&real), parts(&other));
    real[2] = other[2].clone();
    let covered = real[..4].join(".");
    // The checksum protects against typing errors and is not secret, so an attacker who guesses can compute it.
    let hash = sha2::Sha256::digest(&covered);
    let bits = u32::from_be_bytes([0, hash[0], hash[1], hash[2]]) >> 4;
    let char_at = |at: u32| char::from(b"abcdefghijklmnopqrstuvwxyz234567"[(bits >> (15 - 5 * at) & 31) as usize]);
    let checksum: String = (0..4).map(char_at).collect();
    Token::parse(&format!("{covered}.{checksum}")).unwrap()
}
