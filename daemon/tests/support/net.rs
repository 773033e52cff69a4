//! An isolated network for the nodes. Each node has a namespace, and another one contains a bridge and the test's thread. No packet leaves
//! these namespaces.

use rustix::process::geteuid;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

pub(crate) struct Net {
    prefix: String,
    nodes: usize,
    /// The original namespace of the test's thread.
    original_netns: File,
}

/// Returns the reason if this machine does not allow such a network.
pub(crate) fn skip_reason() -> Option<String> {
    if !geteuid().is_root() {
        return Some("network namespaces need root".to_owned());
    }
    let runs = |program: &str, arg: &str| Command::new(program).arg(arg).output().is_ok_and(|o| o.status.success());
    let tools = [("ip", "-V", "iproute2"), ("tc", "-V", "iproute2"), ("nft", "--version", "nftables")];
    let absent: Vec<&str> =
        tools.iter().filter(|(tool, arg, _)| !runs(tool, arg)).map(|(_, _, package)| *package).collect();
    (!absent.is_empty()).then(|| format!("not installed: {}", absent.join(", ")))
}

/// Returns the common prefix of the names of all namespaces of this process's network with this number.
pub(crate) fn prefix(serial: u32) -> String {
    format!("kt{}-{serial}-", std::process::id())
}

pub(crate) fn address(node: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 77, 0, u8::try_from(node).unwrap()))
}

/// Deletes the table with all rules, whether or not it exists.
const DELETE_RULES: &str = "add table bridge part\ndelete table bridge part\n";

fn run(program: &str, args: &str) {
    let output = Command::new(program).args(args.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Moves the calling thread to this namespace.
fn enter(netns: &str) {
    let inside = File::open(format!("/run/netns/{netns}")).unwrap();
    move_into_link_name_space(inside.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}

impl Net {
    /// Creates a network. It must be dropped on the same thread. Threads that this thread starts from now on are also in the network.
    pub(crate) fn create(serial: u32, nodes: usize) -> Net {
        let prefix = prefix(serial);
        let switch = format!("{prefix}sw");
        let original_netns = File::open("/proc/thread-self/ns/net").unwrap();
        let net = Net { prefix, nodes, original_netns };
        run("ip", &format!("netns add {switch}"));
        run("ip", &format!("-n {switch} link set lo up"));
        run("ip", &format!("-n {switch} link add br0 type bridge"));
        run("ip", &format!("-n {switch} addr add 10.77.0.254/24 dev br0"));
        run("ip", &format!("-n {switch} link set br0 up"));
        for node in 1..=nodes {
            let host = net.netns(node);
            run("ip", &format!("netns add {host}"));
            run("ip", &format!("-n {host} link set lo up"));
            run("ip", &format!("-n {switch} link add p{node} type veth peer name eth0 netns {host}"));
            run("ip", &format!("-n {switch} link set p{node} master br0 up"));
            run("ip", &format!("-n {host} addr add {}/24 dev eth0", address(node)));
            run("ip", &format!("-n {host} link set eth0 up"));
        }
        enter(&switch);
        net
    }

    /// Returns the namespace of a node. Nodes are counted from 1.
    pub(crate) fn netns(&self, node: usize) -> String {
        format!("{}{node}", self.prefix)
    }

    /// Moves the calling thread to the namespace of a node. Threads that it starts from now on are also there.
    pub(crate) fn enter(&self, node: usize) {
        enter(&self.netns(node));
    }

    /// Returns the test's own address in this network.
    pub(crate) fn test_address() -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 77, 0, 254))
    }

    /// Blocks all packets between these nodes and the other nodes. The test still reaches all of them.
    pub(crate) fn isolate(&self, nodes: &[usize]) {
        let apart = |one: usize, other: usize| nodes.contains(&one) != nodes.contains(&other);
        let all = 1..=self.nodes;
        let ways = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
        self.cut(&ways.filter(|(from, to)| apart(*from, *to)).collect::<Vec<_>>());
    }

    /// Blocks packets from the first to the second node of each pair, but not in the other direction. Earlier blocks are removed.
    pub(crate) fn cut(&self, ways: &[(usize, usize)]) {
        let rules: String =
            ways.iter().map(|(from, to)| format!("iifname \"p{from}\" oifname \"p{to}\" drop\n")).collect();
        self.filter(&rules);
    }

    /// Drops packets of more than 1,400 bytes between this node and the others, as a wrong MTU does.
    pub(crate) fn drop_large_packets(&self, node: usize) {
        self.filter(
            &["iifname", "oifname"].map(|side| format!("{side} \"p{node}\" meta length > 1400 drop\n")).concat(),
        );
    }

    /// Replaces the rules for packets between nodes.
    fn filter(&self, rules: &str) {
        self.nft(&format!(
            "{DELETE_RULES}table bridge part {{\nchain cut {{\ntype filter hook forward priority 0; policy accept;\n{rules}}}\n}}\n"
        ));
    }

    pub(crate) fn heal(&self) {
        self.nft(DELETE_RULES);
    }

    /// Limits the rate at which this node receives, in kbit per second. `None` removes the limit.
    pub(crate) fn slow_down(&self, node: usize, rate: Option<u32>) {
        let device = format!("-n {}sw qdisc", self.prefix);
        match rate {
            Some(kbit) => {
                run("tc", &format!("{device} add dev p{node} root tbf rate {kbit}kbit burst 16kb latency 400ms"));
            }
            None => run("tc", &format!("{device} del dev p{node} root")),
        }
    }

    /// Replaces the address of the node's host.
    pub(crate) fn move_host(&self, node: usize, to: IpAddr) {
        let host = self.netns(node);
        run("ip", &format!("-n {host} addr flush dev eth0"));
        run("ip", &format!("-n {host} addr add {to}/24 dev eth0"));
    }

    /// Runs `ip` with these arguments on the node's host.
    pub(crate) fn ip(&self, node: usize, args: &str) {
        run("ip", &format!("-n {} {args}", self.netns(node)));
    }

    /// Adds a rule to the firewall of the node's host. `chain`: its kind, such as `filter hook input`.
    pub(crate) fn add_host_rule(&self, node: usize, chain: &str, rule: &str) {
        let name = chain.replace(' ', "_");
        nft(
            &self.netns(node),
            &format!("table ip host {{\nchain {name} {{\ntype {chain} priority 0;\n{rule}\n}}\n}}\n"),
        );
    }

    /// Returns the local ports of the connections from one node to this address.
    pub(crate) fn connection_ports(&self, node: usize, to: SocketAddr) -> Vec<u16> {
        let arguments = ["-N", &self.netns(node), "-Htn", "state", "established", "dst", &to.to_string()];
        let listed = String::from_utf8(Command::new("ss").args(arguments).output().unwrap().stdout).unwrap();
        let local = listed.lines().map(|line| line.split_whitespace().nth(2).unwrap());
        local.map(|address| address.parse::<SocketAddr>().unwrap().port()).collect()
    }

    fn nft(&self, rules: &str) {
        nft(&format!("{}sw", self.prefix), rules);
    }
}

fn nft(netns: &str, rules: &str) {
    let mut child =
        Command::new("ip").args(["netns", "exec", netns, "nft", "-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(rules.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "nft refused:\n{rules}");
}

impl Drop for Net {
    fn drop(&mut self) {
        if let Err(e) = move_into_link_name_space(self.original_netns.as_fd(), Some(LinkNameSpaceType::Network)) {
            eprintln!("cannot leave the test's network: {e}");
        }
        // The janitor removes the namespaces in any case.
    }
}
