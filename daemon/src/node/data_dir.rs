//! Refuses a data directory that has another owner, and gives advice for one that cannot be opened.

use konsul_api::error::error_and_causes;
use konsul_replication::storage::OpenError;
use rustix::process::geteuid;
use std::error::Error;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The data directory belongs to another user, who could not open the files that this process would create there.
#[derive(Debug, thiserror::Error)]
#[error(
    "data directory {dir} belongs to user {owner}, but this process runs as user {user}; run konsuld as the owner, for \
     example with `systemctl start konsul`, or use another directory with --data-dir"
)]
pub struct ForeignDataDir {
    dir: PathBuf,
    owner: u32,
    user: u32,
}

/// Refuses the data directory of another user. One of root is accepted, because root can open every file, and the volumes of containers
/// often belong to root. A directory that cannot be inspected is left to the code that creates or opens it.
pub fn ensure_own_data_dir(dir: &Path) -> Result<(), ForeignDataDir> {
    let Ok(metadata) = std::fs::metadata(dir) else { return Ok(()) };
    let owner = metadata.uid();
    let user = geteuid().as_raw();
    if owner == user || owner == 0 { Ok(()) } else { Err(ForeignDataDir { dir: dir.to_owned(), owner, user }) }
}

/// Returns the newest archive in the usual directory for backups, which is next to the data directory.
fn newest_backup(dir: &Path) -> Option<PathBuf> {
    let backup_dir = dir.with_file_name(format!("{}-backup", dir.file_name()?.to_str()?));
    let archives = find_archives(&backup_dir, BACKUP_DIR_DEPTH_MAX).into_iter();
    archives.max_by_key(|path| path.metadata().and_then(|metadata| metadata.modified()).ok())
}

/// Depth of the directories with archives: one for the cluster, one for its recovery epoch.
const BACKUP_DIR_DEPTH_MAX: usize = 3;

fn find_archives(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut archives = Vec::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            if depth > 0 {
                archives.extend(find_archives(&path, depth - 1));
            }
        } else if path.to_string_lossy().contains(".kbs") {
            archives.push(path);
        }
    }
    archives
}

/// Returns advice for a directory that cannot be opened, to be appended to the error.
pub(super) fn open_error_advice(dir: &Path, error: &(dyn Error + 'static)) -> String {
    let kind =
        error_and_causes(error).filter_map(|error| error.downcast_ref::<io::Error>()).last().map(io::Error::kind);
    if error.downcast_ref::<OpenError>().is_some_and(OpenError::is_damage) {
        let backup = newest_backup(dir).map_or_else(String::new, |file| format!(", {}", file.display()));
        let dir = dir.display();
        return format!(
            " (keep {dir}: this node joins again at a start at which a majority admits it, or else needs a new token; if it was the only member, \
            restore the newest backup{backup}: see the runbook corrupted-storage)"
        );
    }
    let own_uid = geteuid().as_raw();
    let owner = std::fs::metadata(dir).map(|metadata| metadata.uid());
    match (kind, owner) {
        (Some(io::ErrorKind::PermissionDenied), Ok(owner)) if owner != own_uid => format!(
            " (it belongs to user {owner}, but this process runs as {own_uid}: run konsuld as {owner}, or use another \
             directory with --data-dir)"
        ),
        (Some(io::ErrorKind::PermissionDenied), Ok(_)) => {
            format!(
                " (if konsuld has run there as root, give the files back: chown --recursive {own_uid} {})",
                dir.display()
            )
        }
        (Some(io::ErrorKind::PermissionDenied), Err(_)) => {
            format!(" (user {own_uid} may not write there: use another directory with --data-dir)")
        }
        (Some(io::ErrorKind::ReadOnlyFilesystem), _) => " (use a writable directory with --data-dir)".to_owned(),
        (Some(io::ErrorKind::NotADirectory), _) => " (it is a file: use a directory with --data-dir)".to_owned(),
        (_, _) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_unusable_data_directory_includes_advice() {
        let dir = tempfile::tempdir().unwrap();
        let advice = |kind: io::ErrorKind, dir: &Path| open_error_advice(dir, &io::Error::from(kind));
        let table = [
            (io::ErrorKind::PermissionDenied, "give the files back: chown --recursive"),
            (io::ErrorKind::ReadOnlyFilesystem, "use a writable directory"),
            (io::ErrorKind::NotADirectory, "it is a file"),
        ];
        for (kind, expected) in table {
            assert!(advice(kind, dir.path()).contains(expected), "{kind:?}");
        }
        assert!(advice(io::ErrorKind::PermissionDenied, &dir.path().join("new")).contains("use another directory"));
        assert_eq!(advice(io::ErrorKind::OutOfMemory, dir.path()), "");
    }

    #[test]
    fn the_error_for_damaged_data_names_the_newest_backup() {
        let dir = tempfile::tempdir().unwrap();
        let (data, backups) = (dir.path().join("konsul"), dir.path().join("konsul-backup"));
        let damage = OpenError::DamagedLog { path: data.join("raft/log"), why: "a bit is wrong".to_owned() };
        assert!(open_error_advice(&data, &damage).contains("restore the newest backup: see"));
        std::fs::create_dir_all(backups.join("c/e0/base")).unwrap();
        for name in ["b.kbs", "c/e0/base/a.kbs.age", "notes.txt"] {
            std::fs::write(backups.join(name), "").unwrap();
        }
        let old = std::fs::File::options().write(true).open(backups.join("b.kbs")).unwrap();
        old.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
        let text = open_error_advice(&data, &damage);
        assert!(text.contains("konsul-backup/c/e0/base/a.kbs.age: see the runbook"), "{text}");
    }
}
