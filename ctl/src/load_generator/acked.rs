//! The file of acknowledged keys: writes that the servers promised to keep, one key per line.
//!
//! Each line is appended after its acknowledgement was received, so killing a server or this program loses no line. This module does not
//! write or read the keys of the cluster.

use super::parse_url_safe_key;
use anyhow::{Context as _, bail};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

/// The open file, to which keys are appended.
pub(crate) struct AckLog {
    file: fs::File,
    path: PathBuf,
    line_buffer: Vec<u8>,
}

impl AckLog {
    /// Creates the file. The content of an earlier run is discarded.
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        #[cfg_attr(
            not(test),
            expect(clippy::disallowed_methods, reason = "it must outlive processes, not the machine")
        )]
        let file = fs::File::create(path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self { file, path: path.to_owned(), line_buffer: Vec::new() })
    }

    pub(crate) fn add(&mut self, key: &str) -> anyhow::Result<()> {
        self.line_buffer.clear();
        self.line_buffer.extend_from_slice(key.as_bytes());
        self.line_buffer.push(b'\n');
        self.file.write_all(&self.line_buffer).with_context(|| format!("write {}", self.path.display()))
    }
}

/// Returns the keys of a file. A last line without a newline was cut off while it was written, and is ignored.
pub(crate) fn read_keys(path: &Path) -> anyhow::Result<Vec<String>> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let whole = text.rfind('\n').map_or("", |end| &text[..=end]);
    let mut keys = Vec::new();
    for (n, line) in whole.lines().enumerate() {
        if line.is_empty() || parse_url_safe_key(line).is_err() {
            bail!("{} line {}: {line:?} is not a key that `konsulctl bench put --acked` wrote", path.display(), n + 1);
        }
        keys.push(line.to_owned());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::{AckLog, read_keys};
    use std::{fs, io::Write as _};

    #[test]
    fn complete_lines_are_read_and_a_truncated_one_is_not() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("acked");
        let mut acked = AckLog::create(&path).expect("create");
        for key in ["a/1", "a/2"] {
            acked.add(key).expect("add");
        }
        assert_eq!(read_keys(&path).expect("keys"), ["a/1", "a/2"]);
        fs::OpenOptions::new().append(true).open(&path).expect("open").write_all(b"a/").expect("write");
        assert_eq!(read_keys(&path).expect("keys"), ["a/1", "a/2"]);
    }

    #[test]
    fn a_malformed_file_is_rejected_with_the_line_number() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("acked");
        for (text, line) in [("a/1\n\n", 2), ("a/1\na b\n", 2), ("{\"x\":1}\n", 1)] {
            fs::write(&path, text).expect("write");
            let error = read_keys(&path).expect_err(text).to_string();
            assert!(error.contains(&format!("line {line}: ")), "{text:?}: {error}");
        }
    }
}
