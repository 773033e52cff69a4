//! The jobs for backups, run by hand and as their units run them. Each host has its settings in the environment of its commands, so that
//! it can have a directory of its own. `settings` tests those that the cluster stores.

mod damages;
mod destinations;
mod drills;
mod losses;
mod months;

use crate::support::archives::put;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, ctl, konsulctl, wait_until};
use konsul_api::problems::Problems;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// The host of a node, with its settings and its backup destination.
pub(crate) struct Host<'n> {
    node: &'n Node,
    dir: PathBuf,
}

/// A command that runs until this value is dropped.
pub(crate) struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl<'n> Host<'n> {
    pub(crate) fn new(cluster: &Cluster, node: &'n Node, settings: &str) -> Host<'n> {
        let host = Host { node, dir: cluster.dir.join(format!("{}.host", node.name)) };
        fs::create_dir_all(host.destination()).unwrap();
        host.configure(settings);
        host
    }

    pub(crate) fn configure(&self, settings: &str) {
        self.write_settings(&format!("KONSUL_BACKUP_TO = '{}'\n{settings}\n", self.destination().display()));
    }

    fn write_settings(&self, text: &str) {
        fs::write(self.dir.join("environment"), text).unwrap();
        // This makes it a host with the package.
        fs::OpenOptions::new().append(true).create(true).open(self.dir.join("backup.conf")).unwrap();
    }

    fn destination(&self) -> PathBuf {
        self.dir.join("backups")
    }

    /// Stores the destination in the cluster, because the doctor looks only at that one.
    fn store_destination(&self) {
        let _service = self.start("settings serve");
        let line = format!("settings set backup.to={} backup.recipient=none", self.destination().display());
        wait_until("the destination is stored", || {
            let output = self.run(&line);
            ensure(output.status.success(), format!("{output:?}"))
        });
    }

    /// Replaces the destination by a file, in which not even root can create anything.
    pub(crate) fn break_destination(&self) {
        fs::rename(self.destination(), self.dir.join("away")).unwrap();
        // A job that runs may have created the directory again.
        wait_until("a file replaces the destination", || {
            drop(fs::remove_dir_all(self.destination()));
            fs::write(self.destination(), "").map_err(|error| error.to_string())
        });
    }

    pub(crate) fn repair_destination(&self) {
        fs::remove_file(self.destination()).unwrap();
        wait_until("the directory is back", || {
            drop(fs::remove_dir_all(self.destination()));
            fs::rename(self.dir.join("away"), self.destination()).map_err(|error| error.to_string())
        });
    }

    /// `TO` in the line stands for the destination.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(ctl::konsulctl());
        let word = |word: &str| if word == "TO" { self.destination() } else { word.into() };
        command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(self.node)).args(line.split(' ').map(word));
        command.env("CREDENTIALS_DIRECTORY", &self.dir).env("RUNTIME_DIRECTORY", &self.dir);
        let variables = fs::read_to_string(self.dir.join("environment")).unwrap();
        for (name, value) in variables.lines().filter_map(|line| line.split_once('=')) {
            command.env(name.trim(), value.trim().trim_matches(['\'', '"']));
        }
        command.env("KONSUL_STORAGE_DATA_DIR", &self.node.data_dir);
        command.env("XDG_STATE_HOME", &self.dir).current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    pub(crate) fn start(&self, line: &str) -> KillOnDrop {
        KillOnDrop(self.command(line).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.run_ok("--json snapshot status")).unwrap()
    }

    pub(crate) fn files(&self) -> Vec<String> {
        files_below(&self.destination())
    }
}

fn files_below(dir: &Path) -> Vec<String> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path.display().to_string()] }).collect()
}

/// Returns the variables for the simulated S3 that has printed this at its start.
fn bucket_settings(started: &Value) -> String {
    format!(
        "AWS_REGION=us-east-1\nAWS_ENDPOINT_URL={}\nAWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}\n",
        started["endpoint"], started["access_key_id"], started["secret_access_key"]
    )
}

pub(crate) const FOLLOW: &str = "snapshot follow --scheduled --every 1s --to TO";
const ACCEPT_MISSING: &str = "snapshot backup --allow-missing-backups";
const LACKS_BACKUP: &str = "lacks the backup that";
const SAVE: &str = "snapshot save --scheduled --report --to TO";
const VERIFY: &str = "snapshot verify --scheduled --report --newest TO";

/// Waits until the node lists exactly these problems with backups.
#[track_caller]
pub(crate) fn wait_problems(node: &Node, expected: &[&str]) -> Problems {
    wait_until(&format!("the problems are {expected:?}"), || {
        let found: Problems = node.get("/v1/cluster/problems").unwrap().json();
        let ids = found.problems.iter().map(|problem| problem.id.as_str()).filter(|id| id.starts_with("backup"));
        let ids: Vec<&str> = ids.collect();
        ensure(ids == expected, format!("{:?}", found.problems)).map(|()| found.clone())
    })
}

/// Creates a private key, and returns its recipient.
pub(crate) fn new_key(file: &Path) -> String {
    let made = String::from_utf8(Command::new("age-keygen").arg("-o").arg(file).output().unwrap().stderr).unwrap();
    made.trim().rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn a_manual_backup_has_no_side_effects_stays_encrypted_and_can_be_restored() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let host = Host::new(&cluster, node, "");
    host.run_ok("snapshot follow --scheduled --once --to TO");
    host.configure(&format!("KONSUL_BACKUP_OPTIONS=--recipient {}", new_key(&host.dir.join("key"))));
    host.run_ok(SAVE);
    host.run_ok("snapshot follow --scheduled --once --to TO");
    host.run_ok("snapshot report saved --service-result timeout");

    let before = host.status();
    assert_eq!(before["saved"]["destination"], before["destination"]);
    put(node, "color", "blue");
    fs::create_dir(host.dir.join("mine")).unwrap();
    assert!(host.run_ok("snapshot backup --to mine").contains(".kbs.age"));
    assert!(!host.run_ok("snapshot save --scheduled --report --no-encryption --to plain").contains(".kbs.age"));
    host.run_ok("snapshot verify --scheduled --report --newest mine --identity key");
    let after = host.status();
    for member in ["saved", "verified", "on_shelf", "failures", "destination", "restorable"] {
        assert_eq!(before[member], after[member], "{member}");
    }
    wait_problems(node, &[&format!("backup-saved/{}", node.name)]);
    host.run_ok("snapshot restore TO --dry-run --identity key");
    assert_eq!(host.run("snapshot restore TO --dry-run").status.code(), Some(3), "no key of the host opens a backup");

    put(node, "color", "red");
    for place in ["TO", "mine"] {
        let tested: Value =
            serde_json::from_str(&host.run_ok(&format!("--json snapshot verify --scheduled --newest {place}")))
                .unwrap();
        assert!(
            tested["archive"]["index"].is_u64() && tested["took_ms"].is_u64() && tested["digest"].is_string(),
            "{tested}"
        );
    }
    host.run_ok("snapshot restore mine --yes");
    assert_eq!(konsulctl::run_ok(node, "kv get color"), "blue");

    // A user without the admin socket cannot know the settings. Not even root can read a directory as a file.
    host.write_settings("");
    fs::remove_file(host.dir.join("backup.conf")).unwrap();
    fs::create_dir(host.dir.join("backup.conf")).unwrap();
    let as_user = |line: &str| {
        let output = host.run(&format!("--server http://{} {line}", node.http));
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(as_user("snapshot backup --dry-run").contains("may not read the settings"));
    assert!(as_user("snapshot backup --to TO").contains("not encrypted"));
}

#[test]
fn secured_backups_are_encrypted_tested_without_the_key_and_restored_on_an_empty_host() {
    let cluster = Cluster::start_static(1);
    let node = &cluster.nodes[0];
    let key = cluster.dir.join("key.txt");
    let recipient = new_key(&key);
    let host = Host::new(&cluster, node, &format!("KONSUL_BACKUP_OPTIONS=--recipient {recipient}"));
    put(node, "db/password", "first");
    assert!(host.run_ok("snapshot backup").contains("verified by a test restore, and encrypted"));
    assert!(host.run_ok("snapshot list").contains(".kbs.age"));

    host.run_ok(SAVE);
    let before = host.status()["verified"]["index"].as_u64().unwrap();
    host.run_ok(VERIFY);
    assert!(host.status()["verified"]["index"].as_u64().unwrap() > before, "the weekly test needs no key");
    put(node, "db/password", "second");
    host.run_ok("snapshot follow --once --to TO");
    let files = host.files();
    assert!(files.len() > 3 && files.iter().all(|file| file.ends_with(".age")), "{files:?}");

    // The end of the log is damaged, or encrypted for another key.
    let last = files.iter().filter(|file| file.contains(".kls")).max().unwrap();
    let whole = fs::read(last).unwrap();
    fs::write(last, &whole[..whole.len() - 1]).unwrap();
    for line in [VERIFY, "snapshot restore TO --yes"] {
        let output = host.run(&format!("{line} --identity {}", key.display()));
        let why = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(4) && why.contains("--at-index"), "{line}: {output:?}");
    }
    fs::write(last, whole).unwrap();

    host.configure(&format!("KONSUL_BACKUP_OPTIONS=--recipients {recipient}"));
    for line in ["snapshot backup", "snapshot follow --once --to TO"] {
        assert_eq!(host.run(line).status.code(), Some(3), "{line}");
    }
    assert_eq!(host.files().len(), files.len());

    node.kill9();
    node.wipe();
    host.run_ok(&format!(
        "snapshot restore TO --empty-host --identity {} --config {}",
        key.display(),
        node.config.display()
    ));
    node.start();
    cluster.wait_healthy();
    assert_eq!(konsulctl::run_ok(node, "kv get db/password"), "second");
}

#[test]
fn after_a_change_of_the_recipient_the_new_key_alone_restores_the_newest_state() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let host = Host::new(&cluster, node, "");
    for key in ["former", "new"] {
        host.configure(&format!("KONSUL_BACKUP_OPTIONS=--recipient {}", new_key(&host.dir.join(key))));
        for value in ["1", "2"] {
            put(node, key, value);
            host.run_ok("snapshot follow --scheduled --once --to TO");
        }
    }
    assert_eq!(host.files().iter().filter(|file| file.contains(".kbs")).count(), 2, "one for each key");
    let plan = host.run_ok("snapshot restore TO --dry-run --identity new");
    assert!(plan.contains("with 2 keys from the backup; nothing was changed"), "{plan}");

    // A pipe can be read only once, and this restore decrypts an archive and a segment.
    let mut writer = Command::new("cat").arg(host.dir.join("new")).stdout(Stdio::piped()).spawn().unwrap();
    let mut restore = host.command("snapshot restore TO --dry-run --identity /dev/stdin");
    let output = restore.stdin(writer.stdout.take().unwrap()).output().unwrap();
    assert!(writer.wait().unwrap().success() && output.status.success(), "{output:?}");
}

#[test]
fn a_failed_backup_job_and_an_ignored_config_line_are_problems_until_corrected() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [saved, settings, verified] =
        ["saved", "settings", "verified"].map(|job| format!("backup-{job}/{}", node.name));
    let host = Host::new(&cluster, node, "");
    fs::write(host.dir.join("backup.conf"), "\nexport TMPDIR=/var/tmp").unwrap();
    host.break_destination();
    for (line, is_failure) in
        [("snapshot backup --to absent", false), ("snapshot backup --dry-run", false), ("snapshot backup", true)]
    {
        assert_eq!(host.run(line).status.code(), Some(3), "{line}");
        assert_eq!(host.run_ok("snapshot status").contains("is not a directory"), is_failure, "{line}");
    }
    assert_eq!(host.run(SAVE).status.code(), Some(1));
    // The end of the unit adds nothing to a failure that the command has reported, and a backup into a single file does not end it.
    host.run_ok("snapshot report saved --service-result exit-code");
    host.run_ok("snapshot save --report single.kbs");
    let found = wait_problems(node, &[&saved, &settings]);
    assert_eq!(found.headline, format!("The backup on {} has failed, and 1 more problem", node.name));
    assert!(found.problems[0].explanation.cause.contains("backups"), "{found:?}");
    assert!(found.problems[1].explanation.cause.contains("backup.conf: line 2 has no effect"), "{found:?}");

    host.repair_destination();
    fs::write(host.dir.join("backup.conf"), "").unwrap();
    host.run_ok(SAVE);
    host.run_ok("snapshot report verified --service-result success");
    wait_problems(node, &[]);
    host.run_ok("snapshot report verified --service-result timeout");
    let step = wait_problems(node, &[&verified]).problems.remove(0).explanation.step;
    assert!(step.host.is_empty() && step.advice.ends_with("on each server"), "{step:?}");
    host.run_ok(VERIFY);
    wait_problems(node, &[]);
    host.run_ok("snapshot report log --service-result exit-code");
    assert!(host.run_ok("snapshot status").contains(&format!("log on {}, since ", node.name)));
    host.run_ok("snapshot report log --resolved");
    wait_problems(node, &[]);
}

#[test]
fn a_follower_keeps_its_own_backups_and_reports_their_status() {
    let cluster = Cluster::start(3);
    let leader = Host::new(&cluster, &cluster.nodes[cluster.leader()], "");
    let second = Host::new(&cluster, &cluster.nodes[cluster.followers()[0]], "");
    second.configure("KONSUL_BACKUP_OWN_COPY=yes");
    second.break_destination();
    assert!(!second.run(SAVE).status.success());
    leader.run_ok(SAVE);
    wait_problems(leader.node, &[&format!("backup-saved/{}", second.node.name)]);

    second.repair_destination();
    second.run_ok(SAVE);
    wait_problems(leader.node, &[]);
    put(leader.node, "after", "the archive");
    wait_until("the second host has the write in its log", || {
        second.run_ok("snapshot follow --scheduled --once --to TO");
        ensure(second.files().iter().any(|file| file.ends_with(".kls")), "it has no segment")
    });
    for host in [&leader, &second] {
        assert!(host.run_ok(VERIFY).contains("Test restore succeeded"), "{}", host.node.name);
    }
    assert_eq!(leader.run("snapshot verify --scheduled --newest absent").status.code(), Some(4));

    fs::remove_dir_all(second.destination()).unwrap();
    assert_eq!(second.run(SAVE).status.code(), Some(7), "its earlier backups are gone");
    second.run_ok("snapshot backup --allow-missing-backups");
    wait_problems(leader.node, &[]);
}
