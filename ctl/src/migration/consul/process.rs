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
        let words: Vec<&str> = line.split_terminator('\0').filter(|word| !is_added_by_migration(word)).collect();
        if let [program, "agent", arguments @ ..] = words.as_slice()
            && Path::new(program).ends_with("consul")
        {
            agents
                .push(ConsulProcess { proc_dir, arguments: arguments.iter().map(|word| (*word).to_owned()).collect() });
        }
    }
    Ok(agents)
}

fn is_added_by_migration(argument: &str) -> bool {
    argument.strip_prefix("-config-dir=").is_some_and(|config_dir| ADDED_CONFIG_DIRS.contains(&config_dir))
}

/// Returns whether the agent in this unit accepts the connections to this address.
pub(crate) fn unit_listens_on(unit: &str, address: SocketAddr) -> anyhow::Result<bool> {
    Ok(find_running_agents()?.iter().any(|agent| agent.unit().as_deref() == Some(unit) && agent.listens_on(address)))
}

/// Returns the line of `/proc/PID/cgroup` that names a system service. Users choose the names below their own service manager.
fn service_cgroup(groups: &str) -> Option<&str> {
    groups
        .lines()
        .find(|line| line.contains("/system.slice/") && line.ends_with(".service") && !line.contains("/user@"))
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
        let uid = status_number(&status, "Uid:").context("read the user of Consul")?;
        let gid = status_number(&status, "Gid:").context("read the user of Consul")?;
        Ok((uid, gid))
    }

    /// Returns the systemd service that contains the process, unless it runs in a container.
    pub(crate) fn unit(&self) -> Option<String> {
        if !self.shares_namespace("ns/net") || !self.shares_namespace("ns/pid") {
            return None;
        }
        let groups = fs::read_to_string(self.proc_dir.join("cgroup")).ok()?;
        service_cgroup(&groups)?.rsplit('/').next().map(str::to_owned)
    }

    fn shares_namespace(&self, link: &str) -> bool {
        self.read_link(link).ok() == fs::read_link(Path::new("/proc/self").join(link)).ok()
    }

    /// Returns the names of the other processes in its unit, by process id. Its wrapper, checks and handlers do not count.
    pub(crate) fn other_processes_in_unit(&self) -> anyhow::Result<BTreeMap<u32, String>> {
        let groups = fs::read_to_string(self.proc_dir.join("cgroup")).context("read the unit of Consul")?;
        let group = service_cgroup(&groups).context("read the unit of Consul")?;
        let agent_pid = pid_of(&self.proc_dir).context("read the unit of Consul")?;
        let mut parents = BTreeMap::new();
        for entry in fs::read_dir("/proc").context("list the processes")?.flatten() {
            let dir = entry.path();
            if is_in_cgroup(&dir, group)
                && let Some(pid) = pid_of(&dir)
                && let Some(parent) = parent_pid(&dir)
            {
                parents.insert(pid, parent);
            }
        }
        let mut names = BTreeMap::new();
        for pid in unrelated_pids(agent_pid, &parents) {
            if let Ok(name) = fs::read_to_string(format!("/proc/{pid}/comm")) {
                names.insert(pid, name.trim().to_owned());
            }
        }
        Ok(names)
    }

    /// Returns the addresses on which it accepts TCP connections. Its configuration may have templates in their place.
    pub(crate) fn listeners(&self) -> anyhow::Result<BTreeSet<SocketAddr>> {
        let files = fs::read_dir(self.proc_dir.join("fd")).context("list the sockets of Consul")?;
        let open_files: BTreeSet<PathBuf> =
            files.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
        let is_open = |socket: &ListeningSocket| open_files.contains(Path::new(&format!("socket:[{}]", socket.inode)));
        Ok(listening_sockets(&self.proc_dir).into_iter().filter(is_open).map(|socket| socket.address).collect())
    }

    /// Returns whether it accepts the connections to this address. A process that has just ended has no list of sockets.
    pub(crate) fn listens_on(&self, address: SocketAddr) -> bool {
        self.listeners()
            .is_ok_and(|listeners| listeners.iter().any(|listener| listener_covers_address(*listener, address)))
    }
}

/// Returns the first number of a field in the text of `/proc/PID/status`.
fn status_number(status: &str, field: &str) -> Option<u32> {
    status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok())
}

fn parent_pid(proc_dir: &Path) -> Option<u32> {
    status_number(&fs::read_to_string(proc_dir.join("status")).ok()?, "PPid:")
}

fn is_in_cgroup(proc_dir: &Path, group: &str) -> bool {
    let Ok(groups) = fs::read_to_string(proc_dir.join("cgroup")) else { return false };
    groups.lines().any(|line| Path::new(line).starts_with(group))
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
    tables.iter().flat_map(|table| table.lines()).filter_map(parse_listening_socket).collect()
}

/// Parses a line of `/proc/net/tcp`. Returns `None` for its heading, and for a socket in another state.
fn parse_listening_socket(line: &str) -> Option<ListeningSocket> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, TCP_STATE_LISTEN, _, _, _, user, _, inode, ..] = columns[..] else { return None };
    Some(ListeningSocket { address: parse_address(local)?, uid: user.parse().ok()?, inode: inode.parse().ok()? })
}

/// Returns the users who accept connections to this address. Unlike their processes, they are visible without root.
pub(crate) fn uids_listening_on(address: SocketAddr) -> Vec<u32> {
    listening_sockets(Path::new("/proc/self"))
        .iter()
        .filter(|socket| listener_covers_address(socket.address, address))
        .map(|socket| socket.uid)
        .collect()
}

fn listener_covers_address(listener: SocketAddr, address: SocketAddr) -> bool {
    listener == address || (listener.ip().is_unspecified() && listener.port() == address.port())
}

/// Parses an address of `/proc/net/tcp`, which consists of words in the byte order of the host.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        let word = u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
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
