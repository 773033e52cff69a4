//! When each agent was heard last. No heartbeat enters the log: each server notes the requests of the agents that are
//! connected to it, and reports them to the leader. The leader answers which agents run on copies of a host, and which may do so. Every
//! server refuses the heartbeats of copies, and takes no changes from an agent before it is known to be none.  Knows nothing about: the
//! catalog, HTTP.
//!
//! The reports of a server may fail to reach the leader. So the leader asks all members about an agent before it turns critical.

use super::cloned_hosts::{AgentProcess, HEARTBEAT_TIMEOUT, HostProcesses};
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_replication::clock::{Clock, Timestamp};
use konsul_replication::raft::{Consensus, Peer};
use konsul_state::{DecodeError, Reader, Writer};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// First byte of each report. It distinguishes reports from the requests of other services.
pub const MESSAGE_TAG: u8 = b'a';
const REPORT_FORMAT_VERSION: u8 = 3;
/// The first bytes of an inquiry, and of its response.
pub const INQUIRY_PREFIX: [u8; 2] = [MESSAGE_TAG, b'?'];
/// The silence during which the leader asks about a host. A heartbeat and its report take up to 3.5 seconds.
const INQUIRY_WINDOW: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(8);
/// The longest pause between two reports, and the time limit for one.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while hosts return.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A host that is heard after a longer silence may be critical, so it is reported at once. Hosts send a heartbeat every 2.5 seconds.
const LONG_SILENCE_THRESHOLD: Duration = Duration::from_secs(5);
/// How long a silent host is remembered. No silence that matters is longer.
const HOST_RETENTION: Duration = Duration::from_secs(3_600);

/// Processes that run on copies: the name of the host in lower case, and the number of the process.
type ClonedHostProcesses = BTreeSet<(String, u64)>;

/// What the heartbeats of all agents show.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClonedHostFindings {
    processes_on_clones: ClonedHostProcesses,
    /// The process that started first, for each host of which several were heard lately. The others may run on copies.
    oldest_process_by_host: BTreeMap<String, u64>,
}

/// The last findings of a leader that has heard every agent.
#[derive(Debug, Default)]
struct CompleteCloneFindings {
    oldest_process_by_host: BTreeMap<String, u64>,
    /// The findings consider the heartbeats until this time.
    covers_heartbeats_until: Timestamp,
}

impl CompleteCloneFindings {
    /// Returns whether no older process of this host was heard, except those in `ended`.
    fn has_no_older_process(&self, host: &str, process: AgentProcess, ended: &[u64]) -> bool {
        match self.oldest_process_by_host.get(host) {
            Some(oldest) => *oldest == process.random_id || ended.contains(oldest),
            None => true,
        }
    }
}

/// A leader that has answered every report since some time.
#[derive(Debug, Clone, Copy)]
struct AnsweringLeader {
    id: u64,
    since: Timestamp,
}

/// The agents that were heard lately. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentLiveness {
    clock: Clock,
    /// By name in lower case.
    heard: Arc<Mutex<HashMap<String, HostLiveness>>>,
    /// The processes whose heartbeats are refused.
    refused_processes: watch::Sender<ClonedHostProcesses>,
    complete_findings: watch::Sender<CompleteCloneFindings>,
    /// Signals that a host is heard again.
    host_heard_again: watch::Sender<()>,
}

/// Paces a loop that depends on which hosts are heard.
#[derive(Debug)]
pub struct LivenessTicker(watch::Receiver<()>);

impl LivenessTicker {
    /// Waits for the next round. It begins after a second, or earlier if a host is heard again.
    pub async fn tick(&mut self) {
        sleep(REPORT_INTERVAL_MIN).await;
        // The sender exists as long as the liveness that the loop uses.
        drop(timeout(REPORT_INTERVAL.saturating_sub(REPORT_INTERVAL_MIN), self.0.changed()).await);
    }
}

/// A host that was heard.
#[derive(Debug, Default)]
struct HostLiveness {
    last_heard_at: Timestamp,
    processes: HostProcesses,
}

/// A host in the report of a server.
#[derive(Debug)]
struct ReportedHost<'r> {
    name: &'r str,
    processes: Vec<AgentProcess>,
}

impl AgentLiveness {
    pub fn new(clock: Clock) -> AgentLiveness {
        AgentLiveness {
            clock,
            heard: Arc::default(),
            refused_processes: watch::Sender::default(),
            complete_findings: watch::Sender::default(),
            host_heard_again: watch::Sender::default(),
        }
    }

    /// Returns the pace for a loop.
    pub fn ticker(&self) -> LivenessTicker {
        LivenessTicker(self.host_heard_again.subscribe())
    }

    /// Notes that the agent of this host sent a request.
    pub fn record_request(&self, name: &str) {
        self.record_contact(name, None);
    }

    /// Notes a request as a further sign of life. Only a heartbeat ends a long silence, because a host that has booted first resets its checks.
    pub fn record_request_if_alive(&self, name: &str) {
        if self.time_since_heard(name).is_some_and(|silence| silence < LONG_SILENCE_THRESHOLD) {
            self.record_request(name);
        }
    }

    /// Notes a heartbeat of a process with the identity of this host.
    pub fn record_heartbeat(&self, name: &str, process: AgentProcess) {
        self.record_contact(name, Some(process));
    }

    /// Records that a host was heard now. Signals `host_heard_again` if the host is new, or returns after a long silence.
    fn record_contact(&self, name: &str, process: Option<AgentProcess>) {
        let mut heard = lock(&self.heard);
        // Read under the lock, so that the next report contains the heartbeat.
        let now = self.clock.now();
        let host = heard.entry(name.to_ascii_lowercase()).or_default();
        let is_new = host.last_heard_at == Timestamp::default();
        let has_returned = is_new || now.since(host.last_heard_at) >= LONG_SILENCE_THRESHOLD;
        host.last_heard_at = now;
        if let Some(process) = process {
            host.processes.record_heartbeat(process, now);
        }
        drop(heard);
        if has_returned {
            self.host_heard_again.send_replace(());
        }
    }

    /// Returns the time since the agent of this host was heard last; `None`: it was not heard. Only the leader also knows what the other
    /// servers heard.
    pub fn time_since_heard(&self, name: &str) -> Option<Duration> {
        let heard = lock(&self.heard).get(&name.to_ascii_lowercase()).map(|host| host.last_heard_at)?;
        Some(self.clock.now().since(heard))
    }

    /// Returns as soon as this process is known to run on a copy of the host.
    pub async fn until_known_as_clone(&self, name: &str, process: AgentProcess) {
        let copy = (name.to_ascii_lowercase(), process.random_id);
        let mut copies = self.refused_processes.subscribe();
        // The sender exists as long as this value.
        drop(copies.wait_for(|copies| copies.contains(&copy)).await);
    }

    /// Records a heartbeat of this process, and waits until the process is known not to run on a clone of its host. That is so when
    /// findings that cover this heartbeat show no older process of the host. `ended`: the ids of earlier processes that have shut down
    /// cleanly, and so do not count.
    pub async fn until_known_as_original(&self, name: &str, process: AgentProcess, ended: &[u64]) {
        self.record_heartbeat(name, process);
        let heard_at = self.clock.now();
        let name = name.to_ascii_lowercase();
        let mut findings = self.complete_findings.subscribe();
        // The next report is sent at once.
        self.host_heard_again.send_replace(());
        let confirmed = findings.wait_for(|findings| {
            findings.covers_heartbeats_until > heard_at && findings.has_no_older_process(&name, process, ended)
        });
        // The sender exists as long as this value.
        drop(confirmed.await);
    }

    /// Reports to the leader which hosts this server heard, until `stop`. The leader responds with its findings about cloned hosts, whose
    /// processes this server then refuses. The findings are published as complete when the same leader has answered for long enough.
    pub async fn run(self, consensus: Consensus, stop: CancellationToken) {
        let mut last_report_at = self.clock.now();
        let mut rounds = self.ticker();
        let mut answering_leader: Option<AnsweringLeader> = None;
        while stop.run_until_cancelled(rounds.tick()).await.is_some() {
            if consensus.leader_contact().is_leader {
                stop.run_until_cancelled(self.inquire_about_overdue_hosts(&consensus)).await;
            }
            let now = self.clock.now();
            let report = self.encode_report(last_report_at);
            // Each agent is heard again before the leader misses it, so a lost report is not repeated.
            last_report_at = now;
            let leader = consensus.leader();
            let findings = match (report, &leader) {
                (Some(report), Some(leader)) if leader.id != consensus.identity().node_id => {
                    stop.run_until_cancelled(send_report(&consensus, leader, &report)).await.flatten()
                }
                // This server leads, knows no leader, or has nothing to report.
                _ => Some(self.find_cloned_hosts()),
            };
            let Some(ClonedHostFindings { processes_on_clones, oldest_process_by_host }) = findings else {
                answering_leader = None;
                continue;
            };
            self.set_refused_processes(processes_on_clones);
            answering_leader = match (answering_leader, leader) {
                (Some(known), Some(leader)) if known.id == leader.id => Some(known),
                (_, Some(leader)) => Some(AnsweringLeader { id: leader.id, since: now }),
                (_, None) => None,
            };
            // By then, every agent has sent a heartbeat that reached this leader.
            if answering_leader.is_some_and(|leader| now.since(leader.since) >= HEARTBEAT_TIMEOUT) {
                self.complete_findings
                    .send_replace(CompleteCloneFindings { oldest_process_by_host, covers_heartbeats_until: now });
            }
        }
    }

    /// Returns the names of the hosts whose silence is within [`INQUIRY_WINDOW`].
    fn overdue_hosts(&self) -> Vec<String> {
        let now = self.clock.now();
        let heard = lock(&self.heard);
        let overdue = heard.iter().filter(|(_, host)| INQUIRY_WINDOW.contains(&now.since(host.last_heard_at)));
        overdue.map(|(name, _)| name.clone()).collect()
    }

    /// Asks the other members when they last heard the hosts that this leader misses.
    async fn inquire_about_overdue_hosts(&self, consensus: &Consensus) {
        let overdue = self.overdue_hosts();
        if overdue.is_empty() {
            return;
        }
        let inquiry = &self.encode_silences(&overdue);
        let others = consensus.status().members.into_iter().filter(|member| !member.is_leader);
        join_all(others.map(async |member| {
            // A member that does not answer has lost its agents, too.
            if let Ok(response) = consensus.call_member(&member.peer, inquiry, REPORT_INTERVAL).await {
                self.record_silences(&response);
            }
        }))
        .await;
    }

    /// Returns when this server last heard the hosts in an inquiry of the leader.
    pub fn handle_inquiry(&self, inquiry: &[u8]) -> Bytes {
        let names: Vec<String> = decode_silences(inquiry).into_iter().map(|(name, _)| name.to_owned()).collect();
        self.encode_silences(&names).into()
    }

    /// Encodes the time since each of these hosts was heard, as an inquiry or its response.
    fn encode_silences(&self, names: &[String]) -> Vec<u8> {
        let known: Vec<_> = names.iter().filter_map(|name| Some((name, self.time_since_heard(name)?))).collect();
        let mut out = Writer::new();
        out.raw(&INQUIRY_PREFIX);
        out.usize(known.len());
        for (name, silence) in known {
            out.str(name);
            out.u64(millis(silence));
        }
        out.into_vec()
    }

    /// Reads the response to an inquiry. If that member has heard a host more recently than this server, its time counts.
    fn record_silences(&self, response: &[u8]) {
        let uptime = self.clock.now().since_clock_start();
        let mut heard = lock(&self.heard);
        for (name, silence) in decode_silences(response) {
            if let Some(host) = heard.get_mut(name) {
                let heard_by_member_at = Timestamp::from_start(uptime.saturating_sub(silence));
                host.last_heard_at = host.last_heard_at.max(heard_by_member_at);
            }
        }
    }

    /// Forgets long-silent hosts, and returns a report about those that were heard since this time; `None`: no host is left. A report
    /// without hosts is sent, too, because the response names cloned hosts.
    fn encode_report(&self, since: Timestamp) -> Option<Vec<u8>> {
        let now = self.clock.now();
        let mut heard = lock(&self.heard);
        heard.retain(|_, host| now.since(host.last_heard_at) < HOST_RETENTION);
        if heard.is_empty() {
            return None;
        }
        let hosts: Vec<(&String, &HostLiveness)> =
            heard.iter().filter(|(_, host)| host.last_heard_at >= since).collect();
        let mut out = Writer::new();
        out.u8(MESSAGE_TAG);
        out.u8(REPORT_FORMAT_VERSION);
        out.usize(hosts.len());
        for (name, host) in hosts {
            out.str(name);
            let processes = host.processes.heard_since(since, now);
            out.usize(processes.len());
            for AgentProcess { random_id, age } in processes {
                out.u64(random_id);
                out.u64(millis(age));
            }
        }
        Some(out.into_vec())
    }

    /// Notes the hosts in the report of another server. The response contains the findings.
    pub fn handle_report(&self, report: &[u8]) -> Bytes {
        match decode_report(report) {
            Ok(hosts) => {
                for ReportedHost { name, processes } in hosts {
                    self.record_request(name);
                    for process in processes {
                        self.record_heartbeat(name, process);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "the report of a server about agents cannot be read"),
        }
        self.find_cloned_hosts().encode()
    }

    /// Returns what this server finds in the heartbeats that it knows.
    fn find_cloned_hosts(&self) -> ClonedHostFindings {
        let now = self.clock.now();
        let mut findings = ClonedHostFindings::default();
        for (name, host) in lock(&self.heard).iter().filter(|(_, host)| host.processes.may_include_clone()) {
            for process_id in host.processes.process_ids_on_clones() {
                findings.processes_on_clones.insert((name.clone(), process_id));
            }
            if let Some(process_id) = host.processes.oldest_id_if_several(now) {
                findings.oldest_process_by_host.insert(name.clone(), process_id);
            }
        }
        findings
    }

    /// Refuses the heartbeats of these processes, and of no others.
    fn set_refused_processes(&self, copies: ClonedHostProcesses) {
        self.refused_processes.send_if_modified(|known| {
            for (agent, _) in copies.difference(known) {
                tracing::warn!(
                    agent,
                    "two machines have the identity of this host; the agent that started later is refused"
                );
            }
            let has_changed = *known != copies;
            *known = copies;
            has_changed
        });
    }
}

/// Sends a report to the leader, and returns its findings; `None`: it has not answered.
async fn send_report(consensus: &Consensus, leader: &Peer, report: &[u8]) -> Option<ClonedHostFindings> {
    let response = match consensus.call_member(leader, report, REPORT_INTERVAL).await {
        Ok(response) => response,
        Err(error) => {
            tracing::debug!(%error, "the leader did not receive which agents this server heard");
            return None;
        }
    };
    let findings = ClonedHostFindings::decode(&response);
    findings.inspect_err(|error| tracing::debug!(%error, "the leader's response about agents cannot be read")).ok()
}

/// Decodes an inquiry or its response. Any other message, such as an empty response, names no host.
fn decode_silences(message: &[u8]) -> Vec<(&str, Duration)> {
    let Some(list) = message.strip_prefix(&INQUIRY_PREFIX) else { return Vec::new() };
    let silences =
        Reader::new(list).list("hosts", |from| Ok((from.str("name")?, Duration::from_millis(from.u64("silence")?))));
    silences.inspect_err(|error| tracing::debug!(%error, "an inquiry about agents cannot be read")).unwrap_or_default()
}

/// Decodes the hosts in a report.
fn decode_report(report: &[u8]) -> Result<Vec<ReportedHost<'_>>, DecodeError> {
    let mut from = Reader::new(report);
    from.expect_version("mark of a report about agents", MESSAGE_TAG)?;
    from.expect_version("version of a report about agents", REPORT_FORMAT_VERSION)?;
    let hosts = from.list("hosts", |from| {
        let name = from.str("name")?;
        let processes = from.list("processes", |from| {
            Ok(AgentProcess { random_id: from.u64("number")?, age: Duration::from_millis(from.u64("age")?) })
        })?;
        Ok(ReportedHost { name, processes })
    })?;
    from.expect_end("report about agents")?;
    Ok(hosts)
}

impl ClonedHostFindings {
    /// Encodes the response to a report.
    fn encode(&self) -> Bytes {
        let mut out = Writer::new();
        out.u8(REPORT_FORMAT_VERSION);
        out.usize(self.processes_on_clones.len());
        for (name, number) in &self.processes_on_clones {
            out.str(name);
            out.u64(*number);
        }
        out.usize(self.oldest_process_by_host.len());
        for (name, number) in &self.oldest_process_by_host {
            out.str(name);
            out.u64(*number);
        }
        out.into_vec().into()
    }

    fn decode(response: &[u8]) -> Result<ClonedHostFindings, DecodeError> {
        let mut from = Reader::new(response);
        from.expect_version("version of a response about agents", REPORT_FORMAT_VERSION)?;
        let processes_on_clones = read_processes(&mut from)?.into_iter().collect();
        let oldest_process_by_host = read_processes(&mut from)?.into_iter().collect();
        from.expect_end("response about agents")?;
        Ok(ClonedHostFindings { processes_on_clones, oldest_process_by_host })
    }
}

/// Reads a list of processes, each with the name of its host.
fn read_processes(from: &mut Reader<'_>) -> Result<Vec<(String, u64)>, DecodeError> {
    from.list("processes", |from| Ok((from.str("name")?.to_owned(), from.u64("number")?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_learns_which_agents_another_server_heard() {
        let [follower, leader] = [(); 2].map(|()| AgentLiveness::new(Clock::start()));
        assert_eq!(follower.encode_report(Timestamp::default()), None);
        let process = AgentProcess { random_id: 7, age: Duration::from_secs(60) };
        follower.record_heartbeat("Web7", process);
        assert!(follower.time_since_heard("web7").is_some() && leader.time_since_heard("web7").is_none());
        let report = follower.encode_report(Timestamp::default()).unwrap();
        assert_eq!(ClonedHostFindings::decode(&leader.handle_report(&report)), Ok(ClonedHostFindings::default()));
        assert!(leader.time_since_heard("WEB7").is_some_and(|silence| silence < HOST_RETENTION));
        let known = leader.encode_report(Timestamp::default()).unwrap();
        let hosts = decode_report(&known).unwrap();
        let [ReportedHost { name, processes }] = hosts.as_slice() else { panic!("{hosts:?}") };
        assert!(*name == "web7" && processes.len() == 1, "{hosts:?}");
        assert!(processes[0].random_id == 7 && processes[0].age >= process.age, "{hosts:?}");
        let later = follower.clock.now().plus(Duration::from_secs(1));
        assert!(decode_report(&follower.encode_report(later).unwrap()).unwrap().is_empty(), "it was reported before");
        crate::mangled::fuzz(&[report], |bytes| drop(leader.handle_report(bytes)));
    }

    #[test]
    fn an_inquiry_renews_only_the_hosts_that_another_server_has_heard() {
        let [follower, leader] = [(); 2].map(|()| AgentLiveness::new(Clock::start()));
        let names = ["web7", "db1"].map(str::to_owned);
        lock(&leader.heard).extend(names.clone().map(|name| (name, HostLiveness::default())));
        while leader.clock.now().as_millis() == 0 {}
        follower.record_request("Web7");
        let inquiry = leader.encode_silences(&names);
        let is_heard = |name: &String| lock(&leader.heard)[name].last_heard_at > Timestamp::default();
        leader.record_silences(&follower.handle_report(&inquiry));
        assert_eq!(names.each_ref().map(is_heard), [false, false], "an earlier version answers like this");
        leader.record_silences(&follower.handle_inquiry(&inquiry));
        assert_eq!(names.each_ref().map(is_heard), [true, false]);
        crate::mangled::fuzz(&[inquiry], |bytes| leader.record_silences(&follower.handle_inquiry(bytes)));
    }

    #[test]
    fn only_a_host_heard_after_a_long_silence_causes_an_early_tick() {
        let liveness = AgentLiveness::new(Clock::start());
        let LivenessTicker(mut returned) = liveness.ticker();
        liveness.record_request("web7");
        assert!(returned.has_changed().unwrap());
        returned.mark_unchanged();
        liveness.record_request("Web7");
        assert!(!returned.has_changed().unwrap());
    }

    #[tokio::test]
    async fn a_server_refuses_the_agent_processes_that_the_leader_reports_as_clones() {
        let liveness = AgentLiveness::new(Clock::start());
        let found = ClonedHostFindings {
            processes_on_clones: ClonedHostProcesses::from([("web7".to_owned(), 8)]),
            oldest_process_by_host: BTreeMap::from([("web7".to_owned(), 7), ("db1".to_owned(), 3)]),
        };
        let response = found.encode();
        assert_eq!(ClonedHostFindings::decode(&response), Ok(found));
        liveness.set_refused_processes(ClonedHostFindings::decode(&response).unwrap().processes_on_clones);
        let process = |random_id| AgentProcess { random_id, age: Duration::ZERO };
        liveness.until_known_as_clone("Web7", process(8)).await;
        let first = timeout(Duration::from_millis(10), liveness.until_known_as_clone("Web7", process(7)));
        assert!(first.await.is_err());
        crate::mangled::fuzz(&[response.to_vec()], |bytes| drop(ClonedHostFindings::decode(bytes)));
    }

    #[tokio::test]
    async fn an_agent_process_is_confirmed_as_the_original_once_the_leader_reports_no_older_one() {
        let liveness = AgentLiveness::new(Clock::start());
        let is_first = async |random_id| {
            let process = AgentProcess { random_id, age: Duration::ZERO };
            timeout(Duration::from_millis(10), liveness.until_known_as_original("Web7", process, &[5])).await.is_ok()
        };
        assert!(!is_first(7).await, "no leader has heard it yet");
        let covers_heartbeats_until = liveness.clock.now().plus(REPORT_INTERVAL * 60);
        let oldest_process_by_host = BTreeMap::from([("web7".to_owned(), 7)]);
        liveness
            .complete_findings
            .send_replace(CompleteCloneFindings { oldest_process_by_host, covers_heartbeats_until });
        assert!(is_first(7).await);
        assert!(!is_first(8).await, "it may run on a copy");
        let oldest_process_by_host = BTreeMap::from([("web7".to_owned(), 5)]);
        liveness
            .complete_findings
            .send_replace(CompleteCloneFindings { oldest_process_by_host, covers_heartbeats_until });
        assert!(is_first(8).await, "the older one has stopped in order");
        liveness
            .complete_findings
            .send_replace(CompleteCloneFindings { oldest_process_by_host: BTreeMap::new(), covers_heartbeats_until });
        assert!(is_first(8).await, "it is the only one");
    }
}
