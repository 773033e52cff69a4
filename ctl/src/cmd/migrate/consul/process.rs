//! Finds the agents of Consul that run on this host.

use anyhow::Context as _;
use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// A process of `consul agent`.
#[derive(Debug)]
pub(crate) struct Process {
    /// Its directory in `/proc`.
    pub(crate) dir: PathBuf,
    /// The words after `agent`.
    pub(crate) arguments: Vec<String>,
}

pub(crate) fn agents() -> anyhow::Result<Vec<Process>> {
    let mut agents = Vec::new();
    for entry in fs::read_dir("/proc").context("list the processes")? {
        let dir = entry.context("list the processes")?.path();
        // Other entries are not processes, or have ended meanwhile.
        let Ok(line) = fs::read(dir.join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line);
        let words: Vec<&str> = line.split_terminator('\0').collect();
        if let [program, "agent", arguments @ ..] = words.as_slice()
            && Path::new(program).ends_with("consul")
        {
            agents.push(Process { dir, arguments: arguments.iter().map(|word| (*word).to_owned()).collect() });
        }
    }
    Ok(agents)
}

impl Process {
    /// Returns the target of a link such as `exe` or `cwd`.
    pub(crate) fn link(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.dir.join(name);
        let target = fs::read_link(&path).with_context(|| format!("read {}", path.display()))?;
        // An upgrade has replaced the binary.
        Ok(target.to_string_lossy().trim_end_matches(" (deleted)").into())
    }

    /// Returns the ids of its user and its group. The owner of its directory is root if the binary has capabilities.
    pub(crate) fn owner(&self) -> anyhow::Result<(u32, u32)> {
        let status = fs::read_to_string(self.dir.join("status")).context("read the user of Consul")?;
        let id =
            |name| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
        id("Uid:").zip(id("Gid:")).context("read the user of Consul")
    }

    /// Returns the systemd service that contains the process, unless it runs in a container.
    pub(crate) fn unit(&self) -> Option<String> {
        let is_own = |name: &str| self.link(name).ok() == fs::read_link(Path::new("/proc/self").join(name)).ok();
        let groups =
            fs::read_to_string(self.dir.join("cgroup")).ok().filter(|_| is_own("ns/net") && is_own("ns/pid"))?;
        let mut groups = groups.lines().filter(|group| group.contains("/system.slice/"));
        groups.find_map(|group| group.rsplit('/').next().filter(|name| name.ends_with(".service"))).map(str::to_owned)
    }

    /// Returns the addresses on which it accepts TCP connections. Its configuration may have templates in their place.
    pub(crate) fn listeners(&self) -> anyhow::Result<BTreeSet<SocketAddr>> {
        let files = fs::read_dir(self.dir.join("fd")).context("list the sockets of Consul")?;
        let own: BTreeSet<PathBuf> = files.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
        // A kernel without IPv6 lacks the second table.
        let tables = ["net/tcp", "net/tcp6"].map(|name| fs::read_to_string(self.dir.join(name)).unwrap_or_default());
        let listener = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, local, _, LISTENING, _, _, _, _, _, inode, ..] => {
                own.contains(Path::new(&format!("socket:[{inode}]"))).then(|| address(local))?
            }
            _ => None,
        };
        Ok(tables.iter().flat_map(|table| table.lines()).filter_map(listener).collect())
    }
}

/// Parses an address of `/proc/net/tcp`, which consists of words in the byte order of the host.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let words = (0..ip.len()).step_by(8).map(|at| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok());
    let bytes: Vec<u8> = words.collect::<Option<Vec<_>>>()?.into_iter().flat_map(u32::to_ne_bytes).collect();
    let ip = <[u8; 4]>::try_from(&bytes[..])
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn the_listeners_of_a_process_are_found() {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let process = Process { dir: "/proc/self".into(), arguments: Vec::new() };
        assert!(process.listeners().unwrap().contains(&listener.local_addr().unwrap()));
    }
}
