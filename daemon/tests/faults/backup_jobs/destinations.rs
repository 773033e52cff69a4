//! Destinations that are not what their name says, as a directory and as a bucket. The jobs run as their units run them.

use super::{
    ACCEPT_MISSING, FOLLOW, Host, KillOnDrop, LACKS_BACKUP, SAVE, VERIFY, bucket_settings, files_below, wait_problems,
};
use crate::discovery::moto::Moto;
use crate::support::archives::put;
use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Options, mount, skip, wait_until};
use konsul_api::problems::Problems;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Each host has its own working directory, so this name leads to the share only on a host that has a link there.
const DIRECTORY: &str = "/proc/self/cwd/backups";
const BUCKET: &str = "s3://backups/konsul";

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The name leads to another disk or store on one server, which has never saved a backup and becomes the leader.
    ElsewhereOnOneServer,
    /// The same on all servers, while the leader archives the log.
    NotMounted,
    Emptied,
    /// The copy is older than the last backup.
    OlderCopy,
    /// The copy lacks only the end of the log.
    RecentCopy,
    NearlyFull,
    /// A second cluster keeps only one archive there, and no log.
    SharedWithOtherCluster,
}

/// Each fault, and words of the problem that it causes. Without a problem, the destination has every write.
const TABLE: [(Fault, Option<&str>); 7] = [
    (Fault::ElsewhereOnOneServer, Some(LACKS_BACKUP)),
    (Fault::NotMounted, Some(LACKS_BACKUP)),
    (Fault::Emptied, Some(LACKS_BACKUP)),
    (Fault::OlderCopy, Some(LACKS_BACKUP)),
    (Fault::RecentCopy, None),
    (Fault::NearlyFull, Some(" full")),
    (Fault::SharedWithOtherCluster, None),
];

enum Store {
    Share(PathBuf),
    /// The right store, and another one with a bucket of the same name.
    Buckets(Box<[Moto<Value>; 2]>),
}

impl Store {
    fn name(&self) -> &'static str {
        if matches!(self, Store::Share(_)) { DIRECTORY } else { BUCKET }
    }

    /// Lets the name lead to the right destination on this host, or to another one.
    fn attach(&self, host: &Host<'_>, is_right: bool) {
        let mut settings = format!("KONSUL_BACKUP_TO={}\n", self.name());
        match self {
            Store::Buckets(stores) => settings += &bucket_settings(&stores[usize::from(!is_right)].startup_info),
            Store::Share(share) => {
                let local = host.dir.join("local");
                fs::create_dir_all(&local).unwrap();
                symlink(if is_right { share } else { &local }, host.dir.join("link")).unwrap();
                fs::rename(host.dir.join("link"), host.destination()).unwrap();
            }
        }
        host.write_settings(&settings);
    }

    fn new_host<'c>(&self, cluster: &'c Cluster, n: usize) -> Host<'c> {
        let host = Host::new(cluster, &cluster.nodes[n], "");
        fs::remove_dir(host.destination()).unwrap();
        self.attach(&host, true);
        host
    }

    /// Returns the archives and segments whose names contain `part`.
    fn files(&mut self, part: &str) -> BTreeSet<String> {
        let all = match self {
            Store::Share(share) => files_below(share),
            Store::Buckets(stores) => {
                let objects: BTreeMap<String, u64> = serde_json::from_str(&stores[0].send_command("list")).unwrap();
                objects.into_keys().collect()
            }
        };
        all.into_iter()
            .filter(|file| (file.ends_with(".kbs") || file.ends_with(".kls")) && file.contains(part))
            .collect()
    }

    fn revert_to(&mut self, copy: &BTreeSet<String>) {
        for file in self.files("").difference(copy) {
            match self {
                Store::Share(_) => fs::remove_file(file).unwrap(),
                Store::Buckets(stores) => drop(stores[0].send_command(&format!("delete {file}"))),
            }
        }
    }

    fn set_full(&mut self, is_full: bool) {
        match self {
            Store::Share(share) if is_full => fs::write(share.join("filler"), vec![1; 80 << 20]).unwrap(),
            Store::Share(share) => fs::remove_file(share.join("filler")).unwrap(),
            Store::Buckets(stores) => drop(stores[0].send_command(if is_full { "fill" } else { "free" })),
        }
    }
}

struct Site<'c> {
    cluster: &'c Cluster,
    store: Store,
    hosts: Vec<Host<'c>>,
    archivers: Vec<KillOnDrop>,
}

impl<'c> Site<'c> {
    fn start(cluster: &'c Cluster, store: Store) -> Self {
        let hosts = (0..cluster.nodes.len()).map(|n| store.new_host(cluster, n)).collect();
        Site { cluster, store, hosts, archivers: Vec::new() }
    }

    fn line(&self, job: &str) -> String {
        job.replace("TO", self.store.name())
    }

    fn leader(&self) -> &Host<'c> {
        &self.hosts[self.cluster.leader()]
    }

    fn start_archivers(&mut self) {
        self.archivers =
            self.hosts.iter().map(|host| host.start(&self.line(&format!("{FOLLOW} --keep-days 30")))).collect();
    }

    /// The endpoint is in their environment, whereas a mount changes under them.
    fn restart_archivers_of_bucket(&mut self) {
        if matches!(self.store, Store::Buckets(_)) {
            self.archivers.clear();
            self.start_archivers();
        }
    }

    /// Runs the daily backup on the leader, and then on the others. Returns whether it has succeeded.
    fn daily_backup(&self) -> bool {
        let order = std::iter::once(self.cluster.leader()).chain(self.cluster.followers());
        order.map(|n| self.hosts[n].run(&self.line(SAVE))).filter(|output| !output.status.success()).count() == 0
    }

    fn change_leader(&self, to: usize) {
        wait_until("the other server leads", || {
            drop(self.leader().run(&format!("cluster transfer-leadership {}", self.cluster.nodes[to].name)));
            ensure(self.cluster.leader() == to, "another one leads")
        });
    }

    /// Writes a key, and waits until a restore from the leader's destination has it.
    fn write_until_restorable(&self) {
        let leader = self.leader();
        put(leader.node, "count", &rand::random::<u64>().to_string());
        let index = leader.node.get("/v1/kv/count").unwrap().json::<Value>()[0]["ModifyIndex"].as_u64();
        wait_until("a restore has the write", || {
            let output = leader.run(&self.line("--json snapshot restore TO --dry-run"));
            let plan: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            ensure(plan["archive"]["index"].as_u64() >= index, format!("{output:?}"))
        });
    }

    fn has_problem(&self, job: &str, words: &str) -> Result<(), String> {
        let found: Problems = self.leader().node.get("/v1/cluster/problems").unwrap().json();
        let mut of_job = found.problems.iter().filter(|problem| problem.id.starts_with(job));
        ensure(of_job.any(|problem| problem.explanation.cause.contains(words)), format!("{found:?}"))
    }

    fn cause(&mut self, fault: Fault) {
        let copy = self.store.files("");
        match fault {
            Fault::ElsewhereOnOneServer => {
                let next = self.cluster.followers()[0];
                self.store.attach(&self.hosts[next], false);
                self.restart_archivers_of_bucket();
                self.change_leader(next);
            }
            Fault::NotMounted => {
                self.hosts.iter().for_each(|host| self.store.attach(host, false));
                self.restart_archivers_of_bucket();
            }
            Fault::Emptied => self.store.revert_to(&BTreeSet::new()),
            Fault::OlderCopy => {
                assert!(self.daily_backup());
                self.write_until_restorable();
                self.store.revert_to(&copy);
            }
            Fault::RecentCopy => {
                self.write_until_restorable();
                self.store.revert_to(&copy);
            }
            Fault::NearlyFull => self.store.set_full(true),
            Fault::SharedWithOtherCluster => self.run_other_cluster(),
        }
    }

    fn repair(&mut self, fault: Fault) {
        match fault {
            Fault::ElsewhereOnOneServer | Fault::NotMounted => {
                self.hosts.iter().for_each(|host| self.store.attach(host, true));
                self.restart_archivers_of_bucket();
            }
            Fault::Emptied | Fault::OlderCopy => drop(self.leader().run_ok(ACCEPT_MISSING)),
            Fault::NearlyFull => self.store.set_full(false),
            Fault::RecentCopy | Fault::SharedWithOtherCluster => {}
        }
    }

    fn run_other_cluster(&mut self) {
        let cluster = Cluster::start(1);
        let other = self.store.new_host(&cluster, 0);
        let [our_id, its_id] = [self.leader(), &other].map(|host| host.node.status().unwrap().cluster_id);
        let follow = self.line("snapshot follow --scheduled --once --keep-mib 0 --keep-days 0 --to TO");
        let prune = self.line("snapshot prune --scheduled TO --keep-last 1");
        let ours = self.store.files(&our_id);
        for value in ["1", "2"] {
            other.run_ok(&self.line(SAVE));
            put(other.node, "other", value);
            other.run_ok(&follow);
        }
        let its = self.store.files(&its_id);
        other.run_ok(&prune);
        assert!(self.store.files(&our_id).is_superset(&ours));
        assert!(!self.store.files(&its_id).is_superset(&its), "it removes its own files");
        let plan = other.run_ok(&self.line("snapshot restore TO --dry-run"));
        assert!(plan.contains("with 1 key from the backup; nothing was changed"), "{plan}");

        other.run_ok(&self.line(SAVE));
        let its = self.store.files(&its_id);
        self.leader().run_ok(&prune);
        assert_eq!(self.store.files(&its_id), its);
        let listed = self.leader().run(&self.line("snapshot list TO"));
        assert!(String::from_utf8_lossy(&listed.stderr).contains(&its_id), "{listed:?}");
        let remove = |id: &str| self.line(&format!("snapshot prune TO --of-cluster {id} --remove-all"));
        for (line, code) in
            [(remove(&our_id), 3), (remove(&its_id), 2), (remove(&our_id) + " --yes --server unix:///absent", 3)]
        {
            assert_eq!(self.leader().run(&line).status.code(), Some(code), "{line}");
        }
        self.leader().run_ok(&(remove(&its_id) + " --yes"));
        assert!(self.store.files(&its_id).is_empty());
    }

    fn check(&mut self, fault: Fault, problem: Option<&str>) {
        eprintln!("{fault:?}");
        self.cause(fault);
        let files = self.store.files("");
        if let Some(words) = problem {
            put(self.leader().node, "during", "the fault");
            wait_until("the service for the log has a problem", || self.has_problem("backup-log", words));
            // The archive of the first run must not satisfy the second one.
            assert!(!self.daily_backup() && !self.daily_backup());
            self.has_problem("backup-saved", words).unwrap();
            assert!(self.store.files("").is_superset(&files));
        }
        self.repair(fault);
        // This needs no new archive.
        self.write_until_restorable();
        assert!(self.daily_backup());
        wait_problems(self.leader().node, &[]);
    }
}

fn check_table(cluster: &Cluster, store: Store) {
    let mut site = Site::start(cluster, store);
    assert!(site.daily_backup());
    site.start_archivers();
    site.write_until_restorable();
    for (fault, problem) in TABLE {
        site.check(fault, problem);
    }
    site.leader().run_ok(&site.line(VERIFY));
}

#[test]
fn a_directory_has_every_write_or_is_a_problem() {
    // A directory on a local disk does not count as shared.
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    let share = cluster.dir.join("share");
    fs::create_dir(&share).unwrap();
    // This disk is smaller than the reserve for a node, which does not apply to it.
    mount::small_tmpfs(&share);
    check_table(&cluster, Store::Share(share));
}

#[test]
fn a_bucket_has_every_write_or_is_a_problem() {
    let stores = [(); 2].map(|()| Moto::start(include_str!("../../support/s3.py")));
    check_table(&Cluster::start(3), Store::Buckets(Box::new(stores)));
}

#[test]
fn a_local_directory_on_each_host_is_a_problem_only_if_it_lacks_the_backups_of_that_host() {
    let cluster = Cluster::start(3);
    let mut site = Site::start(&cluster, Store::Share(cluster.dir.join("unused")));
    site.hosts.iter().for_each(|host| site.store.attach(host, false));
    site.start_archivers();
    let first = cluster.leader();
    for leader in [first, cluster.followers()[0], first] {
        site.change_leader(leader);
        site.write_until_restorable();
        assert!(site.daily_backup());
    }
    site.leader().run_ok(&site.line(VERIFY));
    wait_problems(site.leader().node, &[]);
    assert!(site.leader().run_ok("snapshot status").contains("each server has only its own backups"));

    site.archivers.clear();
    let second = cluster.followers().into_iter().find(|n| !site.hosts[*n].files().is_empty()).unwrap();
    site.hosts[second].files().iter().for_each(|file| fs::remove_file(file).unwrap());
    site.change_leader(second);
    assert!(!site.daily_backup());
    site.has_problem("backup-saved", LACKS_BACKUP).unwrap();
}

#[test]
fn every_point_in_time_survives_the_loss_of_any_server_and_its_period_goes_with_it() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    let mut site = site_with_forgotten_mount(&cluster, &[0, 1, 2]);
    assert!(site.daily_backup());
    site.start_archivers();
    let mut indexes = Vec::new();
    for leader in [0, 1, 2] {
        site.change_leader(leader);
        put(site.leader().node, "leader", &leader.to_string());
        indexes.push(site.leader().node.get("/v1/kv/leader").unwrap().json::<Value>()[0]["ModifyIndex"].clone());
    }
    for host in &site.hosts {
        for (value, index) in indexes.iter().enumerate() {
            wait_until("each server alone restores each value", || {
                let output = host.run(&site.line(&format!("snapshot get TO leader --raw --at-index {index}")));
                ensure(output.stdout.trim_ascii() == value.to_string().as_bytes(), format!("{output:?}"))
            });
        }
    }

    let [lost, survivor] = [&site.hosts[0], &site.hosts[2]];
    let wait_status = |words: &str, has_period: bool| {
        wait_until(words, || {
            let text = survivor.run_ok("snapshot status");
            ensure(text.contains(words) && text.contains("as last tested") == has_period, text)
        });
    };
    lost.run_ok(&site.line(VERIFY));
    wait_status(&format!("on {}: ", lost.node.name), true);
    assert!(survivor.run_ok("status").contains("only on the servers' own disks"));
    lost.node.kill9();
    wait_status(&format!("on {}: unknown", lost.node.name), false);
    survivor.run_ok(&format!("cluster remove {} --force", lost.node.name));
    wait_until("its period is gone", || ensure(survivor.status()["restorable"].is_null(), "it is still reported"));

    survivor.run_ok(&site.line(VERIFY));
    let tested = survivor.status()["restorable"]["from_index"].as_u64().unwrap();
    survivor.run_ok(&site.line(SAVE));
    survivor.run_ok(&site.line("snapshot prune --scheduled TO --keep-last 1"));
    let status = survivor.status();
    assert!(status["restorable"]["from_index"].as_u64() > Some(tested), "retention shortens the period: {status}");
}

/// Returns a site with a share on a file system that is no disk. The servers in `unmounted` have a disk in its place.
fn site_with_forgotten_mount<'c>(cluster: &'c Cluster, unmounted: &[usize]) -> Site<'c> {
    let share = cluster.dir.join("share");
    fs::create_dir(&share).unwrap();
    mount::small_tmpfs(&share);
    let site = Site::start(cluster, Store::Share(share));
    for host in unmounted.iter().map(|n| &site.hosts[*n]) {
        site.store.attach(host, false);
        mount::ext4_gibibyte(&host.dir.join("local"));
    }
    site
}

#[test]
fn a_share_that_only_the_former_leader_has_ever_mounted_is_a_problem() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    let followers = cluster.followers();
    let site = site_with_forgotten_mount(&cluster, &followers);
    assert!(!site.daily_backup());
    wait_until("the others report it", || site.has_problem("backup-saved", "check the mount"));
    site.change_leader(followers[0]);
    let plan = site.leader().run(&site.line("snapshot restore TO --dry-run"));
    assert!(plan.status.success() && String::from_utf8_lossy(&plan.stderr).contains(LACKS_BACKUP), "{plan:?}");

    site.hosts.iter().for_each(|host| site.store.attach(host, true));
    assert!(site.daily_backup());
    wait_problems(site.leader().node, &[]);
}

#[test]
fn a_share_that_the_leader_has_never_mounted_is_a_problem() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    let mut site = site_with_forgotten_mount(&cluster, &[cluster.leader()]);
    assert!(site.daily_backup());
    site.start_archivers();
    wait_until("a server with the share reports it", || site.has_problem("backup-log", "below the mount point"));

    site.store.attach(site.leader(), true);
    assert!(!site.daily_backup());
    site.has_problem("backup-saved", "below the mount point").unwrap();
    site.leader().run_ok(ACCEPT_MISSING);
    wait_problems(site.leader().node, &[]);
}

#[test]
fn a_server_that_may_not_write_to_the_share_is_a_problem_before_it_leads() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    let share = cluster.dir.join("share");
    let site = site_with_forgotten_mount(&cluster, &[]);
    assert!(site.daily_backup());
    assert!(site.hosts[cluster.followers()[0]].run_ok(&site.line(SAVE)).starts_with("Nothing to do"));
    let _leading = site.leader().start(&site.line(FOLLOW));
    site.write_until_restorable();
    let follower = &site.hosts[cluster.followers()[0]];
    let backups = share.join(follower.node.status().unwrap().cluster_id);
    fs::set_permissions(&backups, fs::Permissions::from_mode(0o500)).unwrap();

    // Without its capabilities, root has only the permissions of the owner.
    let plain = follower.command(&site.line(FOLLOW));
    let mut command = Command::new("setpriv");
    command.args(rustix::process::geteuid().is_root().then_some("--bounding-set=-all"));
    command.arg(plain.get_program()).args(plain.get_args()).current_dir(&follower.dir).stderr(Stdio::null());
    command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let _archiver = KillOnDrop(command.spawn().unwrap());
    wait_until("it reports the fault", || site.has_problem("backup-log", "the same id on all servers"));
    fs::set_permissions(&backups, fs::Permissions::from_mode(0o700)).unwrap();
    wait_problems(follower.node, &[]);
}

#[test]
fn the_daily_backup_has_nothing_to_do_on_a_host_without_a_cluster() {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 1, formation, ..Options::default() });
    let node = &cluster.nodes[0];
    node.start();
    node.wait_joinable();
    let host = Host::new(&cluster, node, "");
    for line in [SAVE, "snapshot prune --scheduled TO --keep-last 1"] {
        let output = host.run(line);
        assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
    }
}
