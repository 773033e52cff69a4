//! File systems for single tests: small ones, and one that simulates power cuts.

use super::repeated::Repeated;
use super::wait::{ensure, wait_until};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::ioctl::{Getter, Setter, ioctl};
use rustix::process::geteuid;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Returns the reason if this machine does not allow mounts.
pub(crate) fn skip_reason() -> Option<String> {
    if !geteuid().is_root() {
        return Some("mounting needs root".to_owned());
    }
    let runs = |program: &str, arg: &str| Command::new(program).arg(arg).output().is_ok_and(|o| o.status.success());
    if !runs("mkfs.ext4", "-V") {
        return Some("not installed: e2fsprogs".to_owned());
    }
    (!runs("losetup", "--find")).then(|| "there is no free loop device".to_owned())
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|e| format!("{program}: {e}"))?;
    ensure(output.status.success(), format!("{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr)))
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Mounts a file system in memory.
pub(crate) fn small_tmpfs(dir: &Path) {
    run("mount", &["-t", "tmpfs", "-o", "size=96m", "tmpfs", text(dir)]).unwrap();
}

/// Enlarges such a file system to this size.
pub(crate) fn grow_tmpfs(dir: &Path, mib: u64) {
    run("mount", &["-o", &format!("remount,size={mib}m"), text(dir)]).unwrap();
}

/// Mounts a file system in memory that allows only few files.
pub(crate) fn few_inodes(dir: &Path) {
    run("mount", &["-t", "tmpfs", "-o", "size=96m,nr_inodes=300", "tmpfs", text(dir)]).unwrap();
}

/// Creates an ext4 file system in a file beside `dir`.
pub(crate) fn ext4(dir: &Path) {
    let image = dir.with_extension("img");
    File::create(&image).unwrap().set_len(512 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-F", text(&image)]).unwrap();
    mount_ext4(dir);
}

/// A frozen disk: every write waits until this value is dropped. It must be dropped before the daemon, because a process that waits for a
/// frozen disk cannot even be killed.
pub(crate) struct Frozen(PathBuf);

pub(crate) fn freeze(dir: &Path) -> Frozen {
    run("fsfreeze", &["--freeze", text(dir)]).unwrap();
    Frozen(dir.to_owned())
}

impl Drop for Frozen {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze", text(&self.0)]).unwrap();
    }
}

/// Makes writes wait for up to a quarter of a second, until the result is dropped.
pub(crate) fn slow_down(dir: &Path) -> Repeated {
    let dir = dir.to_owned();
    Repeated::start(Duration::from_millis(50), move || {
        let _frozen = freeze(&dir);
        std::thread::sleep(Duration::from_millis(250));
    })
}

/// Makes all writes to a file on ext4 fail, also through open descriptors, or lets them succeed again.
pub(crate) fn set_immutable(path: &Path, is_immutable: bool) {
    let file = File::open(path).unwrap();
    let mut flags = ioctl_getflags(&file).unwrap();
    flags.set(IFlags::IMMUTABLE, is_immutable);
    ioctl_setflags(&file, flags).unwrap();
}

fn mount_ext4(dir: &Path) {
    run("mount", &["-o", "loop", text(&dir.with_extension("img")), text(dir)]).unwrap();
}

/// Mounts the content of the disk after a power cut.
pub(crate) fn mount_again(dir: &Path) {
    mount_copy(&dir.with_extension("img"), dir);
}

/// Replaces a mount by one of a copy of its image. Another process on the machine may have inherited the old mount, and the kernel would
/// then reuse its failed superblock for the same file.
fn mount_copy(image: &Path, dir: &Path) {
    wait_until(&format!("{} is unmounted", dir.display()), || run("umount", &[text(dir)]));
    let copy = image.with_extension("copy");
    run("cp", &["--sparse=always", text(image), text(&copy)]).unwrap();
    fs::rename(&copy, image).unwrap();
    run("mount", &["-o", "loop", text(image), text(dir)]).unwrap();
}

/// Creates an ext4 file system of 1 GiB.
pub(crate) fn ext4_gibibyte(dir: &Path) {
    let image = dir.with_extension("img");
    File::create(&image).unwrap().set_len(1 << 30).unwrap();
    run("mkfs.ext4", &["-q", "-F", text(&image)]).unwrap();
    mount_ext4(dir);
}

/// Creates an ext4 file system that is larger than the space of its device.
pub(crate) fn thin_provisioned(dir: &Path) {
    let below = dir.with_extension("below");
    fs::create_dir(&below).unwrap();
    run("mount", &["-t", "tmpfs", "-o", "size=48m", "tmpfs", text(&below)]).unwrap();
    let image = below.join("disk");
    File::create(&image).unwrap().set_len(1 << 30).unwrap();
    run("mkfs.ext4", &["-q", "-F", "-N", "256", "-J", "size=4,location=2M", text(&image)]).unwrap();
    // The inodes, the directories and the journal are at the beginning. If writes of them failed, the file system itself could be damaged.
    run("fallocate", &["--length", "7MiB", text(&image)]).unwrap();
    run("mount", &["-o", "loop", text(&image), text(dir)]).unwrap();
}

/// Adds the missing space, and mounts the file system again, because it may be read-only after an error.
pub(crate) fn grow_device(dir: &Path) {
    let below = dir.with_extension("below");
    run("mount", &["-o", "remount,size=1g", text(&below)]).unwrap();
    mount_copy(&below.join("disk"), dir);
}

fn device_of(dir: &Path) -> PathBuf {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let device = mounts.lines().find_map(|line| {
        let mut words = line.split(' ');
        let device = words.next()?;
        (words.next()? == text(dir)).then_some(device)
    });
    device.unwrap().into()
}

/// Makes the ext4 file system read-only, as an error in it does on most hosts.
pub(crate) fn make_read_only(dir: &Path) {
    run("mount", &["-o", "remount,errors=remount-ro", text(dir)]).unwrap();
    let device = device_of(dir);
    let trigger = Path::new("/sys/fs/ext4").join(device.file_name().unwrap()).join("trigger_fs_error");
    fs::write(trigger, "test").unwrap();
}

/// Makes every access to the device behind this byte fail from now on. With 0, none fails.
#[expect(unsafe_code, reason = "an ioctl")]
pub(crate) fn limit_device(dir: &Path, bytes: u64) {
    /// `LOOP_SET_STATUS64` and `LOOP_GET_STATUS64`
    const LOOP_SET_STATUS: u32 = 0x4c04;
    const LOOP_GET_STATUS: u32 = 0x4c05;
    /// `struct loop_info64`, which contains `lo_sizelimit`.
    type LoopInfo = [u64; 29];
    const SIZE_LIMIT: usize = 4;
    let device = OpenOptions::new().read(true).write(true).open(device_of(dir)).unwrap();
    // SAFETY: both read or write one `struct loop_info64`, which has this size.
    let mut info = unsafe { ioctl(&device, Getter::<LOOP_GET_STATUS, LoopInfo>::new()) }.unwrap();
    info[SIZE_LIMIT] = bytes;
    // SAFETY: this ioctl reads one `struct loop_info64`, which has this size.
    unsafe { ioctl(&device, Setter::<LOOP_SET_STATUS, LoopInfo>::new(info)) }.unwrap();
}

/// Simulates a power cut: the file system keeps only flushed data, and all later operations fail.
#[expect(unsafe_code, reason = "an ioctl")]
pub(crate) fn cut_power(dir: &Path) {
    /// `EXT4_IOC_SHUTDOWN`
    const SHUTDOWN: u32 = 0x8004_587d;
    /// `EXT4_GOING_FLAGS_NOLOGFLUSH`: the journal is not flushed either.
    const NO_LOG_FLUSH: u32 = 2;
    let root = File::open(dir).unwrap();
    // SAFETY: this ioctl reads one u32, which lives until it returns.
    let cut = unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
    cut.unwrap();
}
