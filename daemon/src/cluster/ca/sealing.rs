//! The sealing keys, which encrypt the private key of the CA. Each member has them in a file; they are never in the replicated state.
//!
//! The file is text, so that an operator or a credential store can provide it. Its lines are
//! `konsul-sealing-key-v1 <64 hex digits>`, with the newest key last. Lines that begin with `#` are comments.

use konsul_api::text::hex;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::text_file;
use konsul_replication::tls::warn_if_exposed;
use konsul_state::{Digest, fields};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// First word of each line of the file.
const KEY_FILE_LINE_PREFIX: &str = "konsul-sealing-key-v1";
/// Version of the format of sealed data: this version, a nonce, and the ciphertext with its tag.
const SEALED_FORMAT_VERSION: u8 = 1;

/// Identifies a sealing key without revealing anything about it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SealingKeyId(pub [u8; 8]);

fields!(SealingKeyId(..));

impl fmt::Display for SealingKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for SealingKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A secret key that all members share.
#[derive(Clone, PartialEq, Eq)]
pub struct SealingKey([u8; 32]);

fields!(SealingKey(..));

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey({})", self.id())
    }
}

/// The reason why data cannot be sealed or unsealed, or sealing keys cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SealingError {
    #[error("the operating system returned no random numbers")]
    NoRandom,
    #[error(
        "the CA key cannot be decrypted with sealing key {id}: the record was changed, or belongs to another \
         cluster"
    )]
    UnsealFailed { id: SealingKeyId },
    #[error("read the sealing keys {path}; check that the file exists and that this process may read it")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} line {line} is not a sealing key; a line consists of `{KEY_FILE_LINE_PREFIX}` and 64 hex digits")]
    Malformed { path: PathBuf, line: usize },
    #[error("{path} contains no sealing key; add a line with `{KEY_FILE_LINE_PREFIX}` and 64 hex digits")]
    EmptyKeyFile { path: PathBuf },
    #[error("write the sealing keys")]
    Write(#[source] DurableError),
    #[error(
        "the sealing keys are managed outside of Konsul, in {path}, so this node cannot add a new one; add a line to \
         the file"
    )]
    ExternalFileReadOnly { path: PathBuf },
}

impl SealingKey {
    /// Creates a random key.
    pub fn create() -> Result<SealingKey, SealingError> {
        random().map(SealingKey)
    }

    /// Reads a key that another member sent.
    pub fn from_bytes(bytes: [u8; 32]) -> SealingKey {
        SealingKey(bytes)
    }

    /// Returns the key as it is sent to another member. It must never be logged, or stored anywhere else.
    pub fn to_bytes(&self) -> [u8; 32] {
        self.0
    }

    /// Returns the id of this key.
    pub fn id(&self) -> SealingKeyId {
        let hash = Sha256::new().chain_update(b"konsul sealing key id v1").chain_update(self.0).finalize();
        SealingKeyId(hash[..8].try_into().expect("a SHA-256 has 32 bytes"))
    }

    /// Seals a secret. The same `bound_to` is required to unseal it.
    pub fn seal(&self, secret: &[u8], bound_to: &[u8]) -> Result<Vec<u8>, SealingError> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut body = secret.to_vec();
        let sealed =
            self.cipher().seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(bound_to), &mut body);
        sealed.expect("far shorter than the cipher's limit");
        let mut out = vec![SEALED_FORMAT_VERSION];
        out.extend_from_slice(&nonce);
        out.extend_from_slice(&body);
        Ok(out)
    }

    /// Unseals the result of [`SealingKey::seal`].
    pub fn unseal(&self, sealed: &[u8], bound_to: &[u8]) -> Result<Vec<u8>, SealingError> {
        let not_unsealed = || SealingError::UnsealFailed { id: self.id() };
        let (version, rest) = sealed.split_first().ok_or_else(not_unsealed)?;
        let (nonce, body) = rest.split_first_chunk::<NONCE_LEN>().ok_or_else(not_unsealed)?;
        if *version != SEALED_FORMAT_VERSION {
            return Err(not_unsealed());
        }
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = self.cipher().open_in_place(nonce, Aad::from(bound_to), &mut body);
        opened.map(|secret| secret.to_vec()).map_err(|_| not_unsealed())
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("32 bytes are this cipher's key"))
    }
}

fn random<const N: usize>() -> Result<[u8; N], SealingError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| SealingError::NoRandom)?;
    Ok(bytes)
}

/// The sealing keys of this node, which are stored in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealingKeys {
    path: PathBuf,
    /// Whether another program provides the file. konsuld then only reads it.
    external: bool,
    /// The keys, oldest first.
    keys: Vec<SealingKey>,
}

impl SealingKeys {
    /// Reads the keys in the data directory. It is not an error if there are none.
    pub fn in_data_dir(data_dir: &Path) -> Result<SealingKeys, SealingError> {
        let path = data_dir.join("secrets").join("sealing.key");
        let keys = match text_file::read(&path) {
            Ok(text) => {
                warn_if_exposed("the sealing key", &path);
                parse(&path, &text)?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(SealingError::Read { path, source }),
        };
        Ok(SealingKeys { path, external: false, keys })
    }

    /// Reads the keys in a file that another program provides. It must contain at least one.
    pub fn external(path: &Path) -> Result<SealingKeys, SealingError> {
        let path = path.to_owned();
        let text = text_file::read(&path);
        let text = text.map_err(|source| SealingError::Read { path: path.clone(), source })?;
        let keys = parse(&path, &text)?;
        if keys.is_empty() {
            return Err(SealingError::EmptyKeyFile { path });
        }
        warn_if_exposed("the sealing key", &path);
        Ok(SealingKeys { path, external: true, keys })
    }

    /// Returns whether another program provides the keys.
    pub fn is_external(&self) -> bool {
        self.external
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the key with this id, if this node has it.
    pub fn find(&self, id: SealingKeyId) -> Option<&SealingKey> {
        self.keys.iter().find(|key| key.id() == id)
    }

    /// Returns the ids of all keys that this node has.
    pub fn ids(&self) -> Vec<SealingKeyId> {
        self.keys.iter().map(SealingKey::id).collect()
    }

    /// Returns the key that new CAs are sealed with.
    pub fn newest(&self) -> Option<&SealingKey> {
        self.keys.last()
    }

    /// Adds a key and stores it durably. Only the owner can read the directory.
    pub fn add(&mut self, key: SealingKey) -> Result<(), SealingError> {
        if self.find(key.id()).is_some() {
            return Ok(());
        }
        if self.external {
            return Err(SealingError::ExternalFileReadOnly { path: self.path.clone() });
        }
        let mut keys = self.keys.clone();
        keys.push(key);
        self.store(keys)
    }

    fn store(&mut self, keys: Vec<SealingKey>) -> Result<(), SealingError> {
        let dir = self.path.parent().expect("it was made from a directory and a name");
        durable::create_dir_all(dir).map_err(SealingError::Write)?;
        durable::write(&self.path, format_key_file(&keys).as_bytes()).map_err(SealingError::Write)?;
        self.keys = keys;
        Ok(())
    }
}

fn format_key_file(keys: &[SealingKey]) -> String {
    let mut text = String::from(
        "# With this key and a copy of the cluster's data, anyone can issue certificates. Keep it apart from \
         backups.\n",
    );
    for key in keys {
        text.push_str(KEY_FILE_LINE_PREFIX);
        text.push(' ');
        text.push_str(&hex(&key.0));
        text.push('\n');
    }
    text
}

fn parse(path: &Path, text: &str) -> Result<Vec<SealingKey>, SealingError> {
    let mut keys = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some(key) = parse_key_line(line) else {
            return Err(SealingError::Malformed { path: path.to_owned(), line: index + 1 });
        };
        keys.push(key);
    }
    Ok(keys)
}

fn parse_key_line(line: &str) -> Option<SealingKey> {
    let hex = line.strip_prefix(KEY_FILE_LINE_PREFIX)?.trim();
    let Digest(bytes) = hex.parse().ok()?;
    Some(SealingKey(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn sealed_data_opens_only_with_its_key_for_its_purpose_and_unchanged() {
        let (key, other) = (SealingKey::create().unwrap(), SealingKey::create().unwrap());
        let sealed = key.seal(b"secret", b"cluster").unwrap();
        assert_eq!(key.unseal(&sealed, b"cluster").unwrap(), b"secret");
        assert!(other.unseal(&sealed, b"cluster").is_err());
        assert!(key.unseal(&sealed, b"another cluster").is_err());
        assert_ne!(sealed, key.seal(b"secret", b"cluster").unwrap(), "a nonce is used once");
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
        for at in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1;
            assert!(key.unseal(&damaged, b"cluster").is_err(), "byte {at}");
            assert!(key.unseal(&sealed[..at], b"cluster").is_err(), "cut at {at}");
        }
    }

    #[test]
    fn data_sealed_by_the_first_version_still_opens() {
        let key = SealingKey::from_bytes(std::array::from_fn(|at| u8::try_from(at).unwrap()));
        assert_eq!(key.id().to_string(), V1_KEY_ID_HEX);
        let sealed: Vec<u8> = (0..V1_SEALED_HEX.len() / 2)
            .map(|at| u8::from_str_radix(&V1_SEALED_HEX[2 * at..2 * at + 2], 16).unwrap())
            .collect();
        assert_eq!(key.unseal(&sealed, b"cluster").unwrap(), b"secret");
    }

    const V1_KEY_ID_HEX: &str = "a543dc54100fc292";
    const V1_SEALED_HEX: &str = "01000102030405060708090a0bfa9e6b724c63abe66bd5402efae3aca2780e1bb28644";

    #[test]
    fn stored_keys_are_private_and_can_be_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let mut keys = SealingKeys::in_data_dir(dir.path()).unwrap();
        assert_eq!(keys.newest(), None);
        let (first, second) = (SealingKey::create().unwrap(), SealingKey::create().unwrap());
        keys.add(first.clone()).unwrap();
        keys.add(second.clone()).unwrap();
        keys.add(first.clone()).unwrap();
        let mode = std::fs::metadata(keys.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let again = SealingKeys::in_data_dir(dir.path()).unwrap();
        assert_eq!((again.find(first.id()), again.newest()), (Some(&first), Some(&second)));
        assert_eq!(again.ids(), [first.id(), second.id()]);
        assert!(!format!("{again:?}").contains(&format!("{:?}", second.0)), "debug output contains no secret");
    }

    #[test]
    fn external_keys_are_read_and_never_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("credential");
        assert!(matches!(SealingKeys::external(&path), Err(SealingError::Read { .. })));
        std::fs::write(&path, "# nothing\n\n").unwrap();
        assert!(matches!(SealingKeys::external(&path), Err(SealingError::EmptyKeyFile { .. })));
        std::fs::write(&path, format!("{KEY_FILE_LINE_PREFIX} {}\n{KEY_FILE_LINE_PREFIX} zz\n", "ab".repeat(32)))
            .unwrap();
        assert!(matches!(SealingKeys::external(&path), Err(SealingError::Malformed { line: 2, .. })));
        std::fs::write(&path, format!("{KEY_FILE_LINE_PREFIX} {}\n", "ab".repeat(32))).unwrap();
        let mut keys = SealingKeys::external(&path).unwrap();
        assert_eq!(keys.newest(), Some(&SealingKey([0xab; 32])));
        // Editors on Windows save the file like this.
        std::fs::write(&path, format!("\u{feff}{KEY_FILE_LINE_PREFIX} {}\r\n\r\n", "ab".repeat(32))).unwrap();
        assert_eq!(SealingKeys::external(&path).unwrap().newest(), Some(&SealingKey([0xab; 32])));
        assert!(matches!(keys.add(SealingKey::create().unwrap()), Err(SealingError::ExternalFileReadOnly { .. })));
    }
}
