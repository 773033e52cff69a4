//! Proofs of join tokens. The text format is in `konsul_api::token`, because konsulctl reads and creates tokens too.
//!
//! The secret is the seed of an Ed25519 key pair. The cluster stores only the public key, so a join is not possible with stored or
//! backed-up data. The secret is never sent. A node that holds it signs bytes that only the two ends of one TLS connection know.
//! With a bootstrap token, neither side can verify the other by a certificate, so both prove the secret.  Knows nothing about:
//! whether a token is still valid.

pub use konsul_api::token::{BOOTSTRAP_NODES_MAX, BadToken, CONTACTS_MAX, Purpose, Token, TokenId, is_contact_address};

use konsul_api::token::RANDOM_BYTES;
use ring::rand::SecureRandom;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use sha2::{Digest as _, Sha256};

const SEED_CONTEXT: &[u8] = b"konsul join v1";
const PROOF_CONTEXT: &[u8] = b"konsul join proof v1";

/// Number of bytes that both ends of a TLS connection derive from its keys, and that a proof is bound to.
pub const TLS_EXPORTER_BYTES: usize = 32;
/// Length of a proof.
pub const PROOF_BYTES: usize = 64;

/// The side that signs a proof. A proof of one side is not valid for the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignerRole {
    /// The node that requests something.
    Requester,
    /// The node that grants it. It signs only with a bootstrap token, where both sides prove the secret.
    Responder,
}

/// The connection and the request that a proof is valid for.
#[derive(Debug, Clone, Copy)]
pub struct ProofBinding<'a> {
    /// Keying material of this TLS connection, exported by both ends.
    pub tls_keying_material: &'a [u8; TLS_EXPORTER_BYTES],
    /// The request, without the proof.
    pub request: &'a [u8],
}

/// The error if the operating system provides no random numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the operating system returned no random numbers")]
pub struct NoRandomness;

/// The error for an invalid proof: the other side does not hold the secret, or signed for another connection or request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the proof is not valid for the token, the request and this connection")]
pub struct BadProof;

/// Generates a token. The caller must have checked the contact points and, for a bootstrap token, the number of nodes.
pub fn generate(purpose: Purpose, contacts: Vec<String>, random: &dyn SecureRandom) -> Result<Token, NoRandomness> {
    let mut bytes = [0; RANDOM_BYTES];
    random.fill(&mut bytes).map_err(|_unspecified| NoRandomness)?;
    Ok(Token::from_random(purpose, contacts, &bytes))
}

/// Returns the public key of the token's secret, which the cluster stores.
pub fn public_key(token: &Token) -> [u8; 32] {
    key_pair(token).public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes")
}

/// Proves the secret to the other end of this connection, for this request only.
pub fn sign_proof(token: &Token, signer: SignerRole, bound: ProofBinding<'_>) -> [u8; PROOF_BYTES] {
    let signature = key_pair(token).sign(&signing_input(signer, bound));
    signature.as_ref().try_into().expect("an Ed25519 signature has 64 bytes")
}

fn key_pair(token: &Token) -> Ed25519KeyPair {
    let seed = Sha256::new().chain_update(SEED_CONTEXT).chain_update(token.secret()).finalize();
    Ed25519KeyPair::from_seed_unchecked(&seed).expect("a seed has 32 bytes")
}

/// Checks whether the other end of this connection holds the secret for this public key.
pub fn verify_proof(
    public_key: &[u8; 32],
    signer: SignerRole,
    bound: ProofBinding<'_>,
    proof: &[u8],
) -> Result<(), BadProof> {
    let key = UnparsedPublicKey::new(&ED25519, public_key);
    key.verify(&signing_input(signer, bound), proof).map_err(|_unspecified| BadProof)
}

/// Returns the bytes to sign. Every part has a fixed length, so different inputs never give the same bytes.
fn signing_input(signer: SignerRole, bound: ProofBinding<'_>) -> Vec<u8> {
    let signer = match signer {
        SignerRole::Requester => 1,
        SignerRole::Responder => 2,
    };
    let request: [u8; 32] = Sha256::digest(bound.request).into();
    [PROOF_CONTEXT, &[signer], bound.tls_keying_material, &request].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::text::hex;
    use ring::rand::SystemRandom;

    const CA_PIN: [u8; 32] = [7; 32];
    const TLS_EXPORTER: [u8; 32] = [3; 32];

    fn proof_binding<'a>(tls_keying_material: &'a [u8; 32], request: &'a [u8]) -> ProofBinding<'a> {
        ProofBinding { tls_keying_material, request }
    }

    /// Clusters store these keys, and nodes of other versions verify these proofs.
    #[test]
    fn keys_and_proofs_of_version_1_do_not_change() {
        let token = Token::from_random(Purpose::Join { ca_pin: CA_PIN }, Vec::new(), &[9; RANDOM_BYTES]);
        assert_eq!(hex(&public_key(&token)), "6f99f77c1b640bbe4761c885ece175856776726f096df0e3fe120eff2e6662ae");
        let proof = sign_proof(&token, SignerRole::Requester, proof_binding(&TLS_EXPORTER, b"request"));
        assert_eq!(hex(&Sha256::digest(proof)), "42b7a0467951bd025637f30296bc780c1acec7c05e8a7915391ba6a2b250ce0e");
    }

    #[test]
    fn a_token_proof_is_valid_only_for_its_signer_connection_and_request() {
        let random = SystemRandom::new();
        let token = generate(Purpose::Join { ca_pin: CA_PIN }, Vec::new(), &random).unwrap();
        let other = generate(Purpose::Join { ca_pin: CA_PIN }, Vec::new(), &random).unwrap();
        let (key, here) = (public_key(&token), proof_binding(&TLS_EXPORTER, b"request"));
        let proof = sign_proof(&token, SignerRole::Requester, here);
        assert_eq!(verify_proof(&key, SignerRole::Requester, here, &proof), Ok(()));
        let refused = [
            verify_proof(&key, SignerRole::Responder, here, &proof),
            verify_proof(&key, SignerRole::Requester, proof_binding(&[4; 32], b"request"), &proof),
            verify_proof(&key, SignerRole::Requester, proof_binding(&TLS_EXPORTER, b"request "), &proof),
            verify_proof(&public_key(&other), SignerRole::Requester, here, &proof),
            verify_proof(&key, SignerRole::Requester, here, &proof[1..]),
            verify_proof(&key, SignerRole::Requester, here, b""),
            verify_proof(&[0xff; 32], SignerRole::Requester, here, &proof),
        ];
        assert_eq!(refused, [Err(BadProof); 7]);
    }

    #[test]
    fn generated_tokens_are_unique() {
        let random = SystemRandom::new();
        let token = || generate(Purpose::Bootstrap { node_count: 3 }, Vec::new(), &random).unwrap();
        let tokens: Vec<Token> = (0..64).map(|_| token()).collect();
        for (at, token) in tokens.iter().enumerate() {
            assert!(tokens[..at].iter().all(|other| other.id() != token.id() && other.secret() != token.secret()));
        }
    }
}
