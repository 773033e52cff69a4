//! Runs the real election on simulated hosts, with seeded faults: power cuts at each step, lost and late messages, wrong records and one-way
//! firewalls. Each mutant breaks one rule, by falsifying what the election reads or what is stored of it.

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// A mutant has to fail with one of these seeds.
const SEEDS_MAX: u64 = 400;
const FAULTY_STEPS: usize = 600;
const CALM_STEPS_MAX: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    /// A majority of the token's nodes elects.
    MajorityElects,
    /// A vote is not on disk.
    ForgetsVote,
    /// A term is not on disk, and every candidacy looks the same.
    IgnoresTerms,
    /// A supporter gives up a candidate that is silent, like a promise that expires.
    LeavesSilentCandidate,
    /// A supporter stays with a candidate that has withdrawn.
    NeverReleased,
    /// A node votes for a candidate that it reaches, even if that one does not reach it.
    IgnoresFirewalls,
    /// A candidate stays although its partners want another one.
    NeverYields,
    /// A node asks only the addresses from discovery.
    LearnsNoAddresses,
    /// A node does not store that the token was used.
    ForgetsUsedToken,
    /// A node decides before every contact point has answered or failed.
    DecidesEarly,
    /// A node needs only the token's nodes, although it sees twice as many.
    IgnoresExtraHosts,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Disk {
    Voting(Vote, Vec<String>),
    Founder,
    Used(Vec<String>),
    /// It has joined the cluster of this founder.
    Member(usize),
}

struct Host {
    key: NodeKey,
    disk: Disk,
    /// The memory of the process; `None`: it is off.
    election: Option<Election>,
    /// The open request for each address, with its response once that is on its way.
    requests: BTreeMap<String, Option<Contact>>,
}

struct World {
    random: StdRng,
    mutant: Option<Mutant>,
    node_count: usize,
    hosts: Vec<Host>,
    /// The first host of each pair cannot connect to the second one.
    firewalls: BTreeSet<(usize, usize)>,
    /// The hosts whose DNS record leads nowhere.
    stale_records: BTreeSet<usize>,
    /// The hosts that have the token, but no DNS record.
    unlisted_hosts: BTreeSet<usize>,
    /// A host whose responses take a hundred times as long.
    distant_host: Option<usize>,
    founder_count: usize,
}

/// A host advertises another address than the one in its DNS record.
fn advertised(host: usize) -> String {
    format!("advertised:{host}")
}

impl World {
    fn new(seed: u64, node_count: usize, host_count: usize, mutant: Option<Mutant>) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let hosts = (0..host_count).map(|_| Host::empty(NodeKey(random.random()))).collect();
        World {
            random,
            mutant,
            node_count,
            hosts,
            firewalls: BTreeSet::new(),
            stale_records: BTreeSet::new(),
            unlisted_hosts: BTreeSet::new(),
            distant_host: None,
            founder_count: 0,
        }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn any_host(&mut self) -> usize {
        self.random.random_range(0..self.hosts.len())
    }

    fn start(&mut self, at: usize) {
        let node_count = if self.is(Mutant::MajorityElects) { majority(self.node_count) } else { self.node_count };
        let host = &mut self.hosts[at];
        let me = Participant { key: host.key, name: at.to_string(), node_count, may_found: true };
        let (vote, contacts) = match &host.disk {
            Disk::Voting(vote, contacts) => (*vote, contacts.clone()),
            Disk::Founder | Disk::Used(_) | Disk::Member(_) => Default::default(),
        };
        host.election.get_or_insert_with(|| Election::resume(me, vote, contacts));
    }

    fn cut_power(&mut self, at: usize) {
        let forgets_vote = self.is(Mutant::ForgetsVote);
        let forgets_token = self.is(Mutant::ForgetsUsedToken);
        let host = &mut self.hosts[at];
        host.election = None;
        host.requests.clear();
        match &mut host.disk {
            Disk::Voting(vote, _) if forgets_vote => vote.stance = Stance::Undecided,
            Disk::Used(_) if forgets_token => host.disk = Disk::Voting(Vote::default(), Vec::new()),
            Disk::Voting(..) | Disk::Founder | Disk::Used(_) | Disk::Member(_) => {}
        }
    }

    fn records(&self, at: usize) -> Vec<String> {
        let listed = (0..self.hosts.len()).filter(|other| *other != at && !self.unlisted_hosts.contains(other));
        listed.map(|other| format!("record:{other}")).collect()
    }

    /// Returns the running host that `from` reaches at this address.
    fn resolve(&self, from: usize, address: &str) -> Option<usize> {
        let (kind, to) = address.split_once(':').unwrap();
        let to: usize = to.parse().unwrap();
        let is_stale = kind == "record" && self.stale_records.contains(&to);
        (!is_stale && self.connects(from, to)).then_some(to)
    }

    fn connects(&self, from: usize, to: usize) -> bool {
        self.hosts[to].election.is_some() && !self.firewalls.contains(&(from, to))
    }

    /// Runs one step of one host. `loss`: the chance that a message is lost.
    fn step(&mut self, loss: f64) {
        let at = self.any_host();
        if self.hosts[at].election.is_none() {
            return;
        }
        match self.hosts[at].disk.clone() {
            Disk::Voting(..) if self.random.random_bool(0.3) => self.decide(at),
            Disk::Voting(..) => self.move_request(at, loss),
            Disk::Used(contacts) => self.join(at, contacts),
            Disk::Founder | Disk::Member(_) => {}
        }
    }

    fn decide(&mut self, at: usize) {
        let records = self.records(at);
        let mutant = self.mutant;
        let host = &mut self.hosts[at];
        let election = host.election.as_mut().unwrap();
        if mutant == Some(Mutant::LearnsNoAddresses) {
            // It still asks the nodes that discovery finds at their advertised addresses.
            let found: Vec<String> = election.reports().map(|report| report.address.clone()).collect();
            election.learned_addresses.retain(|address| found.contains(address));
        }
        election.set_addresses(advertised(at), records);
        for address in election.contacts().keys() {
            host.requests.entry(address.clone()).or_insert(None);
        }
        match mutated(election, mutant).decide() {
            Decision::Vote(mut vote) => {
                if mutant == Some(Mutant::IgnoresTerms) {
                    vote.term = 1;
                }
                if vote != election.vote() {
                    host.disk = Disk::Voting(vote, election.learned_addresses());
                    election.set_vote(vote);
                }
            }
            Decision::Join => host.disk = Disk::Used(election.learned_addresses()),
            Decision::Found { .. } => {
                host.disk = Disk::Founder;
                self.founder_count += 1;
            }
        }
    }

    /// Delivers one request or one response.
    fn move_request(&mut self, at: usize, loss: f64) {
        let open = &self.hosts[at].requests;
        let Some(address) = open.keys().nth(self.random.random_range(0..open.len().max(1))).cloned() else { return };
        if self.distant_host.is_some_and(|host| self.resolve(at, &address) == Some(host))
            && self.random.random_bool(0.99)
        {
            return;
        }
        if let Some(response) = self.hosts[at].requests.remove(&address).unwrap() {
            return self.hosts[at].election.as_mut().unwrap().record_contact(&address, response);
        }
        let response = match self.resolve(at, &address) {
            Some(to) if !self.random.random_bool(loss) => self.respond(to, at),
            Some(_) | None => Contact::Silent(String::new()),
        };
        self.hosts[at].requests.insert(address, Some(response));
    }

    fn respond(&mut self, at: usize, from: usize) -> Contact {
        let host = &mut self.hosts[at];
        let Disk::Voting(..) = host.disk else { return Contact::TokenUsed };
        let election = host.election.as_mut().unwrap();
        if election.own_address.is_empty() {
            election.set_addresses(advertised(at), Vec::new());
        }
        election.learn_address(&advertised(from));
        Contact::Waiting(election.report())
    }

    /// Joins a founder, which any of its members names. The connection has to work in both directions.
    fn join(&mut self, at: usize, contacts: Vec<String>) {
        let reached = contacts.into_iter().chain(self.records(at)).filter_map(|address| self.resolve(at, &address));
        let mut founders = reached.filter_map(|other| self.founder_of(other));
        if let Some(founder) = founders.find(|founder| self.connects(at, *founder) && self.connects(*founder, at)) {
            self.hosts[at].disk = Disk::Member(founder);
        }
    }

    fn founder_of(&self, at: usize) -> Option<usize> {
        match self.hosts[at].disk {
            Disk::Founder => Some(at),
            Disk::Member(founder) => Some(founder),
            Disk::Voting(..) | Disk::Used(_) => None,
        }
    }

    fn is_serving(&self) -> bool {
        let members_of = |founder| (0..self.hosts.len()).filter(|at| self.founder_of(*at) == Some(founder)).count();
        (0..self.hosts.len()).any(|founder| members_of(founder) >= majority(self.node_count))
    }

    fn start_all(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.start(at));
    }

    /// Runs without further faults. Returns whether a cluster serves.
    fn settle(&mut self) -> bool {
        (0..CALM_STEPS_MAX).any(|_| {
            self.step(0.0);
            self.is_serving()
        })
    }

    /// Adds firewalls and stale records, but the first host and all others still reach each other, and it can be found.
    fn break_network(&mut self) {
        for from in 0..self.hosts.len() {
            for to in 0..self.hosts.len() {
                if from.min(to) > 0 && self.random.random_bool(0.35) {
                    self.firewalls.insert((from, to));
                }
            }
            if from > 0 && self.random.random_bool(0.3) {
                self.stale_records.insert(from);
            }
        }
    }

    /// Cuts the first hosts off from the others.
    fn divide(&mut self, first_count: usize) {
        for inside in 0..first_count {
            for outside in first_count..self.hosts.len() {
                self.firewalls.extend([(inside, outside), (outside, inside)]);
            }
        }
    }

    /// Runs with power cuts and lost messages. `changes_network`: firewalls also come and go.
    fn shake(&mut self, changes_network: bool) {
        for _ in 0..FAULTY_STEPS * self.hosts.len() {
            if self.hosts.iter().all(|host| !matches!(host.disk, Disk::Voting(..))) {
                return;
            }
            let [at, other] = [self.any_host(), self.any_host()];
            match self.random.random_range(0..1_000) {
                0..5 => self.cut_power(at),
                5..40 => self.start(at),
                40..60 if changes_network => {
                    if !self.firewalls.remove(&(at, other)) {
                        self.firewalls.insert((at, other));
                    }
                }
                _ => self.step(0.15),
            }
        }
    }
}

impl Host {
    fn empty(key: NodeKey) -> Host {
        Host { key, disk: Disk::Voting(Vote::default(), Vec::new()), election: None, requests: BTreeMap::new() }
    }
}

/// Returns the election as the mutant sees it.
fn mutated(election: &Election, mutant: Option<Mutant>) -> Election {
    let mut seen = election.clone();
    let own_key = election.me.key;
    let supported = match election.vote.stance {
        Stance::Supports { candidate, term } => Some((candidate, term)),
        Stance::Undecided | Stance::Candidate => None,
    };
    for contact in seen.contacts.values_mut() {
        match (mutant, contact) {
            (Some(Mutant::DecidesEarly), contact @ Contact::Pending) => *contact = Contact::Silent(String::new()),
            (Some(Mutant::IgnoresFirewalls), Contact::Waiting(report)) => report.reached.push(own_key),
            (Some(Mutant::NeverYields), Contact::Waiting(report)) => {
                if matches!(report.vote.stance, Stance::Supports { candidate, .. } if candidate != own_key) {
                    report.vote.stance = Stance::Undecided;
                }
            }
            _ => {}
        }
    }
    match (mutant, supported) {
        (Some(Mutant::LeavesSilentCandidate), Some((candidate, _)))
            if election.reports().all(|report| report.key != candidate) =>
        {
            seen.vote.stance = Stance::Undecided;
        }
        (Some(Mutant::NeverReleased), Some((candidate, _))) => {
            seen.contacts.retain(|_, contact| !matches!(contact, Contact::Waiting(report) if report.key == candidate));
        }
        (Some(Mutant::IgnoresExtraHosts), _) if election.vote.stance == Stance::Candidate => {
            let wants_me = |report: &&NodeReport| report.favourite().is_none_or(|favourite| favourite == own_key);
            let willing: BTreeSet<NodeKey> = election.reports().filter(wants_me).map(|report| report.key).collect();
            let kept: Vec<NodeKey> = willing.into_iter().take(election.me.node_count - 1).collect();
            seen.contacts.retain(|_, contact| !matches!(contact, Contact::Waiting(it) if !kept.contains(&it.key)));
        }
        _ => {}
    }
    seen
}

/// A run that returns what went wrong.
type Scenario = fn(u64, Option<Mutant>) -> Result<(), &'static str>;

fn check(holds: bool, otherwise: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(otherwise) }
}

fn node_count_of(seed: u64) -> usize {
    if seed.is_multiple_of(2) { 3 } else { 5 }
}

/// Firewalls and stale records stay for good, and hosts lose power meanwhile.
fn lasting_mistakes(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut world = World::new(seed, node_count_of(seed), node_count_of(seed), mutant);
    world.break_network();
    if seed.is_multiple_of(3) {
        world.shake(false);
    }
    world.start_all();
    let serves = world.settle();
    check(world.founder_count <= 1, "two founders")?;
    check(serves, "no cluster serves")
}

/// Up to twice the token's hosts less one have it, and discovery lists only some. Firewalls come and go, and then the network is repaired.
fn changing_network(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let node_count = if seed.is_multiple_of(4) { 3 } else { 2 };
    let host_count = if seed.is_multiple_of(5) { node_count } else { 2 * node_count - 1 };
    let mut world = World::new(seed, node_count, host_count, mutant);
    world.unlisted_hosts = (world.random.random_range(node_count..=host_count)..host_count).collect();
    world.shake(true);
    world.firewalls.clear();
    world.start_all();
    let serves = world.settle();
    check(world.founder_count <= 1, "two founders")?;
    check(serves, "no cluster serves")
}

/// All but one host are replaced, by as many as the token is for. The new hosts hear of the cluster, and restart after the survivor is gone.
fn replacements(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut world = World::new(seed, 2, 3, mutant);
    world.hosts[0].disk = Disk::Used(Vec::new());
    world.distant_host = Some(0);
    world.start_all();
    while world.hosts.iter().any(|host| matches!(host.disk, Disk::Voting(..))) {
        world.step(0.0);
    }
    (0..3).for_each(|at| world.cut_power(at));
    (1..3).for_each(|at| world.start(at));
    (0..500).for_each(|_| world.step(0.0));
    check(world.founder_count == 0, "a used token has formed a cluster")
}

/// Seven hosts start at once with a token for three.
fn extra_hosts(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut world = World::new(seed, 3, 7, mutant);
    world.start_all();
    let serves = world.settle();
    (0..500).for_each(|_| world.step(0.0));
    check(world.founder_count <= 1, "two founders")?;
    check(serves, "no cluster serves")
}

/// Four or five hosts have a token for three, and discovery lists three. Two are cut off from the others, and later the network is repaired.
fn divided_extra_hosts(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let host_count = if seed.is_multiple_of(2) { 4 } else { 5 };
    let mut world = World::new(seed, 3, host_count, mutant);
    world.unlisted_hosts = (3..host_count).collect();
    world.divide(2);
    world.start_all();
    (0..3_000).for_each(|_| world.step(0.0));
    world.firewalls.clear();
    let serves = world.settle();
    check(world.founder_count <= 1, "two founders")?;
    check(serves, "no cluster serves")
}

/// Three hosts have a token for two. Two of them elect a founder and lose their power. The supporter returns beside the third host.
fn supporter_meets_spare_host(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut world = World::new(seed, 2, 3, mutant);
    (0..2).for_each(|at| world.start(at));
    while world.founder_count == 0 {
        world.step(0.0);
    }
    let supporter = usize::from(world.hosts[0].disk == Disk::Founder);
    (0..2).for_each(|at| world.cut_power(at));
    [supporter, 2].into_iter().for_each(|at| world.start(at));
    (0..1_000).for_each(|_| world.step(0.0));
    check(world.founder_count == 1, "two founders")
}

/// Four hosts have a token for three, and each reaches only its two neighbours. So two candidates may never meet.
fn ring_of_hosts(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut world = World::new(seed, 3, 4, mutant);
    world.firewalls.extend([(0, 2), (2, 0), (1, 3), (3, 1)]);
    world.start_all();
    let serves = world.settle();
    check(world.founder_count <= 1, "two founders")?;
    check(serves, "no cluster serves")
}

#[test]
fn at_most_one_founder_is_elected_and_its_cluster_serves_once_the_nodes_of_the_token_reach_each_other() {
    let scenarios: [(&str, Scenario, u64); 7] = [
        ("lasting mistakes", lasting_mistakes, 300),
        ("changing network", changing_network, 150),
        ("replacements", replacements, 10),
        ("extra hosts", extra_hosts, 20),
        ("divided extra hosts", divided_extra_hosts, 20),
        ("supporter meets spare host", supporter_meets_spare_host, 10),
        ("ring of hosts", ring_of_hosts, 50),
    ];
    let factor = std::env::var("KONSUL_TEST_SEED_FACTOR").map_or(1, |factor| factor.parse().unwrap());
    for (name, scenario, seeds) in scenarios {
        for seed in 0..seeds * factor {
            assert_eq!(scenario(seed, None), Ok(()), "{name}, seed {seed}");
        }
    }
}

#[test]
fn two_clusters_need_twice_the_hosts_of_the_token() {
    for host_count in 3..=6 {
        for first_count in 1..host_count {
            let mut world = World::new(1, 3, host_count, None);
            world.divide(first_count);
            world.start_all();
            (0..5_000).for_each(|_| world.step(0.0));
            let expected = usize::from(first_count >= 3) + usize::from(host_count - first_count >= 3);
            assert_eq!(world.founder_count, expected, "{first_count} of {host_count} hosts are cut off");
        }
    }
}

#[test]
fn the_simulation_catches_a_mutant_of_each_rule() {
    let table: [(Mutant, Scenario); 11] = [
        (Mutant::MajorityElects, divided_extra_hosts),
        (Mutant::ForgetsVote, supporter_meets_spare_host),
        (Mutant::IgnoresTerms, changing_network),
        (Mutant::LeavesSilentCandidate, changing_network),
        (Mutant::NeverReleased, changing_network),
        (Mutant::IgnoresFirewalls, lasting_mistakes),
        (Mutant::NeverYields, ring_of_hosts),
        (Mutant::LearnsNoAddresses, lasting_mistakes),
        (Mutant::ForgetsUsedToken, replacements),
        (Mutant::DecidesEarly, replacements),
        (Mutant::IgnoresExtraHosts, extra_hosts),
    ];
    let mut survivors = Vec::new();
    for (mutant, scenario) in table {
        match (0..SEEDS_MAX).find_map(|seed| Some((seed, scenario(seed, Some(mutant)).err()?))) {
            Some((seed, fault)) => println!("{mutant:?}: {fault}, with seed {seed}"),
            None => survivors.push(mutant),
        }
    }
    assert_eq!(survivors, []);
}
