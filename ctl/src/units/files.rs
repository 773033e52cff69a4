//! The files of an application. The first line of each names the application and has a checksum of the rest. So the files themselves show
//! which of them the command may replace, and it needs no list.

use crate::{exit::precondition_error, file::parent_dir, format::checksum::short_hash};
use anyhow::Context as _;
use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

const HEADER_PREFIX: &str = "# Written by `konsulctl unit` for ";
const CHECKSUM_DIGITS: usize = 12;
pub(super) const CONFIG_DIR: &str = "/etc/konsul";
pub(super) const DROP_IN_ROOT: &str = "/etc/systemd/system";
/// For the drop-ins that keep a unit from running without its lock, because `systemctl revert` empties [`DROP_IN_ROOT`].
pub(super) const GUARD_ROOT: &str = "/usr/local/lib/systemd/system";

/// A file with its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl OwnFile {
    pub(super) fn new(name: &str, path: impl Into<PathBuf>, body: &str) -> OwnFile {
        let checksum = short_hash(body, CHECKSUM_DIGITS);
        let text =
            format!("{HEADER_PREFIX}{name} ({checksum}). Delete this line to maintain the file yourself.\n{body}");
        OwnFile { path: path.into(), text }
    }

    /// Returns the unit of a drop-in.
    pub(super) fn unit(&self) -> Option<&str> {
        let directory = parent_dir(&self.path);
        let is_drop_in = [DROP_IN_ROOT, GUARD_ROOT].iter().any(|root| directory.starts_with(root));
        if is_drop_in { directory.file_name()?.to_str()?.strip_suffix(".d") } else { None }
    }

    /// Replaces the file completely or not at all. The daemon and systemd's tools can read it, whatever the umask is.
    pub(super) fn write(&self) -> anyhow::Result<()> {
        let directory = parent_dir(&self.path);
        let write = || -> io::Result<()> {
            create_readable_dirs(directory)?;
            let mut file = tempfile::Builder::new().prefix(".konsul-unit").tempfile_in(directory)?;
            file.write_all(self.text.as_bytes())?;
            file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
            file.as_file().sync_all()?;
            file.persist(&self.path)?;
            fs::File::open(directory)?.sync_all()
        };
        write().with_context(|| format!("write {}", self.path.display()))
    }
}

fn create_readable_dirs(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    create_readable_dirs(parent_dir(directory))?;
    fs::create_dir(directory)?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    fs::File::open(parent_dir(directory))?.sync_all()
}

/// Returns the application that the header of a file names.
pub(super) fn application_of(text: &str) -> Option<&str> {
    text.strip_prefix(HEADER_PREFIX)?.split(' ').next()
}

/// Returns the files that earlier commands have written for this application. Fails if one was edited, because that edit would be lost.
pub(super) fn find(name: &str, services_dir: &Path) -> anyhow::Result<Vec<OwnFile>> {
    let mut paths = vec![service_path(name, services_dir), watch_path(name)];
    for root in [DROP_IN_ROOT, GUARD_ROOT] {
        for path in glob::glob(&format!("{root}/*.d/*.conf"))? {
            paths.push(path?);
        }
    }
    let mut found = Vec::new();
    for path in paths.into_iter().filter(|path| path.is_file() && !path.is_symlink()) {
        let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let file = OwnFile { path, text: String::from_utf8_lossy(&bytes).into_owned() };
        if application_of(&file.text) != Some(name) {
            continue;
        }
        if is_edited(name, &file) {
            return Err(precondition_error(format!(
                "{} was edited after this command wrote it; undo the edit, or delete the file",
                file.path.display()
            )));
        }
        found.push(file);
    }
    Ok(found)
}

fn is_edited(name: &str, file: &OwnFile) -> bool {
    let body = file.text.split_once('\n').map_or("", |(_header, body)| body);
    OwnFile::new(name, &file.path, body) != *file
}

/// Fails if something that is not among the application's own files has this path.
pub(super) fn require_free(path: &Path, own: &[OwnFile]) -> anyhow::Result<()> {
    if path.symlink_metadata().is_err() || own.iter().any(|file| file.path == path) {
        return Ok(());
    }
    Err(precondition_error(format!(
        "{} exists, and this command has not written it; keep maintaining that file yourself, or move it away",
        path.display()
    )))
}

pub(super) fn service_path(name: &str, services_dir: &Path) -> PathBuf {
    services_dir.join(format!("{name}.hcl"))
}

pub(super) fn watch_path(name: &str) -> PathBuf {
    format!("{CONFIG_DIR}/watch-{name}.conf").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_names_its_application_and_shows_an_edit() {
        let file = OwnFile::new("web", "/etc/systemd/system/php8.2-fpm.service.d/konsul.conf", "[Service]\n");
        assert_eq!(application_of(&file.text), Some("web"));
        assert_eq!(application_of("[Service]\n"), None);
        assert_eq!(file.unit(), Some("php8.2-fpm.service"));
        assert_eq!(OwnFile::new("web", "/etc/konsul/services.d/web.hcl", "").unit(), None);
        assert!(!is_edited("web", &file));
        assert!(is_edited("web", &OwnFile { text: format!("{}User=web\n", file.text), ..file }));
    }
}
