//! The shared state of the notifiers: the announced problems, and the messages that were not delivered yet. It is the value of one key.

use super::{
    debouncer::DueChanges,
    message::{Message, ProblemChanges, ProblemEntry},
    resolution::ResolutionEvidence,
};
use crate::client::{ApiRequest, Client, path::Path};
use anyhow::Context as _;
use konsul_api::{
    kv::{KvEntry, NOTIFICATIONS_KEY as KEY},
    problems::ClusterSummary,
    time::millis,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most messages that wait. The oldest are dropped first.
const QUEUED_MESSAGES_MAX: usize = 50;
/// The most announced problems that have not ended. Further ones are only counted, and announced when others have ended.
const ANNOUNCED_PROBLEMS_MAX: usize = 300;
/// The longest record. A value may have 512 KiB by default.
const RECORD_BYTES_MAX: usize = 400 * 1024;
/// How often each host notes that it sends notifications, and how long it counts as one that does.
const HEARTBEAT_INTERVAL_MS: u64 = 24 * 3_600_000;
const HEARTBEAT_TTL_MS: u64 = 2 * HEARTBEAT_INTERVAL_MS;

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SharedNotifierState {
    /// The id of the cluster that all this is about; empty: unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
    /// The announced problems that have not ended, by id, each in its worst announced state.
    pub(super) announced: BTreeMap<String, ProblemEntry>,
    /// The messages that wait, the oldest first.
    queue: VecDeque<Message>,
    /// The node whose host is sending the first of them.
    pub(super) sender: Option<String>,
    /// The number of attempts to send it.
    attempts: u64,
    /// Why the last of them has failed. The status of the cluster shows it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) failure: String,
    /// The nodes whose hosts send notifications, each with the time when it noted that, in milliseconds since 1970.
    notifying: BTreeMap<String, u64>,
    /// The number of messages that were ever created.
    created: u64,
    /// The number of messages that were dropped from a full queue since the last one was delivered.
    dropped: u64,
}

/// The record, and the index of its key.
#[derive(Debug, Default)]
pub(super) struct StoredNotifierState {
    pub(super) record: SharedNotifierState,
    index: u64,
}

impl StoredNotifierState {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let entries: Vec<KvEntry> = client.list(Path::kv(KEY)).await?;
        let Some(entry) = entries.first() else { return Ok(Self::default()) };
        let record = serde_json::from_slice(&entry.value)
            .with_context(|| format!("the key {KEY} was changed; delete it: konsulctl kv delete {KEY}"))?;
        Ok(Self { record, index: entry.modify_index })
    }

    /// Returns `false` if the key was changed since it was read. Then nothing is written.
    pub(super) async fn write(&self, client: &Client) -> anyhow::Result<bool> {
        let path = Path::kv(KEY).with_param("cas", &self.index);
        Ok(client.send_for_json(&ApiRequest::put(path).json(&self.record)?).await?)
    }
}

impl SharedNotifierState {
    /// Makes this the record of the given cluster. The problems and messages of another one, which a restore has brought, are forgotten.
    /// Returns whether they were. A missing id is only added with the next write, because 1.1.0 drops it again.
    pub(super) fn claim_for(&mut self, cluster_id: &str) -> bool {
        let is_of_other = !self.cluster.is_empty() && self.cluster != cluster_id;
        if is_of_other {
            *self = Self::default();
        }
        cluster_id.clone_into(&mut self.cluster);
        is_of_other
    }

    /// Adds one message about these changes. Returns whether there is something to announce.
    pub(super) fn queue_announcement(
        &mut self,
        cluster: &ClusterSummary,
        due: &DueChanges<'_>,
        evidence: &ResolutionEvidence,
        time: u64,
    ) -> bool {
        let mut resolved = Vec::new();
        for (id, ago) in &due.resolved {
            resolved.extend(self.take_resolved(id, time.saturating_sub(millis(*ago)), evidence));
        }
        let free_slots = ANNOUNCED_PROBLEMS_MAX.saturating_sub(self.announced.len());
        let new_or_worse: Vec<ProblemEntry> =
            due.new_or_worse.iter().take(free_slots).map(ProblemEntry::from_new_problem).collect();
        if new_or_worse.is_empty() && resolved.is_empty() {
            return false;
        }
        for item in &new_or_worse {
            let failing_checks = evidence.failing_check_fingerprints(&item.id);
            self.announced.insert(item.id.clone(), ProblemEntry { failing_checks, ..item.without_details() });
        }
        self.created += 1;
        // The status of the cluster needs the same permission as its id, and the notifier has read it before.
        let cluster_id = cluster.id.as_deref().unwrap_or_default();
        // A restored backup also restores the counter, so the counter alone could return the id of a message that was already sent.
        let id = format!("{cluster_id}-{time}-{}", self.created);
        let omitted_count = due.new_or_worse.len() - new_or_worse.len();
        self.enqueue(Message::new(id, time, &cluster.name, ProblemChanges { new_or_worse, resolved, omitted_count }));
        true
    }

    /// Adds a message. In a full queue, it replaces the oldest one, which the next delivery mentions.
    pub(super) fn enqueue(&mut self, message: Message) {
        self.queue.push_back(message);
        while self.queue.len() > QUEUED_MESSAGES_MAX || (self.queue.len() > 1 && self.encoded_len() > RECORD_BYTES_MAX)
        {
            self.drop_oldest_message();
            self.dropped += 1;
        }
    }

    /// Removes an announced problem if the evidence confirms its end, and returns its entry for the message about that.
    fn take_resolved(&mut self, id: &str, until_ms: u64, evidence: &ResolutionEvidence) -> Option<ProblemEntry> {
        let ending = evidence.resolution(self.announced.get(id)?)?;
        let item = self.announced.remove(id)?;
        Some(ProblemEntry { until: Some(until_ms), ending: Some(ending), failing_checks: Vec::new(), ..item })
    }

    fn encoded_len(&self) -> usize {
        serde_json::to_vec(self).map_or(0, |text| text.len())
    }

    /// Records that the host of this node sends notifications. Returns whether that was unknown, or long ago.
    pub(super) fn record_heartbeat_if_due(&mut self, node: &str, now_ms: u64) -> bool {
        let is_known =
            self.notifying.get(node).is_some_and(|noted_ms| now_ms.abs_diff(*noted_ms) < HEARTBEAT_INTERVAL_MS);
        if !is_known {
            self.notifying.retain(|_, noted_ms| now_ms.abs_diff(*noted_ms) < HEARTBEAT_TTL_MS);
            self.notifying.insert(node.to_owned(), now_ms);
        }
        !is_known
    }

    /// Returns the nodes whose hosts send notifications.
    pub(super) fn notifying_nodes(&self, now_ms: u64) -> BTreeSet<String> {
        let nodes = self.notifying.iter().filter(|(_, noted_ms)| now_ms.abs_diff(**noted_ms) < HEARTBEAT_TTL_MS);
        nodes.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the number of messages that wait.
    pub(super) fn queue_len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the message to send next.
    pub(super) fn next_message(&self) -> Option<Message> {
        let first = self.queue.front().cloned()?;
        if self.dropped == 0 {
            return Some(first);
        }
        let text =
            format!("{}\nnumber of earlier messages that the receiver did not accept: {}", first.text, self.dropped);
        Some(Message { text, ..first })
    }

    /// Records that the host of this node begins to send that message.
    pub(super) fn begin_attempt(&mut self, node: &str) {
        self.sender = Some(node.to_owned());
        self.attempts += 1;
    }

    /// Records that the attempt of this node has failed, so that another host may try.
    pub(super) fn fail_attempt(&mut self, node: &str, failure: String) {
        self.failure = failure;
        if self.sender.as_deref() == Some(node) {
            self.sender = None;
        }
    }

    /// Returns a value that changes with each attempt of any host.
    pub(super) fn current_attempt(&self) -> Option<DeliveryAttempt> {
        let message_id = self.queue.front()?.id.clone();
        Some(DeliveryAttempt { message_id, sender: self.sender.clone(), number: self.attempts })
    }

    /// Removes that message after the receiver has accepted it.
    pub(super) fn complete_delivery(&mut self) {
        self.drop_oldest_message();
        self.dropped = 0;
        self.failure.clear();
    }

    fn drop_oldest_message(&mut self) {
        self.queue.pop_front();
        self.sender = None;
        self.attempts = 0;
    }
}

/// An attempt to send the first message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeliveryAttempt {
    pub(super) message_id: String,
    pub(super) sender: Option<String>,
    number: u64,
}

/// Returns the text of the message about these problems, after they have lasted long enough.
#[cfg(test)]
pub(crate) fn message_text_for(found: &konsul_api::problems::Problems, now_ms: u64) -> Option<String> {
    let is_cause = |problem: &&konsul_api::problems::Problem| problem.explanation.explained_by.is_none();
    let begun = |problem| super::message::NewProblem { problem, is_flapping: false };
    let new_or_worse = found.problems.iter().filter(is_cause).map(begun).collect();
    let mut record = SharedNotifierState::default();
    record.queue_announcement(
        &found.cluster,
        &DueChanges { new_or_worse, resolved: vec![] },
        &ResolutionEvidence::default(),
        now_ms,
    );
    record.next_message().map(|message| message.text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notification::message::NewProblem;
    use konsul_api::problems::Problems;
    use serde_json::json;
    use std::time::Duration;

    fn problems_with(ids: &[&str]) -> Problems {
        let problem = |id: &&str| {
            json!({ "id": id, "kind": "service", "severity": "critical", "name": id, "hosts": ["h"], "count": 1, "total": 1,
                    "output": "", "since": null, "text": format!("{id} fails"), "cause": "more" })
        };
        let cluster = json!({ "id": "c", "name": "dc1", "members": 1, "working": 1, "may_fail": 0, "leader": "n1",
                              "last_backup": null, "last_backup_test": null, "acl": "off" });
        let problems: Vec<_> = ids.iter().map(problem).collect();
        serde_json::from_value(json!({ "count": ids.len(), "problems": problems, "cluster": cluster }))
            .expect("problems")
    }

    fn new_problems(found: &Problems) -> Vec<NewProblem<'_>> {
        found.problems.iter().map(|problem| NewProblem { problem, is_flapping: false }).collect()
    }

    fn announce(record: &mut SharedNotifierState, failed: &[&str], resolved: &[&str]) -> bool {
        let found = problems_with(failed);
        let resolved = resolved.iter().map(|id| ((*id).to_owned(), Duration::ZERO)).collect();
        record.queue_announcement(
            &found.cluster,
            &DueChanges { new_or_worse: new_problems(&found), resolved },
            &ResolutionEvidence::default(),
            7,
        )
    }

    #[test]
    fn simultaneous_changes_share_one_message() {
        let mut record = SharedNotifierState::default();
        announce(&mut record, &["web", "db"], &[]);
        announce(&mut record, &["n2"], &["web"]);
        let texts: Vec<&str> = record.queue.iter().map(|message| message.text.as_str()).collect();
        let first = "dc1: 2 new problems\ncritical: web fails: more\ncritical: db fails: more";
        let second = "dc1: 1 new problem, and 1 has ended\ncritical: n2 fails: more\nended: web fails";
        assert_eq!(texts, [first, second]);
        assert_eq!(record.announced.keys().collect::<Vec<_>>(), ["db", "n2"]);
    }

    #[test]
    fn a_message_after_a_restore_has_a_new_id() {
        let first_id = |time| {
            let found = problems_with(&["web"]);
            let mut record = SharedNotifierState::default();
            record.queue_announcement(
                &found.cluster,
                &DueChanges { new_or_worse: new_problems(&found), resolved: vec![] },
                &ResolutionEvidence::default(),
                time,
            );
            record.next_message().expect("a message").id
        };
        assert_eq!([first_id(7), first_id(8)], ["c-7-1", "c-8-1"]);
    }

    #[test]
    fn a_long_outage_of_the_receiver_drops_the_oldest_messages_and_reports_it() {
        let mut record = SharedNotifierState::default();
        for n in 0..QUEUED_MESSAGES_MAX + 3 {
            announce(&mut record, &[&format!("s{n}")], &[]);
        }
        assert_eq!((record.queue.len(), record.queue[0].failed[0].id.as_str()), (QUEUED_MESSAGES_MAX, "s3"));
        let first = record.next_message().expect("a message").text;
        assert!(first.ends_with("did not accept: 3") && first.contains("s3 fails"), "{first}");
        record.complete_delivery();
        assert_eq!(record.next_message().expect("a message").text, "dc1: critical: s4 fails: more");
    }

    #[test]
    fn the_record_stays_within_its_size_limit_with_any_number_of_problems() {
        let mut record = SharedNotifierState::default();
        for n in 0..QUEUED_MESSAGES_MAX {
            let ids: Vec<String> = (0..100).map(|k| format!("{n}-{k}-{}", "x".repeat(180))).collect();
            announce(&mut record, &ids.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
            assert!(record.encoded_len() <= RECORD_BYTES_MAX, "{} bytes", record.encoded_len());
        }
        assert_eq!(record.announced.len(), ANNOUNCED_PROBLEMS_MAX);
        assert!(!announce(&mut record, &["one more"], &[]));
        let ended = record.announced.keys().next().cloned().expect("an announced problem");
        assert!(announce(&mut record, &["one more"], &[&ended]) && record.announced.contains_key("one more"));
    }

    #[test]
    fn a_record_of_an_earlier_version_is_read() {
        let old = r#"{"announced":{"web":{"id":"web","severity":"critical","text":"web fails"}},"queue":[{"id":"c-7-1",
            "time":7,"text":"t","failed":[],"ended":[]}],"sender":"n1","created":1,"dropped":0}"#;
        let record: SharedNotifierState = serde_json::from_str(old).expect("a record");
        assert_eq!((record.announced["web"].text.as_str(), record.sender.as_deref()), ("web fails", Some("n1")));
        assert!(record.clone().record_heartbeat_if_due("n1", HEARTBEAT_INTERVAL_MS));
    }
}
