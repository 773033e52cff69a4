//! The memory that this process may use, including the cache of its files.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the memory of the machine, or the limit of a control group if that is lower. An operator can change both at any time.
pub fn effective_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| parse_total_memory_bytes(&text));
    cgroup_limit_bytes(Path::new("/sys/fs/cgroup"), &groups).into_iter().chain(machine).min()
}

fn parse_total_memory_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
}

/// Returns the lowest memory limit of the control groups in `groups`, the content of /proc/self/cgroup, and of their parents.
/// `MemoryHigh=` counts as a limit, because the kernel slows the process down beyond it.
fn cgroup_limit_bytes(root: &Path, groups: &str) -> Option<u64> {
    let files = groups.lines().flat_map(|line| limit_files(root, line));
    // "max" is not a number and means no limit.
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// Returns the files that may hold a memory limit of one control group or of its parents. `line` has the form `ID:CONTROLLERS:PATH`.
fn limit_files(root: &Path, line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let controllers = fields.next().unwrap_or_default();
    let path = fields.next().unwrap_or_default();
    let (mount, file_names): (_, &[&str]) = match controllers {
        // Version 2 of control groups names no controllers.
        "" => (root.to_owned(), &["memory.max", "memory.high"]),
        named if named.split(',').any(|name| name == "memory") => (root.join("memory"), &["memory.limit_in_bytes"]),
        _ => return Vec::new(),
    };
    // In a container, the path may be that of the host, which is not mounted. Then the limit is at the root.
    let group_dir = mount.join(path.trim_start_matches('/'));
    let mut files = Vec::new();
    for dir in group_dir.ancestors().take_while(|dir| dir.starts_with(&mount)) {
        files.extend(file_names.iter().map(|name| dir.join(name)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_all_parent_cgroups_applies() {
        let root = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        put("system.slice/memory.max", "900\n");
        put("system.slice/konsul.service/memory.max", "max\n");
        put("system.slice/konsul.service/memory.high", "700\n");
        put("memory/memory.limit_in_bytes", "500\n");
        put("memory/a/memory.limit_in_bytes", "800\n");
        let table = [
            ("0::/system.slice/konsul.service\n", Some(700)),
            ("0::/system.slice/other.service\n", Some(900)),
            ("0::/\n", None),
            ("5:cpu,memory:/a/b\n4:pids:/\n0::/\n", Some(500)),
            ("", None),
        ];
        for (groups, expected) in table {
            assert_eq!(cgroup_limit_bytes(root.path(), groups), expected, "{groups:?}");
        }
        assert_eq!(parse_total_memory_bytes("MemFree: 1 kB\nMemTotal:       24685340 kB\n"), Some(24_685_340 << 10));
    }
}
