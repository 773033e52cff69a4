//! Distinguishes a reboot of the host, which has ended its applications, from a restart of this process.
//!
//! The kernel's boot id shows most reboots. It stays the same after a soft reboot, and the sandbox of the service hides that of a
//! container. So `systemd-tmpfiles` also writes a mark at each boot, whose time shows these. Each sign has a file of its own.

use konsul_replication::durable;
use konsul_replication::telemetry::chain;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// Missing until the first boot after the installation, and without the package.
pub(super) const BOOT_MARK_PATH: &str = "/run/konsul/boot";

/// A boot of this host whose signs are not stored yet.
pub(super) struct NewBoot {
    /// The files that have to be written, with their content.
    signs: Vec<(PathBuf, Vec<u8>)>,
    /// Whether a file has another sign. It is missing on a new host, and after an upgrade, which must not change any status.
    pub(super) is_reboot: bool,
}

impl NewBoot {
    /// Compares the two signs of the present boot, its id and its mark, with the stored ones. Returns `None` if no sign that can be read
    /// differs. `id_path`: the file that stores the boot id; the file for the mark is beside it.
    pub(super) fn detect(id_path: PathBuf, boot_mark: &Path) -> Option<NewBoot> {
        let mark_path = id_path.with_file_name("boot-mark");
        let id = read_or_warn(Path::new(BOOT_ID_PATH), fs::read(BOOT_ID_PATH));
        let mark = read_mark_sign(boot_mark);
        let mut boot = NewBoot { signs: Vec::new(), is_reboot: false };
        for (path, sign) in [(id_path, id), (mark_path, mark)] {
            let Some(sign) = sign else { continue };
            let stored = read_stored_sign(&path);
            if stored.as_ref() == Some(&sign) {
                continue;
            }
            // Neither a sign that is stored for the first time nor a removed mark shows a reboot.
            if stored.is_some() && !sign.is_empty() {
                boot.is_reboot = true;
            }
            boot.signs.push((path, sign));
        }
        if boot.signs.is_empty() { None } else { Some(boot) }
    }

    /// Records that the catalog has no status from an earlier boot any more.
    pub(super) async fn store_boot_id(self) {
        let write = move || self.signs.iter().try_for_each(|(path, sign)| durable::write(path, sign));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(
                error = chain(&error),
                "cannot store the boot id; the next start may misjudge whether the host has rebooted"
            );
        }
    }
}

/// Returns the time of the mark as a sign. A missing mark has an empty sign, which is stored too, so that the first mark counts as a
/// reboot.
fn read_mark_sign(boot_mark: &Path) -> Option<Vec<u8>> {
    match fs::metadata(boot_mark) {
        Err(error) if error.kind() == ErrorKind::NotFound => Some(Vec::new()),
        metadata => {
            read_or_warn(boot_mark, metadata).map(|mark| format!("{}.{}", mark.mtime(), mark.mtime_nsec()).into())
        }
    }
}

fn read_stored_sign(path: &Path) -> Option<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => read_or_warn(path, read),
    }
}

fn read_or_warn<T>(path: &Path, read: io::Result<T>) -> Option<T> {
    if let Err(error) = &read {
        tracing::warn!(path = %path.display(), %error, "cannot detect a reboot; checks keep their status until they run");
    }
    read.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    #[tokio::test]
    async fn a_new_boot_mark_is_a_reboot_although_the_boot_id_stays() {
        let dir = tempfile::tempdir().unwrap();
        let mark = dir.path().join("boot");
        let is_reboot = async || {
            let Some(boot) = NewBoot::detect(dir.path().join("boot-id"), &mark) else { return false };
            let is_reboot = boot.is_reboot;
            boot.store_boot_id().await;
            is_reboot
        };
        assert!(!is_reboot().await, "the package was just installed");
        for second in [1, 2] {
            fs::File::create(&mark)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
                .unwrap();
            assert_eq!([is_reboot().await, is_reboot().await], [true, false]);
        }
        fs::remove_file(dir.path().join("boot-mark")).unwrap();
        assert!(!is_reboot().await, "0.5.0 has no such file");
        fs::remove_file(&mark).unwrap();
        assert!(!is_reboot().await, "no boot removes the mark");
    }
}
