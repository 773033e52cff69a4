//! A disk whose reads hang, for a node whose state is not in the page cache.

use super::{Node, mount};
use nix::libc;
use rustix::fs::{Advice, fadvise, major, minor};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A version of the control groups: its root, its file for limits, and the settings for one byte per second and for no limit.
struct Controller {
    root: &'static str,
    file: &'static str,
    hanging_limit: &'static str,
    unlimited: &'static str,
}

fn controller() -> Option<Controller> {
    let root = "/sys/fs/cgroup/blkio";
    if Path::new(root).exists() {
        return Some(Controller { root, file: "blkio.throttle.read_bps_device", hanging_limit: "2", unlimited: "0" });
    }
    let enabled = fs::read_to_string("/sys/fs/cgroup/cgroup.subtree_control").ok()?;
    let unified = Controller { root: "/sys/fs/cgroup", file: "io.max", hanging_limit: "rbps=2", unlimited: "rbps=max" };
    enabled.split_whitespace().any(|name| name == "io").then_some(unified)
}

/// Returns the reason if this machine cannot delay reads.
pub(crate) fn skip_reason() -> Option<String> {
    mount::skip_reason().or_else(|| controller().is_none().then(|| "no control group limits disks here".to_owned()))
}

/// The reads continue when this value is dropped. That must happen before the node is killed.
pub(crate) struct HangingReads {
    controller: Controller,
    group: PathBuf,
    device: String,
    process: u32,
}

impl HangingReads {
    /// Stops the reads of a node that has a disk of its own.
    pub(crate) fn start(node: &Node) -> HangingReads {
        let controller = controller().unwrap();
        let process = node.process_id();
        let state = File::open(node.state_file()).unwrap();
        let device = state.metadata().unwrap().dev();
        let group = Path::new(controller.root).join(format!("konsul-test-{process}"));
        fs::create_dir(&group).unwrap();
        let reads = HangingReads { controller, group, device: format!("{}:{}", major(device), minor(device)), process };
        fs::write(reads.group.join("cgroup.procs"), process.to_string()).unwrap();
        reads.limit(reads.controller.hanging_limit);
        state.sync_all().unwrap();
        page_out(process, &node.state_file());
        fadvise(&state, 0, None, Advice::DontNeed).unwrap();
        reads
    }

    fn limit(&self, setting: &str) {
        fs::write(self.group.join(self.controller.file), format!("{} {setting}", self.device)).unwrap();
    }
}

impl Drop for HangingReads {
    fn drop(&mut self) {
        self.limit(self.controller.unlimited);
        // This fails if the process has ended, and then the group is empty, too.
        drop(fs::write(Path::new(self.controller.root).join("cgroup.procs"), self.process.to_string()));
        fs::remove_dir(&self.group).unwrap();
    }
}

/// Evicts the pages of a file that the process has mapped.
#[expect(unsafe_code, reason = "a system call without a wrapper")]
fn page_out(process: u32, file: &Path) {
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap();
    let line = maps.lines().find(|line| line.ends_with(file.to_str().unwrap())).expect("the state is mapped");
    let mut bounds = line.split(['-', ' ']).map(|word| usize::from_str_radix(word, 16).unwrap());
    let [start, end] = [(); 2].map(|()| bounds.next().unwrap());
    let range = libc::iovec { iov_base: std::ptr::without_provenance_mut(start), iov_len: end - start };
    let target = pidfd_open(Pid::from_raw(process.try_into().unwrap()).unwrap(), PidfdFlags::empty()).unwrap();
    // SAFETY: the call reads one `iovec`, whose addresses belong to the other process.
    let advised = unsafe {
        libc::syscall(libc::SYS_process_madvise, target.as_raw_fd(), &raw const range, 1usize, libc::MADV_PAGEOUT, 0)
    };
    assert!(advised > 0, "process_madvise: {}", std::io::Error::last_os_error());
}
