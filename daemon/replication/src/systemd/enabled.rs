//! Checks whether another service starts together with this host.

use std::fs;
use std::path::Path;

/// Directories with the links that enable units.
const UNIT_DIRS: [&str; 4] =
    ["etc/systemd/system", "run/systemd/system", "usr/lib/systemd/system", "lib/systemd/system"];

/// Returns whether a target below `root` wants this unit, and the unit is not masked.
pub fn is_enabled(root: &Path, unit: &str) -> bool {
    let is_masked =
        fs::read_link(root.join(UNIT_DIRS[0]).join(unit)).is_ok_and(|target| target == Path::new("/dev/null"));
    let entries = UNIT_DIRS.iter().filter_map(|dir| fs::read_dir(root.join(dir)).ok()).flatten().flatten();
    let mut wants = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|kind| kind == "wants" || kind == "requires"));
    !is_masked && wants.any(|dir| dir.join(unit).symlink_metadata().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_service_is_enabled_by_a_link_until_it_is_masked() {
        let root = tempfile::tempdir().unwrap();
        let units = root.path().join(UNIT_DIRS[0]);
        fs::create_dir_all(units.join("multi-user.target.wants")).unwrap();
        let found = || is_enabled(root.path(), "consul.service");
        assert!(!found());
        symlink("/lib/systemd/system/consul.service", units.join("multi-user.target.wants/consul.service")).unwrap();
        assert!(found() && !is_enabled(root.path(), "other.service"));
        symlink("/dev/null", units.join("consul.service")).unwrap();
        assert!(!found());
    }
}
