//! Tells the disks of this host from network shares.

use rustix::{fs::statfs, io::Errno};
use std::path::Path;

/// Returns whether a directory, which need not exist yet, is on a file system that only one host can mount. These are listed, because there
/// is no end to the kinds of shares.
pub(crate) fn is_on_local_disk(dir: &Path) -> bool {
    // The numbers of ext4, XFS, Btrfs, ZFS, F2FS, bcachefs and overlayfs in statfs(2).
    const KINDS: [u64; 7] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0xca45_1a4e, 0x794c_7630];
    for ancestor in dir.ancestors() {
        match statfs(ancestor) {
            Ok(file_system) => return u64::try_from(file_system.f_type).is_ok_and(|kind| KINDS.contains(&kind)),
            Err(Errno::NOENT) => {}
            Err(_) => return false,
        }
    }
    false
}
