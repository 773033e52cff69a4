//! Cleans up after a cluster, even if the test process is killed. A shell in its own session waits until the test's end of a pipe is
//! closed. Then it ends the remaining processes and removes the remaining files of the cluster.

use std::path::Path;
use std::process::{Child, Command, Stdio};

const SCRIPT: &str = r#"
cat >/dev/null
set -- /proc/[0-9]*/cmdline
for cmdline in $(grep -lF "$DIR" "$@" 2>/dev/null); do
  pid=${cmdline#/proc/}
  kill -KILL "${pid%/cmdline}" 2>/dev/null
done
for mount in $(awk -v dir="$DIR/" 'index($2, dir) == 1 { print $2 }' /proc/mounts); do umount -l "$mount"; done
if [ -n "$NETNS" ]; then
  for name in /run/netns/"$NETNS"*; do [ ! -e "$name" ] || ip netns del "${name##*/}"; done
fi
rm -rf "$DIR"
"#;

pub(crate) struct Janitor {
    shell: Child,
}

impl Janitor {
    /// Cleans up everything below `dir`, processes whose arguments contain that path, mounts below it, and network namespaces whose names
    /// begin with `netns`.
    pub(crate) fn start(dir: &Path, netns: &str) -> Janitor {
        let shell = Command::new("setsid")
            .args(["sh", "-c", SCRIPT])
            .env("DIR", dir)
            .env("NETNS", netns)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("setsid and sh are there");
        Janitor { shell }
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        if let Err(e) = self.shell.wait() {
            eprintln!("the janitor was lost: {e}");
        }
    }
}
