//! Signing with RS256, which every verifier accepts without being configured.

use super::JwtError;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::rsa::{KeyPairComponents, PublicKeyComponents};
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use serde::Serialize;

/// A private key, ready to sign.
#[derive(Debug)]
pub struct SigningKey(RsaKeyPair);

#[derive(Serialize)]
struct JwtHeader<'k> {
    alg: &'static str,
    typ: &'static str,
    kid: &'k str,
}

impl SigningKey {
    /// From its numbers, big-endian and without leading zeros: n, e, d, p, q, d mod p-1, d mod q-1, 1/q mod p. `p` is the greater one.
    pub fn from_rsa_components([n, e, d, p, q, dp, dq, qinv]: [&[u8]; 8]) -> Result<SigningKey, JwtError> {
        let numbers =
            KeyPairComponents { public_key: PublicKeyComponents { n, e }, d, p, q, dP: dp, dQ: dq, qInv: qinv };
        let pair = RsaKeyPair::from_components(&numbers);
        pair.map(SigningKey).map_err(|rejected| JwtError::InvalidPrivateKey(rejected.to_string()))
    }

    /// A signed token (RFC 9068) that names the key with which it is verified.
    pub fn sign(&self, key_id: &str, claims: &impl Serialize) -> Result<String, JwtError> {
        let header = encode_part(&JwtHeader { alg: "RS256", typ: "at+jwt", kid: key_id })?;
        let message = format!("{header}.{}", encode_part(claims)?);
        let mut signature = vec![0; self.0.public().modulus_len()];
        let signed = self.0.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature);
        signed.map_err(|_| JwtError::InvalidPrivateKey("it cannot sign".to_owned()))?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

fn encode_part(part: &impl Serialize) -> Result<String, JwtError> {
    let json = serde_json::to_vec(part).map_err(|error| JwtError::InvalidClaim(error.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode(json))
}
