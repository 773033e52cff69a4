//! A cluster of real processes in its own directory.

use super::certs;
use super::janitor::Janitor;
use super::konsulctl::form_and_join;
use super::net::{self, Net};
use super::node::{Node, own_binary, tail};
use super::subnet::Subnet;
use super::wait::{ensure, wait_until};
use konsul_api::cluster::{ClusterStatus, DigestResponse, Role};
use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

static SERIAL: AtomicU32 = AtomicU32::new(0);

/// The file system of the nodes' data.
#[derive(Default)]
pub(crate) enum Disk {
    /// The machine's temporary directory.
    #[default]
    Plain,
    /// A separate file system for each node, created by this function.
    PerNode(fn(&Path)),
    /// One file system in the directory `nodes` for all nodes, created by this function.
    Shared(fn(&Path)),
}

/// The way in which the nodes form a cluster.
#[derive(Default)]
pub(crate) enum Formation {
    /// As with the package: the nodes wait for `cluster init` and `cluster join`.
    #[default]
    InitAndJoin,
    /// Each node knows all others and has certificate files. A single node has neither, and forms a cluster by itself.
    StaticPeers,
    /// The configuration contains only these lines from the section `cluster` on. The test lets the nodes join.
    Custom(String),
}

/// The value of `raft.timing`.
#[derive(Default)]
pub(crate) enum Timing {
    /// Long timeouts, so that a busy machine causes no election.
    #[default]
    Wan,
    /// The default of the product, for tests whose subject is an election.
    Lan,
}

/// Properties of a cluster.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) nodes: usize,
    pub(crate) formation: Formation,
    /// Number of additional nodes, which are not started, and which the others do not know.
    pub(crate) spare: usize,
    /// Lines of the section `raft`.
    pub(crate) raft: &'static str,
    pub(crate) timing: Timing,
    /// Further lines of the section `http`.
    pub(crate) http: &'static str,
    /// Further lines of the section `tls`.
    pub(crate) tls: &'static str,
    /// Lines of the section `storage` that replace the default reserve of the tests.
    pub(crate) storage: Option<&'static str>,
    /// Whether each node has its own network namespace.
    pub(crate) net: bool,
    pub(crate) disk: Disk,
    /// The konsuld that all nodes have at first; `None`: that of this version.
    pub(crate) binary: Option<PathBuf>,
    /// Whether the cluster has access control from its beginning, as by default. Otherwise its data is open.
    pub(crate) closed: bool,
}

impl Options {
    /// Returns the defaults for a test that depends on the list of peers, or on certificate files.
    pub(crate) fn static_peers() -> Options {
        Options { formation: Formation::StaticPeers, ..Options::default() }
    }
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) spare: Vec<Node>,
    pub(crate) net: Option<Net>,
    // The fields are dropped in this order.
    _janitor: Janitor,
    pub(crate) dir: PathBuf,
    subnet: Subnet,
}

impl Cluster {
    /// Starts a cluster with this many voters, and waits until it is healthy.
    pub(crate) fn start(nodes: usize) -> Cluster {
        Cluster::with(Options { nodes, ..Options::default() })
    }

    /// Starts a cluster with the timing of the product.
    pub(crate) fn start_lan(nodes: usize) -> Cluster {
        Cluster::with(Options { nodes, timing: Timing::Lan, ..Options::default() })
    }

    /// Starts a cluster whose nodes have a list of peers.
    pub(crate) fn start_static(nodes: usize) -> Cluster {
        Cluster::with(Options { nodes, ..Options::static_peers() })
    }

    pub(crate) fn with(options: Options) -> Cluster {
        let is_formed_by_commands = matches!(options.formation, Formation::InitAndJoin);
        let cluster = Cluster::prepare(options);
        if is_formed_by_commands {
            cluster.init_and_join();
        } else {
            cluster.nodes.iter().for_each(Node::start);
            cluster.wait_healthy();
        }
        cluster
    }

    /// Starts the prepared nodes, forms their cluster as an operator does, and waits until it is healthy.
    pub(crate) fn init_and_join(&self) {
        self.nodes.iter().for_each(Node::start);
        self.nodes.iter().for_each(Node::wait_joinable);
        form_and_join(&self.nodes);
        self.wait_healthy();
    }

    /// Prepares a cluster without starting its nodes.
    pub(crate) fn prepare(options: Options) -> Cluster {
        // If konsulctl has to be compiled, that happens before any node runs.
        super::ctl::konsulctl();
        let subnet = Subnet::reserve();
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let dir = tempfile::Builder::new().prefix("konsul-").tempdir().unwrap().keep();
        let janitor = Janitor::start(&dir, if options.net { net::prefix(serial) } else { String::new() }.as_str());
        let net = options.net.then(|| Net::create(serial, options.nodes + options.spare));
        let address = |node| if options.net { net::address(node) } else { subnet.address(node) };
        let names: Vec<(String, IpAddr)> =
            (1..=options.nodes + options.spare).map(|n| (format!("n{n}"), address(n))).collect();
        if matches!(options.formation, Formation::StaticPeers) {
            certs::write(&dir, &names);
        }
        let homes = dir.join("nodes");
        fs::create_dir(&homes).unwrap();
        if let Disk::Shared(make) = options.disk {
            make(&homes);
        }
        let nodes = names.iter().enumerate().map(|(at, (name, address))| {
            let home = homes.join(name);
            fs::create_dir(&home).unwrap();
            if let Disk::PerNode(make) = options.disk {
                make(&home);
            }
            let node = Node {
                name: name.clone(),
                http: SocketAddr::new(*address, 8500),
                data_dir: home.join("data"),
                state_dir: home.join("data/state"),
                config: dir.join(format!("{name}.toml")),
                log: dir.join(format!("{name}.log")),
                netns: net.as_ref().map(|net| net.netns(at + 1)),
                credentials: dir.join(format!("{name}.credentials")),
                binary: Mutex::new(options.binary.clone().unwrap_or_else(own_binary)),
                socket: Mutex::new(None),
                child: Mutex::new(None),
                forms_closed: options.closed,
            };
            fs::write(&node.config, config(&dir, &node, &names, &options)).unwrap();
            node
        });
        let mut nodes: Vec<Node> = nodes.collect();
        let spare = nodes.split_off(options.nodes);
        Cluster { nodes, spare, net, _janitor: janitor, dir, subnet }
    }

    /// Returns a node that the others do not know, with the number `n`. `config` is added to its own addresses and directories.
    pub(crate) fn extra_node(&self, n: usize, config: &str) -> Node {
        let (name, address) = (format!("n{n}"), self.subnet.address(n));
        let home = self.dir.join("nodes").join(&name);
        let node = Node {
            name: name.clone(),
            http: SocketAddr::new(address, 8500),
            data_dir: home.join("data"),
            state_dir: home.join("data/state"),
            config: self.dir.join(format!("{name}.toml")),
            log: self.dir.join(format!("{name}.log")),
            netns: None,
            credentials: self.dir.join(format!("{name}.credentials")),
            binary: Mutex::new(own_binary()),
            socket: Mutex::new(None),
            child: Mutex::new(None),
            forms_closed: false,
        };
        let text = format!(
            "[node]\nname = \"{name}\"\n[storage]\ndata_dir = {:?}\nmap_size = \"1GiB\"\n\
             free_reserve = \"16MiB\"\nballast = \"0B\"\nlog_prealloc = \"1MiB\"\n[peer]\nlisten = \"{address}:8300\"\n\
             [http]\nlisten = [\"{address}:8500\"]\n[log]\nformat = \"json\"\n{config}",
            node.data_dir,
        );
        fs::write(&node.config, text).unwrap();
        node
    }

    /// Returns an alternative address for node `n`.
    pub(crate) fn other_address(&self, n: usize) -> IpAddr {
        self.subnet.address(100 + n)
    }

    pub(crate) fn net(&self) -> &Net {
        self.net.as_ref().expect("the cluster was started with a network")
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.http).collect()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Returns the position in `nodes`.
    pub(crate) fn position(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| node.name == name).unwrap_or_else(|| panic!("no node {name}"))
    }

    /// Waits until all nodes run and vote, and the leader reports a healthy cluster.
    pub(crate) fn wait_healthy(&self) -> ClusterStatus {
        self.wait_healthy_of(&self.nodes.iter().collect::<Vec<_>>())
    }

    /// Waits until a cluster of exactly these nodes is healthy.
    pub(crate) fn wait_healthy_of(&self, nodes: &[&Node]) -> ClusterStatus {
        let wanted = nodes.len();
        wait_until("a healthy cluster in which every node votes", || {
            let (_, status) = self.find_leader(nodes)?;
            let voters = status.members.iter().filter(|member| member.voter).count();
            ensure(voters == wanted && status.members.len() == wanted, format!("members {:?}", status.members))?;
            ensure(status.healthy == Some(true), format!("not healthy: {:?}", status.members))?;
            for node in nodes {
                let (code, reasons) = node.ready()?;
                ensure(code == 200, format!("{} is not ready: {reasons:?}", node.name))?;
            }
            Ok(status)
        })
    }

    /// Returns the position of the leader that all running nodes agree on.
    pub(crate) fn leader(&self) -> usize {
        self.leader_among(&self.running().collect::<Vec<_>>())
    }

    pub(crate) fn leader_among(&self, nodes: &[&Node]) -> usize {
        let name = wait_until("a leader that a majority follows", || self.find_leader(nodes).map(|(name, _)| name));
        self.position(&name)
    }

    /// Returns the positions of all nodes except the leader.
    pub(crate) fn followers(&self) -> Vec<usize> {
        let leader = self.leader();
        (0..self.nodes.len()).filter(|at| *at != leader).collect()
    }

    fn find_leader(&self, nodes: &[&Node]) -> Result<(String, ClusterStatus), String> {
        let mut follow = 0;
        let mut found: Option<(String, ClusterStatus)> = None;
        let mut seen = String::new();
        let mut statuses = Vec::new();
        for node in nodes {
            match node.status() {
                Ok(status) => statuses.push(status),
                Err(why) => write!(seen, "{why}; ").unwrap(),
            }
        }
        for status in &statuses {
            let leader = status.leader.as_ref().map(|leader| leader.name.as_str());
            write!(seen, "{} {:?} term {} leader {leader:?}; ", status.node.name, status.node.role, status.node.term)
                .unwrap();
            if status.node.role == Role::Leader && status.has_quorum && leader == Some(status.node.name.as_str()) {
                found = Some((status.node.name.clone(), status.clone()));
            }
        }
        let (name, status) = found.ok_or_else(|| seen.clone())?;
        for other in &statuses {
            let agrees = other.node.term == status.node.term && other.leader.as_ref().is_some_and(|l| l.name == name);
            follow += usize::from(agrees);
        }
        let voters = status.members.iter().filter(|member| member.voter).count();
        ensure(follow > voters / 2 && follow == nodes.len(), seen)?;
        Ok((name, status))
    }

    /// Checks that all nodes have applied the same log and have the same state.
    pub(crate) fn assert_digests_equal(&self) {
        let nodes: Vec<&Node> = self.running().collect();
        let digests: Vec<DigestResponse> = wait_until("all nodes at the same index", || {
            let statuses: Vec<ClusterStatus> = nodes.iter().map(|node| node.status()).collect::<Result<_, _>>()?;
            let applied: Vec<u64> = statuses.iter().map(|status| status.node.applied_index).collect();
            let index = *applied.iter().max().unwrap();
            ensure(applied.iter().all(|at| *at == index), format!("applied {applied:?}"))?;
            let digests: Vec<DigestResponse> = nodes
                .iter()
                .map(|node| {
                    let reply = node.get(&format!("/v1/cluster/digest?index={index}&wait=1s"));
                    let reply = reply.map_err(|e| format!("{}: {e}", node.name))?;
                    ensure(reply.status == 200, format!("{}: {reply}", node.name))?;
                    Ok::<_, String>(reply.json())
                })
                .collect::<Result<_, _>>()?;
            ensure(digests.iter().all(|digest| digest.index == digests[0].index), format!("{digests:?}"))?;
            Ok(digests)
        });
        assert!(digests.iter().all(|digest| *digest == digests[0]), "the nodes hold different states: {digests:?}");
    }
}

fn config(dir: &Path, node: &Node, names: &[(String, IpAddr)], options: &Options) -> String {
    let peers: Vec<String> = names[..options.nodes]
        .iter()
        .enumerate()
        .map(|(at, (name, address))| format!("{{ id = {}, name = \"{name}\", rpc = \"{address}:8300\" }}", at + 1))
        .collect();
    let (name, address) = (&node.name, node.http.ip());
    let timing = match options.timing {
        Timing::Wan => "wan",
        Timing::Lan => "lan",
    };
    let mut text = format!(
        "[node]\nname = \"{name}\"\n[storage]\ndata_dir = {:?}\n\
         map_size = \"1GiB\"\nlog_prealloc = \"1MiB\"\n{}\n\
         [raft]\ntiming = \"{timing}\"\n{}\n[http]\nlisten = [\"{address}:8500\"]\n{}\n[log]\nformat = \"json\"\n",
        node.data_dir,
        options.storage.unwrap_or("free_reserve = \"16MiB\"\nballast = \"0B\""),
        options.raft,
        options.http,
    );
    match &options.formation {
        Formation::InitAndJoin => write!(text, "[peer]\nlisten = \"{address}:8300\"\n[cluster]\nform = \"init\"\n").unwrap(),
        Formation::Custom(lines) => write!(text, "[peer]\nlisten = \"{address}:8300\"\n[cluster]\n{lines}\n").unwrap(),
        Formation::StaticPeers if names.len() > 1 => write!(
            text,
            "[peer]\nlisten = \"{address}:8300\"\nadvertise = \"{address}:8300\"\n[tls]\ncert_file = {:?}\nkey_file = {:?}\nca_file = {:?}\n\
             {}\n[cluster]\npeers = [{}]\n{}",
            dir.join(format!("{name}.pem")),
            dir.join(format!("{name}.key")),
            dir.join("ca.pem"),
            options.tls,
            peers.join(", "),
            if peers.iter().any(|peer| peer.contains(&format!("\"{name}\""))) { "" } else { "form = \"never\"\n" },
        )
        .unwrap(),
        Formation::StaticPeers => {}
    }
    text
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!("=== the threads of {}\n{}", node.name, node.threads());
            }
        }
        for node in self.nodes.iter().chain(&self.spare) {
            node.kill9();
        }
        if std::thread::panicking() {
            for node in self.nodes.iter().chain(&self.spare) {
                eprintln!("=== the end of the log of {}\n{}", node.name, tail(&node.log_text(), 40));
            }
        }
    }
}
