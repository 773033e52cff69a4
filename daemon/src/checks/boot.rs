//! Distinguishes a reboot of the host, which has ended its applications, from a restart of this process.

use crate::durable;
use crate::telemetry::chain;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// A boot of this host whose id is not stored yet.
pub(super) struct NewBoot {
    path: PathBuf,
    id: Vec<u8>,
    /// Whether the file has another id. It is missing on a new host, and after an upgrade from 0.4.0, which must not change any status.
    pub(super) is_reboot: bool,
}

impl NewBoot {
    /// Returns `None` if the file has the id of the present boot, or if the kernel does not show it.
    pub(super) fn detect(path: PathBuf) -> Option<NewBoot> {
        let warn = |path: &Path, error: &std::io::Error| {
            tracing::warn!(path = %path.display(), %error, "cannot detect a reboot; checks keep their status until they run");
        };
        let id = fs::read(BOOT_ID_PATH).inspect_err(|error| warn(Path::new(BOOT_ID_PATH), error)).ok()?;
        match fs::read(&path) {
            Ok(stored) => (stored != id).then_some(NewBoot { path, id, is_reboot: true }),
            Err(error) => {
                if error.kind() != ErrorKind::NotFound {
                    warn(&path, &error);
                }
                Some(NewBoot { path, id, is_reboot: false })
            }
        }
    }

    /// Records that the catalog has no status from an earlier boot any more.
    pub(super) async fn store_boot_id(self) {
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || durable::write(&self.path, &self.id)).await {
            tracing::warn!(
                error = chain(&error),
                "cannot store the boot id; the next start may misjudge whether the host has rebooted"
            );
        }
    }
}
