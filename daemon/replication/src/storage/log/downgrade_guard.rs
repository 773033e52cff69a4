//! The note that replaces the LMDB environment once the log is in segments. It keeps an older version from starting, which would otherwise
//! begin an empty log and could vote twice in a term.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// No version mistakes this text for an environment.
pub(super) const GUARD_TEXT: &str = "The raft log of this node is in the directory `log`, which konsuld reads since cluster version 3.\n\
                               An older konsuld cannot run with this data directory: install the newer one again.\n";

/// The beginning of every such note, including those of later versions.
const GUARD_TEXT_PREFIX: &str = "The raft log of this node is in ";
const GUARD_BYTES_MAX: u64 = 4 << 10;

fn read_guard_text(file: &Path) -> Option<String> {
    let mut text = Vec::new();
    File::open(file).and_then(|file| file.take(GUARD_BYTES_MAX).read_to_end(&mut text)).ok()?;
    String::from_utf8(text).ok().filter(|text| text.starts_with(GUARD_TEXT_PREFIX))
}

/// Whether this file is the note of this version.
pub(super) fn exists(file: &Path) -> bool {
    read_guard_text(file).is_some_and(|text| text.starts_with(GUARD_TEXT))
}

/// Returns the note of a later version, which keeps the log in another place.
pub(super) fn newer_version_message(file: &Path) -> Option<String> {
    read_guard_text(file)
        .filter(|text| !text.starts_with(GUARD_TEXT))
        .map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_downgrade_guard_written_by_a_newer_version_is_recognised() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("data.mdb");
        let later = format!("{GUARD_TEXT_PREFIX}another place.\nInstall the newer one.\n");
        for (content, expected) in [
            (GUARD_TEXT, (true, None)),
            (&later, (false, Some(format!("{GUARD_TEXT_PREFIX}another place. Install the newer one.")))),
            ("\0\0 an environment", (false, None)),
        ] {
            std::fs::write(&file, content).unwrap();
            assert_eq!((exists(&file), newer_version_message(&file)), expected, "{content:?}");
        }
        assert!(!exists(&dir.path().join("none")));
    }
}
