//! Reads the keys of an archive one by one, while the daemon's binary prints them.

use super::{
    age::ArchiveFile,
    daemon::{self, KonsuldRunner},
};
use crate::keys::entries::{ExportedEntry, JsonObjectReader};
use anyhow::Context as _;
use std::{
    io::{BufRead as _, BufReader},
    process::{Child, ChildStdout, Command, Stdio},
};

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 << 10;

/// A key of an archive, with its value.
#[derive(Debug)]
pub(crate) struct ArchivedKey {
    pub(crate) name: Vec<u8>,
    pub(crate) value_base64: String,
    pub(crate) flags: u64,
    /// Whether the key existed only while a session held it.
    pub(crate) is_ephemeral: bool,
}

/// An iterator over the keys of an archive, in the order of their bytes. It ends without an error only if it has returned all keys.
pub(crate) struct KeyReader {
    command: Command,
    /// `None` after the process has ended.
    child: Option<Child>,
    stdout: BufReader<ChildStdout>,
    objects: JsonObjectReader,
}

impl KeyReader {
    /// Begins to read the keys with this prefix. The daemon's binary restores the archive in the background.
    pub(crate) fn start(archive: &ArchiveFile, prefix: &str, konsuld: &KonsuldRunner) -> anyhow::Result<Self> {
        let mut command = konsuld.archive_command("keys", archive)?;
        command.arg(prefix);
        Self::spawn(command)
    }

    fn spawn(mut command: Command) -> anyhow::Result<Self> {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| daemon::start_error(&command, &error))?;
        let stdout = BufReader::with_capacity(CHUNK_BYTES, child.stdout.take().expect("stdout is a pipe"));
        Ok(Self { command, child: Some(child), stdout, objects: JsonObjectReader::default() })
    }

    fn read_key(&mut self) -> anyhow::Result<Option<ArchivedKey>> {
        let unexpected = || daemon::unexpected_output_message(&self.command);
        loop {
            if let Some(entry) = self.objects.next::<ExportedEntry<'_>>().with_context(unexpected)? {
                let name = entry.name().with_context(unexpected)?.into_owned();
                return Ok(Some(ArchivedKey {
                    name,
                    value_base64: entry.value.unwrap_or_default().into_owned(),
                    flags: entry.flags,
                    is_ephemeral: entry.ephemeral,
                }));
            }
            let chunk = self.stdout.fill_buf().context("read the keys of an archive")?;
            let length = chunk.len();
            if length == 0 {
                break;
            }
            self.objects.push(chunk);
            self.stdout.consume(length);
        }
        if let Some(child) = self.child.take() {
            daemon::check_exit(&self.command, &child.wait_with_output().context("wait for konsuld")?)?;
            self.objects.check_complete().with_context(unexpected)?;
        }
        Ok(None)
    }
}

impl Iterator for KeyReader {
    type Item = anyhow::Result<ArchivedKey>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_key().transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_output_of(script: &str) -> Result<usize, String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let keys: anyhow::Result<Vec<_>> = KeyReader::spawn(command).expect("start").collect();
        keys.map(|keys| keys.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_incomplete_list_of_keys_ends_with_an_error() {
        let first = r#"echo '[{"key":"a","flags":0,"value":""}'"#;
        assert_eq!(read_output_of(&format!("{first}; echo ]")), Ok(1));
        assert_eq!(read_output_of(&format!("{first}; echo 'konsuld: no space' >&2; exit 1")), Err("no space".into()));
        assert!(read_output_of(first).is_err_and(|error| error.contains("unexpected output")));
    }
}
