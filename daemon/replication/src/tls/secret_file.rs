//! Files that hold secrets: whether other users of this host may read them.

use std::fmt;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const MODE_OTHERS_READ: u32 = 0o004;
const MODE_OTHERS_EXECUTE: u32 = 0o001;

/// A secret that every user of this host can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExposedSecret {
    file_kind: &'static str,
    path: PathBuf,
}

impl fmt::Display for ExposedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ExposedSecret { file_kind, path } = self;
        write!(
            f,
            "{file_kind} {path} can be read by every user of this host; run `chmod o-rwx {path}`, and replace it if another \
             user may have read it",
            path = path.display()
        )
    }
}

/// Whether every user of this host can read the file. A file that cannot be looked at is for its reader to complain about.
pub fn exposed_secret(file_kind: &'static str, path: &Path) -> Option<ExposedSecret> {
    is_exposed_below(Path::new("/"), path).then(|| ExposedSecret { file_kind, path: path.to_owned() })
}

/// Whether the file is readable by everybody who can enter `top`.
fn is_exposed_below(top: &Path, path: &Path) -> bool {
    let Ok(found) = fs::canonicalize(path) else { return false };
    let may = |path: &Path, bit: u32| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & bit != 0);
    let mut directories = found.ancestors().skip(1).take_while(|directory| directory.starts_with(top));
    may(&found, MODE_OTHERS_READ) && directories.all(|directory| may(directory, MODE_OTHERS_EXECUTE))
}

/// Logs the finding as a warning.
pub fn warn_if_exposed(what: &'static str, path: &Path) {
    if let Some(exposed) = exposed_secret(what, path) {
        tracing::warn!(path = %path.display(), "{exposed}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;

    #[test]
    fn a_secret_is_exposed_if_all_users_can_reach_and_read_its_file() {
        let root = tempfile::tempdir().unwrap();
        let top = fs::canonicalize(root.path()).unwrap().join("etc");
        let dir = top.join("tls");
        fs::create_dir(&top).unwrap();
        fs::set_permissions(&top, Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(&dir).unwrap();
        let (key, link) = (dir.join("node.key"), root.path().join("key"));
        fs::write(&key, "secret").unwrap();
        std::os::unix::fs::symlink(&key, &link).unwrap();
        let table = [
            // Mode of the directory, mode of the file, whether every user can read it.
            (0o755, 0o644, true),
            (0o711, 0o604, true),
            (0o755, 0o640, false),
            (0o755, 0o600, false),
            (0o750, 0o644, false),
        ];
        for (directory, file, expected) in table {
            fs::set_permissions(&dir, Permissions::from_mode(directory)).unwrap();
            fs::set_permissions(&key, Permissions::from_mode(file)).unwrap();
            for path in [&key, &link] {
                assert_eq!(is_exposed_below(&top, path), expected, "{directory:o} {file:o} {}", path.display());
            }
        }
        assert!(!is_exposed_below(&top, &top.join("nowhere")));
    }
}
