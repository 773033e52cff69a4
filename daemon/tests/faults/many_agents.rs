//! Thousands of agents that use three servers. They share one process, and have no ports, no DNS and no checks.
//!
//! They form two groups. Each group has a network namespace, and so one address, like hosts behind NAT. Servers limit the connections of
//! agents by their keys.

use crate::support::cluster::Formation;
use crate::support::joined_cluster;
use crate::support::net::{self, Net};
use crate::support::wait::{ensure, give_up};
use crate::support::{Cluster, Node, Options, konsulctl, mount, skip, wait_until};
use futures_util::future::join_all;
use konsul_replication::clock::Clock;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::AgentTls;
use konsuld::cluster::agent_entry;
use konsuld::cluster::datacenter::Datacenter;
use konsuld::cluster::token::Token;
use konsuld::node::RemoteCatalog;
use konsuld::upstream::Upstream;
use rustix::param::clock_ticks_per_second;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// The number of agents.
const AGENTS: &str = "KONSUL_TEST_AGENTS";
/// The default for each core. After an outage, the agents and the servers share the cores for thousands of handshakes, which must take less
/// than the half minute in which no host turns critical.
const AGENTS_PER_CORE: usize = 500;
const AGENTS_MAX: usize = 2_000;
/// On a busy machine, the servers need more time for their heartbeats. A comparison of their data would write to the log.
const RAFT_CONFIG: &str = "compare_interval = \"0s\"";
/// All agents of a group join from one address, which may try 60 times per minute by default.
const CLUSTER: &str = "join_rate = 0";
/// Time limit for joining, with space for an unoptimised build.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The log does not grow any more if it has not grown for this time.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const IDLE_DURATION: Duration = Duration::from_secs(60);
const OUTAGE_DURATION: Duration = Duration::from_secs(30);
/// Pause before a request for a long list, because the servers need the processor for the agents.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// One of this many agents has a session.
const AGENTS_PER_SESSION: usize = 20;

/// Agents that share a network namespace.
struct Group {
    /// The node whose namespace it is.
    node: usize,
    names: BTreeSet<String>,
    /// Runs the agents until it is dropped.
    _runtime: Runtime,
}

/// The resources that a server has used.
struct Usage {
    processor: Duration,
    memory_kib: u64,
}

impl Group {
    /// Lets all agents of the group join at the same time. Moves the calling thread to the group's namespace.
    fn join(net: &Net, node: usize, names: BTreeSet<String>, token: &Token, dir: &Path) -> Group {
        net.enter(node);
        let runtime = Runtime::new().unwrap();
        runtime.block_on(join_all(names.iter().map(|name| start(name, token, dir))));
        Group { node, names, _runtime: runtime }
    }

    /// Returns the agents that have a session.
    fn with_session(&self) -> BTreeSet<String> {
        self.names.iter().step_by(AGENTS_PER_SESSION).cloned().collect()
    }
}

/// Joins the cluster, and starts the request for the agent's own rows, which is always open.
async fn start(name: &str, token: &Token, dir: &Path) {
    let data_dir = dir.join(name);
    let clock = Clock::start();
    let joining = Box::pin(async {
        loop {
            match agent_entry::try_join(token, name, None, &data_dir).await {
                Ok(identity) => return identity,
                // The servers admit only some hosts at the same time.
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    });
    let joined = timeout(JOIN_TIMEOUT, joining).await;
    let identity = joined.unwrap_or_else(|_elapsed| give_up(JOIN_TIMEOUT, &format!("{name} joins"), "it has not"));
    let tls = AgentTls::new(&identity.key_pem, name).unwrap();
    let upstream = Upstream::new(
        tls,
        identity.pin,
        identity.servers.clone(),
        TaskTracker::new(),
        tokio::runtime::Handle::current(),
    );
    let catalog = RemoteCatalog::new(name, clock, upstream, Duration::ZERO);
    let datacenter = Datacenter::new(None, "dc1".to_owned());
    tokio::spawn(async move { catalog.sync_until_refused(identity, &data_dir, &datacenter, false).await });
}

impl Usage {
    fn of(server: &Node) -> Usage {
        let read = |file: &str| fs::read_to_string(format!("/proc/{}/{file}", server.process_id())).unwrap();
        let stat = read("stat");
        let status = read("status");
        // The fields after the name of the program, which is in parentheses: the 12th and 13th are the times in user and kernel mode.
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
        let ticks: u64 = fields.map(|field| field.parse::<u64>().unwrap()).sum();
        let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        let memory_kib = memory.trim().trim_end_matches(" kB").parse().unwrap();
        Usage { processor: Duration::from_millis(ticks * 1_000 / clock_ticks_per_second()), memory_kib }
    }

    fn of_all(cluster: &Cluster) -> Vec<Usage> {
        cluster.nodes.iter().map(Usage::of).collect()
    }
}

/// Raises the limit of open files, which the servers inherit. Their systemd service also has a higher one than a shell.
fn raise_file_limit(agents: u32) {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // After an outage, a server may have two connections of each agent for a while.
    let needed = u64::from(agents) * 2 + 1_000;
    assert!(maximum.is_none_or(|maximum| maximum >= needed), "{agents} agents need `ulimit -Hn {needed}`");
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

/// Returns the hosts in a list of checks or sessions.
fn hosts(server: &Node, path: &str) -> Result<BTreeSet<String>, String> {
    thread::sleep(REQUEST_INTERVAL);
    let reply = server.client().get(path).map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    let rows: Vec<Value> = reply.json();
    Ok(rows.iter().map(|row| row["Node"].as_str().unwrap().to_owned()).collect())
}

fn critical(server: &Node) -> Result<BTreeSet<String>, String> {
    hosts(server, "/v1/health/state/critical")
}

fn last_index(leader: &Node) -> Result<u64, String> {
    Ok(leader.status()?.node.last_log_index)
}

fn wait_silent(leader: &Node, expected: u32) {
    wait_until(&format!("the leader misses {expected} agents"), || {
        let silent = leader.metric("konsul_agents_silent", "")?;
        ensure(silent == f64::from(expected), silent.to_string())
    });
}

/// Lets all agents join at the same time, and waits until the catalog has them. A tenth of them is in the first group.
fn join(cluster: &Cluster, leader: &Node, agents: u32) -> [Group; 2] {
    let token = Token::parse(&konsulctl::run_ok(leader, "cluster generate-token --role agent")).unwrap();
    // In memory, because real agents do not share a disk.
    let dir = cluster.dir.join("agents");
    fs::create_dir(&dir).unwrap();
    mount::small_tmpfs(&dir);
    let names = |range: Range<u32>| range.map(|n| format!("a{n}")).collect::<BTreeSet<String>>();
    let groups = [(4, names(0..agents / 10)), (5, names(agents / 10..agents))];
    let net = cluster.net();
    let token = &token;
    let dir = dir.as_path();
    let began = Instant::now();
    let groups = thread::scope(|scope| {
        let joining = groups.map(|(node, names)| scope.spawn(move || Group::join(net, node, names, token, dir)));
        joining.map(|group| group.join().unwrap())
    });
    let joined = began.elapsed().as_secs_f64();
    wait_until("all agents are passing in the catalog", || {
        let passing = hosts(leader, "/v1/health/state/passing")?;
        let missing = groups.iter().flat_map(|group| &group.names).filter(|name| !passing.contains(*name)).count();
        ensure(missing == 0, format!("{missing} are missing"))
    });
    println!(
        "{agents} agents joined in {joined:.1} s, and were in the catalog after {:.1} s",
        began.elapsed().as_secs_f64()
    );
    groups
}

fn create_sessions(leader: &Node, hosts: &BTreeSet<String>) {
    let mut client = leader.client();
    for host in hosts {
        let body = json!({ "Node": host }).to_string();
        let reply = client.request("PUT", "/v1/session/create", body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200, "{reply}");
    }
}

/// Checks that idle agents cause no log entries, and prints what they cost. `alone`: the usage of the servers without agents.
fn stay_idle(cluster: &Cluster, leader: &Node, agents: u32, alone: &[Usage]) {
    let index = wait_until("the log does not grow any more", || {
        let before = last_index(leader)?;
        thread::sleep(QUIET_PERIOD);
        let after = last_index(leader)?;
        ensure(before == after, format!("it grew from {before} to {after}"))?;
        Ok(after)
    });
    let before = Usage::of_all(cluster);
    thread::sleep(IDLE_DURATION);
    let after = Usage::of_all(cluster);
    assert_eq!(last_index(leader).unwrap(), index, "idle agents wrote to the log");
    let mut all = Duration::ZERO;
    for (server, ((alone, before), after)) in cluster.nodes.iter().zip(alone.iter().zip(&before).zip(&after)) {
        let spent = after.processor - before.processor;
        all += spent;
        println!(
            "{}: {} KiB of memory without agents, {} KiB before and {} KiB after the idle minute, in which it used {:.2} s of \
             processor time",
            server.name,
            alone.memory_kib,
            before.memory_kib,
            after.memory_kib,
            spent.as_secs_f64()
        );
    }
    let share = all.as_secs_f64() / IDLE_DURATION.as_secs_f64() * 100.0;
    println!("all servers: {:.1} % of a core for 1,000 idle agents", share * 1_000.0 / f64::from(agents));
}

/// Cuts all agents off for a while. This is one outage, and changes nothing in the catalog.
fn cut_off_all(cluster: &Cluster, leader: &Node, agents: u32, groups: &[Group; 2]) {
    let outages = || leader.metric("konsul_agents_outages_total", "").unwrap();
    let counted = outages();
    let index = last_index(leader).unwrap();
    let began = Instant::now();
    cluster.net().isolate(&groups.each_ref().map(|group| group.node));
    wait_silent(leader, agents);
    thread::sleep(OUTAGE_DURATION.saturating_sub(began.elapsed()));
    cluster.net().heal();
    let healed = Instant::now();
    wait_silent(leader, 0);
    println!("the leader heard all agents again {:.1} s after the outage", healed.elapsed().as_secs_f64());
    assert_eq!(outages() - counted, 1.0, "one outage was not counted once");
    // A change of a status, or the end of a session, would be a log entry.
    assert_eq!(
        last_index(leader).unwrap(),
        index,
        "the outage was written to the log; critical: {:?}",
        critical(leader)
    );
}

/// Cuts one group off. Exactly its agents turn critical and lose their sessions, and they return after the outage.
fn cut_off_some(cluster: &Cluster, leader: &Node, [some, others]: &[Group; 2]) {
    let began = Instant::now();
    cluster.net().isolate(&[some.node]);
    wait_until("all agents of the group are critical", || {
        let critical = critical(leader)?;
        assert!(critical.is_subset(&some.names), "{critical:?} are critical, and not only agents of the group");
        ensure(critical == some.names, format!("{} are critical", critical.len()))
    });
    let lost = began.elapsed();
    assert_eq!(hosts(leader, "/v1/session/list").unwrap(), others.with_session());
    cluster.net().heal();
    let healed = Instant::now();
    let [half, all] = [some.names.len() / 2, 0].map(|left| {
        wait_until(&format!("at most {left} agents are critical"), || {
            let critical = critical(leader)?.len();
            ensure(critical <= left, format!("{critical} are critical"))
        });
        healed.elapsed()
    });
    let [lost_s, half_s, all_s] = [lost, half, all].map(|time| time.as_secs_f64());
    println!("{} agents were critical after {lost_s:.1} s", some.names.len());
    println!("half of them were passing {half_s:.1} s after the outage, and all after {all_s:.1} s");
}

#[test]
#[ignore = "takes minutes and the whole machine; scripts/test agents runs it"]
fn thousands_of_idle_agents_write_nothing_and_turn_critical_only_in_a_partial_outage() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cores = thread::available_parallelism().unwrap().get();
    let default = u32::try_from((cores * AGENTS_PER_CORE).min(AGENTS_MAX)).unwrap();
    let agents: u32 = std::env::var(AGENTS).map_or(default, |count| count.parse().unwrap());
    raise_file_limit(agents);
    let formation = Formation::Custom(CLUSTER.to_owned());
    let cluster =
        joined_cluster(Options { nodes: 3, spare: 2, net: true, raft: RAFT_CONFIG, formation, ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    let alone = Usage::of_all(&cluster);
    let groups = join(&cluster, leader, agents);
    groups.iter().for_each(|group| create_sessions(leader, &group.with_session()));
    stay_idle(&cluster, leader, agents, &alone);
    cut_off_all(&cluster, leader, agents, &groups);
    cut_off_some(&cluster, leader, &groups);
}
