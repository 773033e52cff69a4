//! `konsulctl notify` on every server of a cluster: a webhook gets each message once, whatever happens to servers and to the webhook.

use crate::faults::backup_jobs::{FOLLOW, Host, wait_problems};
use crate::support::agents::register;
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, ctl, konsulctl, wait_until};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Part of the address, which no log and no command line may contain.
pub(super) const SECRET: &str = "xyzzy-secret";
/// How long a problem must last. A restart takes less.
const NOTIFY_DELAY: &str = "8s";

/// A receiver of messages.
pub(super) struct Webhook {
    address: SocketAddr,
    pub(super) received: Arc<Mutex<Vec<Value>>>,
    pub(super) is_up: Arc<AtomicBool>,
    /// The status of its responses while it is not up.
    pub(super) failure_status: Arc<AtomicU16>,
    refused: Arc<AtomicUsize>,
}

impl Webhook {
    pub(super) fn start() -> Webhook {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let webhook = Webhook {
            address: listener.local_addr().unwrap(),
            received: Arc::default(),
            is_up: Arc::new(AtomicBool::new(true)),
            failure_status: Arc::new(AtomicU16::new(503)),
            refused: Arc::default(),
        };
        let (received, is_up) = (Arc::clone(&webhook.received), Arc::clone(&webhook.is_up));
        let refused = Arc::clone(&webhook.refused);
        let failure_status = Arc::clone(&webhook.failure_status);
        // The thread ends with the process of the tests.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let (path, body) = request(&stream);
                let status = if is_up.load(Ordering::Relaxed) {
                    received.lock().unwrap().push(serde_json::from_slice(&body).unwrap());
                    200
                } else {
                    refused.fetch_add(1, Ordering::Relaxed);
                    failure_status.load(Ordering::Relaxed)
                };
                write!(stream, "HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{path}", path.len()).unwrap();
            }
        });
        webhook
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}/hook/{SECRET}", self.address)
    }

    fn command(&self, node: &Node) -> Command {
        let mut command = Command::new(ctl::konsulctl());
        command.args(["--server", &konsulctl::admin_socket(node), "notify"]).stdin(Stdio::null());
        command.env("KONSUL_NOTIFY_TO", self.url()).env("KONSUL_NOTIFY_AFTER", NOTIFY_DELAY);
        command
    }

    /// Returns what the messages announce, such as `failed service/web`. A message that belongs to no problem is its text.
    fn announced(&self) -> Vec<String> {
        let received = self.received.lock().unwrap();
        let of = |message: &Value| -> Vec<String> {
            let items = ["failed", "ended"].into_iter().flat_map(|what| {
                let items = message[what].as_array().unwrap().iter();
                items.map(move |item| format!("{what} {}", item["id"].as_str().unwrap()))
            });
            let items: Vec<String> = items.collect();
            if items.is_empty() { vec![message["text"].as_str().unwrap().to_owned()] } else { items }
        };
        received.iter().flat_map(of).collect()
    }

    /// Waits until exactly these were announced since the last call, in any order if they belong to one moment. Returns the texts.
    #[track_caller]
    fn wait(&self, expected: &[&str]) -> String {
        wait_until(&format!("{expected:?} is announced"), || {
            let mut announced = self.announced();
            announced.sort_unstable();
            ensure(announced == expected, format!("{announced:?}"))
        });
        let received = std::mem::take(&mut *self.received.lock().unwrap());
        received.iter().map(|message| message["text"].as_str().unwrap()).collect::<Vec<_>>().join("\n")
    }
}

/// Reads a request. Returns its path and its body.
fn request(stream: &TcpStream) -> (String, Vec<u8>) {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head).unwrap() > 2 {}
    let length = head.lines().find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap()];
    reader.read_exact(&mut body).unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body)
}

/// The service of one host.
struct Notifier {
    child: Child,
    log: PathBuf,
}

impl Notifier {
    fn start(cluster: &Cluster, node: &Node, webhook: &Webhook) -> Notifier {
        let log = cluster.dir.join(format!("{}.notify.log", node.name));
        let mut command = webhook.command(node);
        Notifier { child: command.stderr(File::create(&log).unwrap()).spawn().unwrap(), log }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Reports the result of the check of a service, given by its id.
fn report(host: &Node, service: &str, result: &str) {
    let reply = send_as(host, "", &format!("PUT /v1/agent/check/{result}/service:{service}"), "");
    assert_eq!(reply.status, 200, "{reply}");
}

#[test]
fn every_failure_and_its_recovery_are_notified_once() {
    let cluster = Cluster::start(3);
    let webhook = Webhook::start();
    // The host of the leader has no receiver at first, so another one sends the messages.
    let leader = cluster.leader();
    let others = cluster.followers().into_iter().map(|at| &cluster.nodes[at]);
    let mut notifiers: Vec<Notifier> = others.map(|node| Notifier::start(&cluster, node, &webhook)).collect();

    // A restart as planned is no message.
    let restarted = &cluster.nodes[cluster.followers()[0]];
    restarted.terminate();
    restarted.start();
    cluster.wait_healthy();

    let host = &cluster.nodes[cluster.followers()[1]];
    register(host, &json!({ "Name": "web", "Check": { "TTL": "10m", "Status": "passing" } }));
    report(host, "web", "fail");
    webhook.wait(&["failed service/web"]);
    notifiers.insert(leader, Notifier::start(&cluster, &cluster.nodes[leader], &webhook));
    report(host, "web", "pass");
    webhook.wait(&["ended service/web"]);

    // Messages wait while the webhook is down.
    webhook.is_up.store(false, Ordering::Relaxed);
    report(host, "web", "fail");
    wait_until("the webhook refuses a message", || {
        ensure(webhook.refused.load(Ordering::Relaxed) > 1, "it was not asked twice")
    });
    report(host, "web", "pass");
    wait_until("two messages wait", || {
        let record: Value = serde_json::from_str(&konsulctl::run_ok(host, "kv get konsul/notifications")).unwrap();
        ensure(record["queue"].as_array().is_some_and(|queue| queue.len() == 2), record.to_string())
    });
    webhook.is_up.store(true, Ordering::Relaxed);
    wait_until("both messages arrive in order", || {
        let announced = webhook.announced();
        ensure(announced == ["failed service/web", "ended service/web"], format!("{announced:?}"))
    });
    webhook.received.lock().unwrap().clear();
    assert_eq!(send_as(host, "", "PUT /v1/agent/service/deregister/web", "").status, 200);

    // The leader dies together with its host, and another host continues.
    let leader = cluster.leader();
    let name = &cluster.nodes[leader].name;
    cluster.nodes[leader].kill9();
    let dead = notifiers.remove(leader);
    let log = fs::read_to_string(&dead.log).unwrap();
    drop(dead);
    let text = webhook.wait(&[&format!("failed member/{name}")]);
    assert!(text.contains(&format!("{name} does not answer: the next failure stops the cluster since ")), "{text}");
    assert!(text.ends_with("\nhttp://localhost:8500/ui/runbooks/node-down.md"), "{text}");
    cluster.nodes[leader].start();
    webhook.wait(&[&format!("ended member/{name}")]);

    let logs = notifiers.iter().map(|notifier| fs::read_to_string(&notifier.log).unwrap());
    let logs: String = logs.chain([log]).collect();
    assert!(logs.contains("sent: ") && logs.contains("503") && !logs.contains(SECRET), "{logs}");
    for notifier in &notifiers {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", notifier.child.id())).unwrap();
        assert!(line.contains("notify") && !line.contains(SECRET), "{line}");
    }
    assert_eq!(webhook.announced(), [""; 0]);
}

#[test]
fn the_notifier_reports_an_unwritable_backup_destination() {
    let cluster = Cluster::start(1);
    let (node, webhook) = (&cluster.nodes[0], Webhook::start());
    let settings = format!("KONSUL_NOTIFY_TO=http://{}/hook\nKONSUL_NOTIFY_AFTER=1s", webhook.address);
    let host = Host::new(&cluster, node, &settings);
    let _services = [host.start("notify"), host.start(FOLLOW)];
    wait_until("there is an archive", || ensure(host.files().iter().any(|file| file.ends_with(".kbs")), "none"));
    host.break_destination();
    konsulctl::run_ok(node, "kv put color blue");
    let id = format!("backup-log/{}", node.name);
    assert_eq!(wait_problems(node, &[&id]).headline, format!("The log is not archived on {}", node.name));
    webhook.wait(&[&format!("failed {id}")]);
    host.repair_destination();
    webhook.wait(&[&format!("ended {id}")]);
}

#[test]
fn notifications_name_a_service_that_goes_from_degraded_to_down_and_a_dead_server() {
    let cluster = Cluster::start(1);
    let (node, webhook) = (&cluster.nodes[0], Webhook::start());
    let name = &node.name;
    let _notifier = Notifier::start(&cluster, node, &webhook);
    let services = ["web", "web2"];
    for id in services {
        register(node, &json!({ "Name": "web", "ID": id, "Check": { "TTL": "10m", "Status": "passing" } }));
    }
    let wait = |what: &str, beginning: &str| {
        let text = webhook.wait(&[what]);
        assert!(text.starts_with(beginning), "{text}");
    };
    report(node, "web", "fail");
    wait("failed service/web", &format!("dc1: warning: web fails on {name}, and 1 of 2 instances work since "));
    report(node, "web2", "fail");
    wait("failed service/web", &format!("dc1: critical: web is down on {name} since "));
    services.iter().for_each(|id| report(node, id, "pass"));
    wait("ended service/web", "dc1: web works again after ");
    let overview = node.get("/v1/cluster/problems").unwrap();
    assert!(overview.status == 200 && !overview.text().contains("konsul/notifications"), "{overview}");

    node.kill9();
    let silence = format!("the Konsul server on {name} does not answer");
    wait(&format!("failed outage/{name}"), &format!("dc1: critical: {silence}"));
    node.start();
    wait(&format!("ended outage/{name}"), "dc1: ended after ");
}

#[test]
fn removal_or_maintenance_is_not_announced_as_a_recovery() {
    let cluster = Cluster::start(1);
    let (node, webhook) = (&cluster.nodes[0], Webhook::start());
    for (name, id, status) in
        [("a", "a", "critical"), ("b", "b", "critical"), ("c", "c", "critical"), ("c", "c2", "passing")]
    {
        register(node, &json!({ "Name": name, "ID": id, "Check": { "TTL": "10m", "Status": status } }));
    }
    let _notifier = Notifier::start(&cluster, node, &webhook);
    webhook.wait(&["failed service/a", "failed service/b", "failed service/c"]);
    for route in ["service/deregister/a", "check/deregister/service:b", "service/maintenance/c?enable=true"] {
        assert_eq!(send_as(node, "", &format!("PUT /v1/agent/{route}"), "").status, 200);
    }
    let text = webhook.wait(&["ended service/a", "ended service/b", "ended service/c"]);
    for expected in ["a was deregistered", "check of b was removed", "c still fails"] {
        assert!(text.contains(expected) && !text.contains("works again"), "{text}");
    }
}

#[test]
fn connected_hosts_announce_a_lost_leader_only_once() {
    let cluster = Cluster::start(5);
    let webhook = Webhook::start();
    let (alive, dead) = cluster.nodes.split_at(2);
    let _notifiers: Vec<Notifier> = alive.iter().map(|node| Notifier::start(&cluster, node, &webhook)).collect();
    dead.iter().for_each(Node::kill9);
    let wait = |beginning: &str| {
        wait_until(&format!("{beginning:?} is announced"), || {
            let announced = webhook.announced();
            ensure(announced.last().is_some_and(|text| text.starts_with(beginning)), format!("{announced:?}"))
        });
    };
    wait("failed outage/");
    dead.iter().for_each(Node::start);
    wait("ended outage/");
    let announced = webhook.announced();
    assert_eq!(announced.len(), 2, "{announced:?}");
    assert_eq!(announced[0].strip_prefix("failed "), announced[1].strip_prefix("ended "));
    let received = webhook.received.lock().unwrap();
    assert!(received[0].to_string().contains("reaches only 2 of 5 members"), "{}", received[0]);
}

#[test]
fn a_test_message_shows_the_response_of_the_receiver_without_its_address() {
    let cluster = Cluster::start(1);
    let webhook = Webhook::start();
    let test = || -> (Option<i32>, String) {
        let Output { status, stdout, stderr } = webhook.command(&cluster.nodes[0]).arg("--test").output().unwrap();
        (status.code(), String::from_utf8([stdout, stderr].concat()).unwrap())
    };
    let (code, text) = test();
    let note = "Note: this command sends the message itself, so konsul-notify.service is not tested";
    assert_eq!((code, text), (Some(0), format!("the receiver answers 200 OK: /hook/…\n{note}\n")));
    let announced = webhook.announced();
    assert!(announced.len() == 1 && announced[0].starts_with("dc1: a test message of Konsul on "), "{announced:?}");
    webhook.is_up.store(false, Ordering::Relaxed);
    let (code, text) = test();
    assert!(code == Some(1) && text.contains("503 Service Unavailable") && !text.contains(SECRET), "{text}");
}
