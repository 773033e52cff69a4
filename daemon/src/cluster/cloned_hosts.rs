//! Finds copies of an agent, such as cloned virtual machines. A copy has the identity of the first host, so two processes send
//! heartbeats in its name.
//!
//! After a restart, the old process is never heard again. If two processes are heard at the same time, the one that started later runs on
//! a copy. Each process sends its age, so a new leader does not have to know which one was there first.
//!
//! Any agent that starts could be a copy, so it holds back its changes until the servers have ruled that out.
//! Meanwhile, the new sessions of a copy belong to the original, and a copy with the original's address also writes its
//! check results.

use konsul_replication::clock::Timestamp;
use std::time::Duration;

/// A process that is not heard for this time has probably ended. Heartbeats are sent every 2.5 seconds, and reported a second later.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// Two processes that are heard for this long together run at the same time. The last heartbeat of a process that has ended may be reported
/// up to two seconds after the first one of its successor.
const OVERLAP_THRESHOLD: Duration = Duration::from_secs(3);
/// The most processes of one host that are compared. Further copies wait until these have ended.
const PROCESSES_MAX: usize = 64;

/// A process of an agent, as it describes itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentProcess {
    /// A random number that the process chose at its start.
    pub random_id: u64,
    /// The time since its start.
    pub age: Duration,
}

/// The processes that are heard in the name of one host.
#[derive(Debug, Default)]
pub(super) struct HostProcesses(Vec<LiveProcess>);

/// A process that is heard without interruption.
#[derive(Debug)]
struct LiveProcess {
    /// The process at the time `first_heard_at`.
    process: AgentProcess,
    first_heard_at: Timestamp,
    last_heard_at: Timestamp,
}

impl LiveProcess {
    fn is_older_than(&self, other: &LiveProcess) -> bool {
        // A process started at `first_heard_at - age`. Both ages change sides, because a timestamp cannot be negative.
        self.first_heard_at.plus(other.process.age) < other.first_heard_at.plus(self.process.age)
    }

    /// Returns the process with the age that it has now.
    fn as_of(&self, now: Timestamp) -> AgentProcess {
        let age = self.process.age.saturating_add(now.since(self.first_heard_at));
        AgentProcess { random_id: self.process.random_id, age }
    }

    /// Returns for how long both processes were heard.
    fn overlap(&self, other: &LiveProcess) -> Duration {
        let start = self.first_heard_at.max(other.first_heard_at);
        let end = self.last_heard_at.min(other.last_heard_at);
        end.since(start)
    }
}

impl HostProcesses {
    /// Notes a heartbeat.
    pub(super) fn record_heartbeat(&mut self, process: AgentProcess, now: Timestamp) {
        self.0.retain(|heard| now.since(heard.last_heard_at) < HEARTBEAT_TIMEOUT);
        if let Some(known) = self.0.iter_mut().find(|heard| heard.process.random_id == process.random_id) {
            known.last_heard_at = now;
        } else if self.0.len() < PROCESSES_MAX {
            self.0.push(LiveProcess { process, first_heard_at: now, last_heard_at: now });
        }
    }

    /// Returns the processes that were heard since this time, with their present age.
    pub(super) fn heard_since(&self, since: Timestamp, now: Timestamp) -> Vec<AgentProcess> {
        self.0.iter().filter(|heard| heard.last_heard_at >= since).map(|heard| heard.as_of(now)).collect()
    }

    /// Returns whether one of them may run on a copy.
    pub(super) fn may_include_clone(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the numbers of the processes that run on copies.
    pub(super) fn process_ids_on_clones(&self) -> Vec<u64> {
        self.0.iter().filter(|heard| self.runs_on_clone(heard)).map(|heard| heard.process.random_id).collect()
    }

    /// Returns whether an older process was heard at the same time as this one.
    fn runs_on_clone(&self, process: &LiveProcess) -> bool {
        self.0.iter().any(|other| other.is_older_than(process) && other.overlap(process) >= OVERLAP_THRESHOLD)
    }

    /// Returns the number of the process that started first, if several were heard lately. The others may run on copies.
    pub(super) fn oldest_id_if_several(&self, now: Timestamp) -> Option<u64> {
        let recent: Vec<&LiveProcess> =
            self.0.iter().filter(|heard| now.since(heard.last_heard_at) < HEARTBEAT_TIMEOUT).collect();
        if recent.len() < 2 {
            return None;
        }
        let oldest = recent.iter().find(|heard| !recent.iter().any(|other| other.is_older_than(heard)))?;
        Some(oldest.process.random_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A heartbeat: the second in which the leader learns of it, the number of the process, and the second in which that started.
    type Heartbeat = (u64, u64, u64);

    /// Returns the copies that a leader finds. Its clock reads 1,000 s at second 0, so that processes can be older than the heartbeats.
    fn detect_clones(heartbeats: &[Heartbeat]) -> Vec<u64> {
        let mut processes = HostProcesses::default();
        for (second, number, started) in heartbeats {
            let now = Timestamp::from_start(Duration::from_secs(1_000 + second));
            processes
                .record_heartbeat(AgentProcess { random_id: *number, age: Duration::from_secs(second - started) }, now);
        }
        processes.process_ids_on_clones()
    }

    #[test]
    fn a_newer_agent_process_counts_as_a_clone_if_the_older_one_still_sends_heartbeats() {
        let table: [(&str, &[Heartbeat], &[u64]); 9] = [
            ("one process", &[(10, 1, 0), (12, 1, 0), (14, 1, 0)], &[]),
            ("a restart", &[(10, 1, 0), (11, 2, 11), (13, 2, 11), (15, 2, 11), (17, 2, 11)], &[]),
            ("two restarts", &[(10, 1, 0), (11, 2, 11), (13, 3, 13), (15, 3, 13), (17, 3, 13)], &[]),
            ("a copy", &[(10, 1, 0), (11, 2, 11), (12, 1, 0), (13, 2, 11), (14, 1, 0), (15, 2, 11)], &[2]),
            ("a copy that was heard only once", &[(10, 1, 0), (11, 2, 11), (12, 1, 0), (14, 1, 0)], &[]),
            ("a copy of a stopped host", &[(10, 1, 0), (60, 2, 60), (62, 2, 60), (64, 2, 60)], &[]),
            (
                "two copies",
                &[
                    (10, 1, 0),
                    (10, 2, 10),
                    (10, 3, 9),
                    (12, 1, 0),
                    (12, 2, 10),
                    (12, 3, 9),
                    (14, 1, 0),
                    (14, 2, 10),
                    (14, 3, 9),
                ],
                &[2, 3],
            ),
            ("the last report about a process came late", &[(10, 1, 0), (11, 2, 11), (13, 1, 0), (15, 2, 11)], &[]),
            // The new leader hears the copy first.
            ("a new leader", &[(20, 2, 11), (21, 1, 0), (22, 2, 11), (23, 1, 0), (24, 2, 11), (25, 1, 0)], &[2]),
        ];
        for (what, heartbeats, expected) in table {
            assert_eq!(detect_clones(heartbeats), expected, "{what}");
        }
    }

    #[test]
    fn a_newer_agent_process_is_a_suspected_clone_until_the_older_one_stops_sending_heartbeats() {
        let at = |second| Timestamp::from_start(Duration::from_secs(second));
        let process = |random_id, age| AgentProcess { random_id, age: Duration::from_secs(age) };
        let mut processes = HostProcesses::default();
        processes.record_heartbeat(process(1, 60), at(100));
        assert_eq!(processes.oldest_id_if_several(at(100)), None, "no other process was heard");
        processes.record_heartbeat(process(2, 0), at(102));
        assert_eq!(processes.oldest_id_if_several(at(104)), Some(1));
        processes.record_heartbeat(process(2, 2), at(104));
        assert_eq!(processes.oldest_id_if_several(at(105)), None, "the first process has ended");
    }

    #[test]
    fn the_reported_age_of_an_agent_process_includes_the_time_since_its_last_heartbeat() {
        let at = |second| Timestamp::from_start(Duration::from_secs(second));
        let aged = |seconds| AgentProcess { random_id: 7, age: Duration::from_secs(seconds) };
        let mut processes = HostProcesses::default();
        processes.record_heartbeat(aged(100), at(10));
        processes.record_heartbeat(aged(102), at(12));
        assert_eq!(processes.heard_since(at(11), at(13)), [aged(103)]);
        assert!(processes.heard_since(at(13), at(13)).is_empty());
    }
}
