//! Encrypted archives. They have the format of `age` and are written by the `age` program, so that any host with it can read them without
//! Konsul.
//!
//! Encryption needs only public recipients. Decrypted bytes go to a file without a name, and are used only after `age` has verified all of
//! them.

use super::{
    extra_copy_key,
    format::{self, ArchiveFormat},
};
use crate::{
    backup_conf::{BackupConf, ENV_BACKUP_OPTIONS},
    exit::{Exit, ExitError, precondition_error},
    file::ScratchFile,
    precondition,
};
use anyhow::{Context as _, bail};
use konsul_api::{settings::recipients_hash, sync::lock, text};
use rustix::fs::{MemfdFlags, memfd_create};
use std::{
    ffi::OsString,
    fs,
    io::{self, Read as _, Write as _},
    os::fd::{AsFd as _, AsRawFd as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
};

const AGE_BINARY: &str = "age";
/// The first bytes of every file that `age` encrypted.
const MAGIC: &[u8] = b"age-encryption.org/";
/// The first bytes of a file that `age --armor` encrypted.
const ARMORED_MAGIC: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";
/// Suffix of the name of an encrypted archive.
pub(crate) const ENCRYPTED_SUFFIX: &str = ".age";

/// The recipients who can decrypt an archive.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recipients {
    pub(crate) recipients: Vec<String>,
    pub(crate) files: Vec<PathBuf>,
    pub(crate) no_encryption: bool,
}

/// The key that decrypts an archive.
#[derive(Debug, Clone, Default)]
pub(crate) struct DecryptionKey {
    pub(crate) key_file: Option<IdentityFile>,
}

/// A file with private keys. It is read once for all segments of a log, because it may be a pipe or ask for a passphrase. Clones share the
/// result.
#[derive(Debug, Clone)]
pub(crate) struct IdentityFile {
    path: PathBuf,
    opened: Arc<Mutex<Option<Arc<KeyFile>>>>,
}

impl IdentityFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, opened: Arc::default() }
    }

    fn open(&self) -> anyhow::Result<Arc<KeyFile>> {
        let mut opened = lock(&self.opened);
        let file = match opened.take() {
            Some(file) => file,
            None => Arc::new(KeyFile::open(&self.path)?.without_passphrase()?),
        };
        Ok(Arc::clone(opened.insert(file)))
    }
}

impl DecryptionKey {
    pub(crate) fn is_given(&self) -> bool {
        self.key_file.is_some()
    }

    /// Checks that the identity file can be read, if one is named. `remedy` is the alternative to running this program as the file's owner.
    pub(crate) fn check_readable(&self, remedy: &str) -> anyhow::Result<()> {
        match &self.key_file {
            Some(file) => precondition::require_readable(&file.path, remedy),
            None => Ok(()),
        }
    }
}

fn spawn(command: &mut Command) -> anyhow::Result<Child> {
    command.spawn().map_err(|error| {
        let text =
            format!("run {AGE_BINARY}: {error}; encryption needs it: run `apt-get install age` or `dnf install age`");
        precondition_error(text)
    })
}

/// How `age` has ended.
enum AgeOutcome {
    Succeeded,
    /// With the first line of its messages.
    Failed(String),
}

fn wait_for_exit(mut child: Child) -> anyhow::Result<AgeOutcome> {
    let mut text = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        stderr.read_to_string(&mut text).context("read what age says")?;
    }
    let status = child.wait().context("wait for age")?;
    if status.success() {
        return Ok(AgeOutcome::Succeeded);
    }
    let first_line = text.lines().next().unwrap_or_default();
    Ok(AgeOutcome::Failed(first_line.trim_start_matches("age: ").to_owned()))
}

/// A key file that `age` reads. `age` supports no byte order marks, UTF-16 or spaces around a key, so the text is converted if necessary.
#[derive(Debug)]
struct KeyFile {
    path: PathBuf,
    /// The converted text. It is only in memory, because it may be secret, and exists as long as this value.
    _utf8_copy: Option<fs::File>,
}

impl KeyFile {
    fn open(path: &Path) -> anyhow::Result<Self> {
        let read = || format!("read {}", path.display());
        let mut file = fs::File::open(path).with_context(read)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).with_context(read)?;
        let text = text::to_utf8(&bytes).with_context(read)?;
        let cleaned = if text.starts_with(MAGIC) {
            // An identity that is itself encrypted is binary, so it must not be trimmed.
            text.to_vec()
        } else {
            text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect::<Vec<_>>().join(&b'\n')
        };
        // `age` gets the original only if it needs no change and is a regular file. The content of a pipe has already been consumed.
        if cleaned == bytes && file.metadata().with_context(read)?.is_file() {
            return Ok(Self { path: path.to_owned(), _utf8_copy: None });
        }
        Self::in_memory(&cleaned)
    }

    /// Decrypts the file if a passphrase protects it. `age` asks for that on the terminal.
    fn without_passphrase(self) -> anyhow::Result<Self> {
        let text = fs::read(&self.path).context("read the file of --identity")?;
        if !text.starts_with(MAGIC) && !text.starts_with(ARMORED_MAGIC) {
            return Ok(self);
        }
        let plain = Self::in_memory(b"")?;
        let mut command = Command::new(AGE_BINARY);
        command.arg("--decrypt").arg("--output").arg(&plain.path).arg(&self.path).stderr(Stdio::piped());
        match wait_for_exit(spawn(&mut command)?)? {
            AgeOutcome::Succeeded => Ok(plain),
            AgeOutcome::Failed(message) => {
                Err(precondition_error(format!("the file of --identity cannot be decrypted: {message}")))
            }
        }
    }

    fn in_memory(text: &[u8]) -> anyhow::Result<Self> {
        let decoded = memfd_create("konsulctl", MemfdFlags::CLOEXEC).context("create a file in memory")?;
        let mut decoded = fs::File::from(decoded);
        decoded.write_all(text).context("write a file in memory")?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), decoded.as_raw_fd()).into();
        Ok(Self { path, _utf8_copy: Some(decoded) })
    }
}

impl Recipients {
    /// Returns the recipients of the daily backup.
    pub(crate) fn from_conf(conf: &BackupConf) -> Self {
        let mut found = Self::default();
        let options = conf.options(ENV_BACKUP_OPTIONS);
        let mut words = options.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, None),
            };
            match name {
                "--recipient" => found.recipients.extend(value.or_else(|| words.next()).map(str::to_owned)),
                "--recipients-file" => found.files.extend(value.or_else(|| words.next()).map(PathBuf::from)),
                _ => {}
            }
        }
        found
    }

    /// Returns the recipients of everything that is written to a backup destination: these, or else those of the daily backup.
    pub(crate) fn or_from_backup_conf(&self) -> anyhow::Result<Self> {
        if self.is_unspecified() { Self::from_conf_strict(&BackupConf::read()) } else { Ok(self.clone()) }
    }

    /// Returns whether the command line leaves the encryption to the settings.
    pub(crate) fn is_unspecified(&self) -> bool {
        self.is_empty() && !self.no_encryption
    }

    pub(crate) fn add(&mut self, recipient: String) {
        self.recipients.push(recipient);
    }

    /// Returns the hash by which reports name the recipients, or an empty text without any. A file counts by its name.
    pub(crate) fn hash(&self) -> String {
        let files = self.files.iter().map(|file| file.display().to_string());
        let all: Vec<String> = self.recipients.iter().cloned().chain(files).collect();
        recipients_hash(all.iter().map(String::as_str).collect())
    }

    /// Like `from_conf`, but a mistyped option for encryption is an error, so that nothing is written in plain form.
    fn from_conf_strict(conf: &BackupConf) -> anyhow::Result<Self> {
        let found = Self::from_conf(conf);
        let options = conf.value(ENV_BACKUP_OPTIONS).unwrap_or_default();
        let mentions_recipient = ["recip", "age1", "ssh-"].iter().any(|part| options.contains(part));
        if found.is_empty() && mentions_recipient {
            return Err(precondition_error(format!(
                "{ENV_BACKUP_OPTIONS} is meant to encrypt, but has neither --recipient nor --recipients-file; correct it"
            )));
        }
        Ok(found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.recipients.is_empty() && self.files.is_empty()
    }

    /// Checks that `age` is installed, and that it accepts the recipients.
    pub(crate) fn check_accepted_by_age(&self) -> anyhow::Result<()> {
        let nowhere = fs::OpenOptions::new().write(true).open("/dev/null").context("open /dev/null")?;
        self.encrypt(nowhere)?.finish()
    }

    /// Encrypts everything that is written to the returned value into this file.
    pub(crate) fn encrypt(&self, to: fs::File) -> anyhow::Result<Encryptor> {
        // `age` would repeat a private key in its error, which the cluster shows to other users.
        if self.recipients.iter().any(|recipient| recipient.starts_with("AGE-SECRET-KEY-")) {
            return Err(precondition_error(
                "a recipient is a private key; name its public part, which `age-keygen -y` prints",
            ));
        }
        let option = |name: &str, value: &Path| [OsString::from(name), value.as_os_str().to_owned()];
        let mut command = Command::new(AGE_BINARY);
        command.args(self.recipients.iter().flat_map(|recipient| option("--recipient", Path::new(recipient))));
        let files: Vec<KeyFile> = self.files.iter().map(|path| KeyFile::open(path)).collect::<anyhow::Result<_>>()?;
        command.args(files.iter().flat_map(|file| option("--recipients-file", &file.path)));
        command.stdin(Stdio::piped()).stdout(to).stderr(Stdio::piped());
        Ok(Encryptor { child: spawn(&mut command)?, _key_files: files })
    }
}

/// A running `age` process that encrypts.
pub(crate) struct Encryptor {
    child: Child,
    /// `age` reads these files after it has started, so they must be kept.
    _key_files: Vec<KeyFile>,
}

impl Encryptor {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let stdin = self.child.stdin.as_mut().context("age does not accept more input")?;
        match stdin.write_all(bytes) {
            Ok(()) => Ok(()),
            // `age` has ended. `finish` returns the reason.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            Err(error) => Err(error).context("write to age"),
        }
    }

    /// Closes the input, and waits until everything is encrypted.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        drop(self.child.stdin.take());
        match wait_for_exit(self.child)? {
            AgeOutcome::Succeeded => Ok(()),
            AgeOutcome::Failed(message) => bail!("age could not encrypt: {message}; nothing was saved"),
        }
    }
}

/// Copies the whole stream if its first bytes are those of an archive. Another stream might never end.
fn spool_archive(mut from: fs::File, name: &str) -> anyhow::Result<ScratchFile> {
    let mut first = Vec::new();
    (&mut from).take(STREAM_HEAD_BYTES).read_to_end(&mut first)?;
    let is_encrypted = first.starts_with(MAGIC);
    if !is_encrypted {
        // Only the error for an unknown format matters here.
        ArchiveFormat::detect(&first, name)?;
    }
    let mut scratch = ScratchFile::create()?;
    scratch.write(&first)?;
    scratch.copy_from(from)?;
    Ok(scratch)
}

/// An archive that can be read: a named file, or a fetched or decrypted one without a name.
#[derive(Debug)]
pub(crate) struct ArchiveFile {
    /// The name for messages.
    name: String,
    backing: BackingFile,
}

#[derive(Debug)]
enum BackingFile {
    File(PathBuf),
    Scratch(ScratchFile),
}

/// Number of first bytes that identify a stream before all of it is copied.
const STREAM_HEAD_BYTES: u64 = 32;

impl ArchiveFile {
    /// Opens a file that can be read more than once, and at any position.
    pub(crate) fn from_seekable(path: &Path) -> Self {
        Self { name: path.display().to_string(), backing: BackingFile::File(path.to_owned()) }
    }

    /// Opens an argument of the user: a file, a pipe, or `-` for standard input.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
        let opened =
            if is_stdin { io::stdin().as_fd().try_clone_to_owned().map(fs::File::from) } else { fs::File::open(path) };
        let file = opened.with_context(|| format!("open {name}"))?;
        let is_file = file.metadata().with_context(|| format!("open {name}"))?.is_file();
        if !is_file {
            let scratch = spool_archive(file, &name).with_context(|| format!("read {name}"))?;
            return Ok(Self::from_scratch_file(name, scratch));
        }
        if is_stdin {
            return Ok(Self::from_scratch_file(name, ScratchFile::from_file(file)));
        }
        Ok(Self::from_seekable(path))
    }

    /// Wraps a temporary file with the content of `name`.
    pub(crate) fn from_scratch_file(name: String, scratch: ScratchFile) -> Self {
        Self { name, backing: BackingFile::Scratch(scratch) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the format, which the first bytes identify.
    pub(crate) fn format(&self) -> anyhow::Result<ArchiveFormat> {
        let mut head = Vec::new();
        let file = fs::File::open(self.path()).with_context(|| format!("open {}", self.name))?;
        file.take(format::FORMAT_DETECTION_BYTES)
            .read_to_end(&mut head)
            .with_context(|| format!("read {}", self.name))?;
        ArchiveFormat::detect(&head, &self.name)
    }

    /// Returns the path by which this process can read the archive.
    pub(crate) fn path(&self) -> PathBuf {
        match &self.backing {
            BackingFile::File(path) => path.clone(),
            BackingFile::Scratch(scratch) => scratch.path(),
        }
    }

    /// Adds an argument to the command: the path by which it can read the archive.
    pub(crate) fn add_path_argument(&self, command: &mut Command) -> anyhow::Result<()> {
        match &self.backing {
            BackingFile::File(path) => command.arg(path),
            BackingFile::Scratch(scratch) => command.arg("/dev/stdin").stdin(scratch.clone_handle()?),
        };
        Ok(())
    }

    /// Returns the archive unchanged, or decrypted if it is encrypted. Without `--identity`, the user's key for extra copies is tried.
    pub(crate) fn decrypted(self, identity: &DecryptionKey) -> anyhow::Result<Self> {
        let read = || format!("read {}", self.name);
        let mut head = Vec::new();
        let file = fs::File::open(self.path()).with_context(read)?;
        file.take(MAGIC.len().try_into().unwrap_or(0)).read_to_end(&mut head).with_context(read)?;
        if head != MAGIC {
            return Ok(self);
        }
        if let Some(key_file) = &identity.key_file {
            return self.decrypt_with(key_file);
        }
        let missing_identity =
            format!("{} is encrypted: use --identity FILE with the identity that decrypts it", self.name);
        let Some(key) = extra_copy_key::path().filter(|key| key.exists()) else {
            return Err(precondition_error(missing_identity));
        };
        // Try again with that key as the identity. It only opens extra copies, so its failure says nothing about the file.
        let key_file = Some(IdentityFile::new(key));
        self.decrypted(&DecryptionKey { key_file }).map_err(|_| precondition_error(missing_identity))
    }

    /// Runs `age`, which decrypts the archive into a temporary file.
    fn decrypt_with(self, key_file: &IdentityFile) -> anyhow::Result<Self> {
        let plain = ScratchFile::create()?;
        let mut command = Command::new(AGE_BINARY);
        let identity = key_file.open()?;
        command.arg("--decrypt").arg("--identity").arg(&identity.path);
        command
            .stdin(fs::File::open(self.path()).with_context(|| format!("read {}", self.name))?)
            .stdout(plain.clone_handle()?)
            .stderr(Stdio::piped());
        match wait_for_exit(spawn(&mut command)?)? {
            AgeOutcome::Succeeded => Ok(Self { name: self.name, backing: BackingFile::Scratch(plain) }),
            AgeOutcome::Failed(message) if message.contains(&format!("reading \"{}\"", identity.path.display())) => {
                Err(precondition_error(format!("the file of --identity has no valid private key: {message}")))
            }
            AgeOutcome::Failed(message) => {
                let text = format!(
                    "{} cannot be decrypted: {message}; it is damaged, or encrypted for another identity",
                    self.name
                );
                Err(ExitError::with_code(Exit::DamagedArchive, text))
            }
        }
    }
}
