//! Generates the keys that sign tokens. This is the only place that uses the crate `rsa`, and it never signs with it: `rsa` is not safe
//! against timing attacks.

use crate::jwt::{JwtError, SigningKey};
use konsul_state::{DecodeError, Reader, Writer};
use ring::rand::{SecureRandom, SystemRandom};
use rsa::PrivateKey;
use rsa::rand_core::{TryCryptoRng, TryRng};
use rsa::traits::{PrivateKeyParts, PublicKeyParts};

const RSA_KEY_BITS: usize = 2048;

/// A new key pair.
pub(super) struct KeyPair {
    /// Modulus and exponent, big-endian.
    pub(super) modulus_and_exponent: (Vec<u8>, Vec<u8>),
    /// All numbers of the private key. Must never be stored unsealed.
    pub(super) private_key: Vec<u8>,
}

/// The reason why no key was generated.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    #[error("generate a key: {0}")]
    Generate(rsa::Error),
    #[error("the generated key is incomplete; try again")]
    IncompleteKey,
}

/// Passes random numbers of ring to the crate `rsa`.
struct RingRng(SystemRandom);

impl TryRng for RingRng {
    type Error = std::io::Error;

    fn try_next_u32(&mut self) -> Result<u32, std::io::Error> {
        let mut bytes = [0; 4];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, std::io::Error> {
        let mut bytes = [0; 8];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), std::io::Error> {
        self.0.fill(bytes).map_err(|_| std::io::Error::other("this host gives no random numbers"))
    }
}

impl TryCryptoRng for RingRng {}

fn strip_leading_zeros(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// Generates a key pair. This takes about a tenth of a second of one core.
pub(super) fn generate() -> Result<KeyPair, KeyPairError> {
    let mut key = PrivateKey::new(&mut RingRng(SystemRandom::new()), RSA_KEY_BITS).map_err(KeyPairError::Generate)?;
    if let [p, q] = key.primes()
        && p.as_ref() < q.as_ref()
    {
        // ring expects the greater prime first.
        key = PrivateKey::from_p_q(q.as_ref().clone(), p.as_ref().clone(), key.e().clone())
            .map_err(KeyPairError::Generate)?;
    }
    let [p, q] = key.primes() else { return Err(KeyPairError::IncompleteKey) };
    let dp = key.dp().ok_or(KeyPairError::IncompleteKey)?;
    let dq = key.dq().ok_or(KeyPairError::IncompleteKey)?;
    let qinv = key.crt_coefficient().ok_or(KeyPairError::IncompleteKey)?;
    // The private key is stored as these numbers, in the order that `SigningKey::from_rsa_components` expects.
    let numbers = [key.n().as_ref(), key.e(), key.d(), p.as_ref(), q.as_ref(), dp, dq, &qinv];
    let numbers = numbers.map(|number| strip_leading_zeros(&number.to_be_bytes()));
    let mut secret = Writer::new();
    numbers.iter().for_each(|number| secret.bytes(number));
    let [modulus, exponent, ..] = numbers;
    Ok(KeyPair { modulus_and_exponent: (modulus, exponent), private_key: secret.into_vec() })
}

/// Reads the private key from the bytes of [`KeyPair::private_key`].
pub(super) fn parse_private_key(secret: &[u8]) -> Result<SigningKey, JwtError> {
    let unreadable = |error: DecodeError| JwtError::InvalidPrivateKey(error.to_string());
    let mut from = Reader::new(secret);
    let mut numbers = [&[][..]; 8];
    for number in &mut numbers {
        *number = from.bytes("number of a key").map_err(unreadable)?;
    }
    SigningKey::from_rsa_components(numbers)
}
