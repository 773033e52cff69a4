//! Finds the agents of Consul that run on this host.

use anyhow::Context as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

/// The state of a listening socket in `/proc/net/tcp`.
const TCP_STATE_LISTEN: &str = "0A";
/// The directories that the move may add to the arguments of an agent, before and after those of the operator.
pub(crate) const ADDED_CONFIG_DIRS: [&str; 2] = ["/run/konsul-migrate-first", "/run/konsul-migrate-last"];

/// A process of `consul agent`.
#[derive(Debug, Clone)]
pub(crate) struct ConsulProcess {
    /// Its directory in `/proc`.
    pub(crate) proc_dir: PathBuf,
    /// The words after `agent`.
    pub(crate) arguments: Vec<String>,
}

pub(crate) fn find_running_agents() -> anyhow::Result<Vec<ConsulProcess>> {
    let mut agents = Vec::new();
    for entry in fs::read_dir("/proc").context("list the processes")? {
        let proc_dir = entry.context("list the processes")?.path();
        // Other entries are not processes, or have ended meanwhile.
        let Ok(line) = fs::read(proc_dir.join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line);
        let is_added = |word: &str| {
            word.strip_prefix("-config-dir=").is_some_and(|config_dir| ADDED_CONFIG_DIRS.contains(&config_dir))
        };
        let words: Vec<&str> = line.split_terminator('\0').filter(|word| !is_added(word)).collect();
        if let [program, "agent", arguments @ ..] = words.as_slice()
            && Path::new(program).ends_with("consul")
        {
            agents
                .push(ConsulProcess { proc_dir, arguments: arguments.iter().map(|word| (*word).to_owned()).collect() });
        }
    }
    Ok(agents)
}

/// Returns whether the agent in this unit accepts the connections to this address.
pub(crate) fn unit_listens_on(unit: &str, address: SocketAddr) -> anyhow::Result<bool> {
    Ok(find_running_agents()?.iter().any(|agent| agent.unit().as_deref() == Some(unit) && agent.listens_on(address)))
}

/// Returns the line of `/proc/PID/cgroup` that names a system service. Users choose the names below their own service manager.
fn service_cgroup(groups: &str) -> Option<&str> {
    groups.lines().find(|it| it.contains("/system.slice/") && it.ends_with(".service") && !it.contains("/user@"))
}

/// Returns the processes that neither have started `agent` nor descend from it. `parents` has the parent of each process.
fn unrelated_pids(agent: u32, parents: &BTreeMap<u32, u32>) -> Vec<u32> {
    let descends = |child: u32, ancestor: u32| {
        std::iter::successors(Some(child), |id| parents.get(id).copied()).take(parents.len()).any(|id| id == ancestor)
    };
    parents.keys().copied().filter(|id| !descends(*id, agent) && !descends(agent, *id)).collect()
}

fn pid_of(dir: &Path) -> Option<u32> {
    dir.file_name()?.to_str()?.parse().ok()
}

impl ConsulProcess {
    /// Returns the target of a link such as `exe` or `cwd`.
    pub(crate) fn read_link(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.proc_dir.join(name);
        let target = fs::read_link(&path).with_context(|| format!("read {}", path.display()))?;
        // An upgrade has replaced the binary.
        Ok(target.to_string_lossy().trim_end_matches(" (deleted)").into())
    }

    /// Returns the ids of its user and its group. The owner of its directory is root if the binary has capabilities.
    pub(crate) fn uid_and_gid(&self) -> anyhow::Result<(u32, u32)> {
        let status = fs::read_to_string(self.proc_dir.join("status")).context("read the user of Consul")?;
        let id =
            |name| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
        id("Uid:").zip(id("Gid:")).context("read the user of Consul")
    }

    /// Returns the systemd service that contains the process, unless it runs in a container.
    pub(crate) fn unit(&self) -> Option<String> {
        let is_own = |name: &str| self.read_link(name).ok() == fs::read_link(Path::new("/proc/self").join(name)).ok();
        let groups =
            fs::read_to_string(self.proc_dir.join("cgroup")).ok().filter(|_| is_own("ns/net") && is_own("ns/pid"))?;
        service_cgroup(&groups)?.rsplit('/').next().map(str::to_owned)
    }

    /// Returns the names of the other processes in its unit, by process id. Its wrapper, checks and handlers do not count.
    pub(crate) fn other_processes_in_unit(&self) -> anyhow::Result<BTreeMap<u32, String>> {
        let groups = fs::read_to_string(self.proc_dir.join("cgroup")).context("read the unit of Consul")?;
        let (group, own) = service_cgroup(&groups).zip(pid_of(&self.proc_dir)).context("read the unit of Consul")?;
        let member = |dir: PathBuf| {
            let groups = fs::read_to_string(dir.join("cgroup")).ok()?;
            groups.lines().find(|line| Path::new(line).starts_with(group))?;
            let status = fs::read_to_string(dir.join("status")).ok()?;
            pid_of(&dir).zip(status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()))
        };
        let all = fs::read_dir("/proc").context("list the processes")?;
        let parents = all.flatten().filter_map(|entry| member(entry.path())).collect();
        let named = |id| Some((id, fs::read_to_string(format!("/proc/{id}/comm")).ok()?.trim().to_owned()));
        Ok(unrelated_pids(own, &parents).into_iter().filter_map(named).collect())
    }

    /// Returns the addresses on which it accepts TCP connections. Its configuration may have templates in their place.
    pub(crate) fn listeners(&self) -> anyhow::Result<BTreeSet<SocketAddr>> {
        let files = fs::read_dir(self.proc_dir.join("fd")).context("list the sockets of Consul")?;
        let own: BTreeSet<PathBuf> = files.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
        let is_own = |socket: &ListeningSocket| own.contains(Path::new(&format!("socket:[{}]", socket.inode)));
        Ok(listening_sockets(&self.proc_dir).into_iter().filter(is_own).map(|socket| socket.address).collect())
    }

    /// Returns whether it accepts the connections to this address. A process that has just ended has no list of sockets.
    pub(crate) fn listens_on(&self, address: SocketAddr) -> bool {
        self.listeners().is_ok_and(|all| all.iter().any(|own| listener_covers_address(*own, address)))
    }
}

/// A socket that accepts TCP connections.
struct ListeningSocket {
    address: SocketAddr,
    uid: u32,
    inode: u64,
}

/// Returns the sockets in the network namespace of a process.
fn listening_sockets(dir: &Path) -> Vec<ListeningSocket> {
    // A kernel without IPv6 lacks the second table.
    let tables = ["net/tcp", "net/tcp6"].map(|name| fs::read_to_string(dir.join(name)).unwrap_or_default());
    let socket = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, TCP_STATE_LISTEN, _, _, _, user, _, inode, ..] => Some(ListeningSocket {
            address: parse_address(local)?,
            uid: user.parse().ok()?,
            inode: inode.parse().ok()?,
        }),
        _ => None,
    };
    tables.iter().flat_map(|table| table.lines()).filter_map(socket).collect()
}

/// Returns the users who accept connections to this address. Unlike their processes, they are visible without root.
pub(crate) fn uids_listening_on(address: SocketAddr) -> Vec<u32> {
    listening_sockets(Path::new("/proc/self"))
        .iter()
        .filter(|it| listener_covers_address(it.address, address))
        .map(|it| it.uid)
        .collect()
}

fn listener_covers_address(listener: SocketAddr, address: SocketAddr) -> bool {
    listener == address || (listener.ip().is_unspecified() && listener.port() == address.port())
}

/// Parses an address of `/proc/net/tcp`, which consists of words in the byte order of the host.
fn parse_address(text: &str) -> Option<SocketAddr> {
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
    fn only_ancestor_and_descendant_processes_count_as_related_to_the_consul_agent() {
        let mut parents = BTreeMap::from([(10, 1), (11, 10), (12, 11), (13, 12)]);
        assert!(unrelated_pids(11, &parents).is_empty());
        parents.extend([(20, 10), (21, 20), (30, 1)]);
        assert_eq!(unrelated_pids(11, &parents), [20, 21, 30]);
    }

    #[test]
    fn a_systemd_user_unit_does_not_count_as_a_system_service() {
        assert!(service_cgroup("1:cpu:/\n0::/system.slice/consul.service\n").is_some());
        assert!(service_cgroup("0::/user.slice/user-7.slice/user@7.service/system.slice/consul.service").is_none());
    }

    #[test]
    fn the_listeners_of_a_process_are_found() {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let process = ConsulProcess { proc_dir: "/proc/self".into(), arguments: Vec::new() };
        assert!(process.listeners().unwrap().contains(&listener.local_addr().unwrap()));
    }
}
