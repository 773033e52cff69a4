//! Signs and verifies tokens (JWT) with ring, the only cryptographic provider. This module does not depend on the source of the
//! keys or the meaning of the claims.

mod signing;

pub use signing::SigningKey;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind, Result as JwtResult};
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, EncodingKey, Header, Validation};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384,
    RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512,
    RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::time::Duration;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The reason why a token is rejected or a key cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The token does not have three valid parts.
    #[error("it is not a signed token")]
    Malformed,
    /// The algorithm of the token is not allowed.
    #[error("it is signed with {0}, which is not allowed here")]
    AlgorithmNotAllowed(String),
    /// The signature is from another issuer, or the token was changed.
    #[error("none of the issuer's keys made its signature")]
    InvalidSignature,
    /// The token has expired.
    #[error("it has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("it is not valid yet; compare the clocks")]
    NotYetValid,
    /// The token has another issuer.
    #[error("another issuer made it (claim iss)")]
    WrongIssuer,
    /// The token is for another audience.
    #[error("it is for another audience (claim aud)")]
    WrongAudience,
    /// This required claim is missing or invalid.
    #[error("it has no valid claim {0}")]
    InvalidClaim(String),
    /// The text is not a valid JWKS.
    #[error("the key set cannot be read: {0}")]
    InvalidJwks(String),
    /// The private key cannot be used.
    #[error("the private key cannot be used: {0}")]
    InvalidPrivateKey(String),
    /// The text is not a public key.
    #[error("a public key is PEM text that begins with -----BEGIN PUBLIC KEY-----")]
    InvalidPem,
}

/// The keys that an issuer publishes, as they are.
#[derive(Deserialize)]
struct JwksDocument {
    keys: Vec<Value>,
}

/// The public keys of an issuer.
#[derive(Debug, Clone, Default)]
pub struct PublicKeys(Vec<(Option<String>, DecodingKey)>);

/// The requirements for a token.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JwtRequirements {
    /// The allowed algorithms; empty: all that ring can verify.
    pub algorithms: Vec<Algorithm>,
    /// The token must be of one of these issuers; empty: of any issuer that has the key.
    pub issuers: Vec<String>,
    /// The token must be for one of these audiences. If the list is empty, the token must not have an audience.
    pub audiences: Vec<String>,
    /// The allowed difference between clocks.
    pub leeway: Duration,
}

impl PublicKeys {
    /// Reads the JWKS document that issuers publish. Keys of unknown types, and those with invalid fields, are ignored, as RFC 7517 demands
    /// in section 5.
    pub fn from_jwks(text: &[u8]) -> Result<PublicKeys, JwtError> {
        let set: JwksDocument =
            serde_json::from_slice(text).map_err(|error| JwtError::InvalidJwks(error.to_string()))?;
        let mut keys = Vec::new();
        for jwk in set.keys.into_iter().filter_map(|key| serde_json::from_value::<Jwk>(key).ok()) {
            // RFC 7517, section 4.2: an encryption key cannot verify a signature.
            if matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature))
                && let Ok(key) = DecodingKey::from_jwk(&jwk)
                && key.family() != AlgorithmFamily::Hmac
            {
                keys.push((jwk.common.key_id, key));
            }
        }
        Ok(PublicKeys(keys))
    }

    /// Reads keys in PEM, which begin with `-----BEGIN PUBLIC KEY-----`.
    pub fn from_pem(texts: &[String]) -> Result<PublicKeys, JwtError> {
        let mut keys = Vec::new();
        for text in texts {
            let key_id = None;
            keys.push((key_id, parse_pem_key(text)?));
        }
        Ok(PublicKeys(keys))
    }

    /// Returns whether there is a key with this id.
    pub fn has_key_id(&self, id: &str) -> bool {
        self.0.iter().any(|(known, _)| known.as_deref() == Some(id))
    }

    /// Returns whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn parse_pem_key(text: &str) -> Result<DecodingKey, JwtError> {
    let der = SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()).map_err(|_| JwtError::InvalidPem)?;
    let (_, info) = SubjectPublicKeyInfo::from_der(der.as_ref()).map_err(|_| JwtError::InvalidPem)?;
    let bytes = &info.subject_public_key.data;
    match info.parsed().map_err(|_| JwtError::InvalidPem)? {
        PublicKey::RSA(_) => Ok(DecodingKey::from_rsa_der(bytes)),
        PublicKey::EC(_) => Ok(DecodingKey::from_ec_der(bytes)),
        // The parser has no variant for Ed25519, whose keys have 32 bytes.
        _ if bytes.len() == 32 => Ok(DecodingKey::from_ed_der(bytes)),
        _ => Err(JwtError::InvalidPem),
    }
}

/// Returns the id of the key that signed the token, if the token names one. Nothing is verified.
pub fn key_id(token: &str) -> Result<Option<String>, JwtError> {
    jsonwebtoken::decode_header(token).map(|header| header.kid).map_err(|_| JwtError::Malformed)
}

/// Verifies the signature, the validity period, the issuer and the audience of a token. Returns its claims.
pub fn verify(token: &str, keys: &PublicKeys, expected: &JwtRequirements) -> Result<Map<String, Value>, JwtError> {
    // Only the first call installs the provider. Later ones fail without effect.
    let _installed = PROVIDER.install_default();
    let Header { alg, kid, .. } = jsonwebtoken::decode_header(token).map_err(|_| JwtError::Malformed)?;
    let is_allowed = expected.algorithms.is_empty() || expected.algorithms.contains(&alg);
    if alg.family() == AlgorithmFamily::Hmac || !is_allowed {
        return Err(JwtError::AlgorithmNotAllowed(format!("{alg:?}")));
    }
    let mut validation = Validation::new(alg);
    validation.leeway = expected.leeway.as_secs();
    validation.validate_nbf = true;
    if !expected.issuers.is_empty() {
        validation.set_issuer(&expected.issuers);
        validation.required_spec_claims.insert("iss".to_owned());
    }
    if !expected.audiences.is_empty() {
        validation.set_audience(&expected.audiences);
        validation.required_spec_claims.insert("aud".to_owned());
    }
    // If the token names no known key, all keys of its family are tried.
    let names_known_key = kid.as_deref().is_some_and(|kid| keys.has_key_id(kid));
    let mut refused = JwtError::InvalidSignature;
    for (id, key) in &keys.0 {
        if key.family() != alg.family() || (names_known_key && *id != kid) {
            continue;
        }
        match jsonwebtoken::decode::<Map<String, Value>>(token, key, &validation) {
            Ok(verified) => return Ok(verified.claims),
            Err(error) if *error.kind() == ErrorKind::InvalidSignature => {}
            Err(error) => refused = convert_error(&error),
        }
    }
    Err(refused)
}

fn convert_error(error: &Error) -> JwtError {
    match error.kind() {
        ErrorKind::ExpiredSignature => JwtError::Expired,
        ErrorKind::ImmatureSignature => JwtError::NotYetValid,
        ErrorKind::InvalidIssuer => JwtError::WrongIssuer,
        ErrorKind::InvalidAudience => JwtError::WrongAudience,
        ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
            JwtError::InvalidClaim(claim.clone())
        }
        _ => JwtError::Malformed,
    }
}

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_: &Algorithm, _: &EncodingKey| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

/// Verifies signatures with one key and one algorithm.
struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

/// An algorithm in the terms of ring.
enum RingAlgorithm {
    Rsa(&'static RsaParameters),
    Other(&'static dyn VerificationAlgorithm),
}

fn ring_algorithm(algorithm: Algorithm) -> JwtResult<RingAlgorithm> {
    Ok(match algorithm {
        Algorithm::RS256 => RingAlgorithm::Rsa(&RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => RingAlgorithm::Rsa(&RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => RingAlgorithm::Rsa(&RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => RingAlgorithm::Rsa(&RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => RingAlgorithm::Rsa(&RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => RingAlgorithm::Rsa(&RSA_PSS_2048_8192_SHA512),
        Algorithm::ES256 => RingAlgorithm::Other(&ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => RingAlgorithm::Other(&ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => RingAlgorithm::Other(&ED25519),
        _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
    })
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let checked = match (ring_algorithm(self.algorithm).map_err(signature::Error::from_source)?, self.key.kind()) {
            (RingAlgorithm::Rsa(parameters), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (RingAlgorithm::Rsa(parameters), DecodingKeyKind::SecretOrDer(der)) => {
                UnparsedPublicKey::new(parameters, der).verify(message, signature)
            }
            (RingAlgorithm::Other(algorithm), DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(algorithm, point).verify(message, signature)
            }
            (RingAlgorithm::Other(_), DecodingKeyKind::RsaModulusExponent { .. }) => {
                return Err(signature::Error::new());
            }
        };
        checked.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests;
