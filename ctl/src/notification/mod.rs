//! Sends a message when something fails, and another one when it works again.
//!
//! The command runs on every server. All of them observe the cluster, and the one on the host of the leader sends the messages. Another one
//! does it a minute later, for example if the leader's host cannot reach the receiver. A key of the cluster contains what was announced, and the
//! messages that wait for the receiver, so that each change is announced once. Without a leader nothing can be recorded, and each host only
//! knows about itself: see `outage`.

mod debouncer;
mod delivery;
mod delivery_test_socket;
mod handover;
mod message;
mod mixed_versions;
mod outage;
mod record;
mod resolution;
pub(crate) mod service;
pub(crate) mod settings;

use crate::{
    backup_conf::{BackupConf, ENV_NOTIFY_TO},
    client::server::host_name,
    context::Context,
    format::duration::now_ms,
};
use anyhow::bail;
use debouncer::{AlertDelays, ProblemDebouncer};
use delivery::RetryState;
use handover::AttemptTracker;
use konsul_api::{
    cluster::{ClusterStatus, Member, MemberState},
    number::majority,
    problems::{ProblemReason, Problems},
};
use message::{Message, ProblemChanges, ProblemEntry, ProblemResolution, one_line};
use outage::{OutageTracker, uptime};
use record::StoredNotifierState;
#[cfg(test)]
pub(crate) use record::message_text_for;
use resolution::ResolutionEvidence;
use settings::Settings;
use std::{
    convert::Infallible,
    env,
    time::{Duration, Instant},
};

const PROBLEMS_PATH: &str = "/v1/cluster/problems?all";
/// Pause between two polls of the cluster.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How much longer the other hosts wait than that of the leader, if the time for a problem is not shorter.
const FOLLOWER_EXTRA_DELAY: Duration = Duration::from_secs(60);

/// The condition of notifications, for `konsulctl doctor`.
pub(crate) struct NotifierStatus {
    /// Whether this host has a receiver, or why its settings are wrong.
    pub(crate) is_configured: anyhow::Result<bool>,
    /// The number of messages that wait for the receiver.
    pub(crate) queued_messages: usize,
    /// The time of the oldest of them, in milliseconds since 1970.
    pub(crate) oldest_queued_at_ms: u64,
    /// Why the last attempt to send it has failed; empty: none has.
    pub(crate) failure: String,
}

/// Returns the condition of notifications, or `None` if the cluster does not show it.
pub(crate) async fn notifier_status(context: &Context) -> Option<NotifierStatus> {
    let record = StoredNotifierState::read(&context.client).await.ok()?.record;
    Some(NotifierStatus {
        is_configured: Settings::from_conf(&BackupConf::read()).map(|settings| settings.is_some()),
        queued_messages: record.queue_len(),
        oldest_queued_at_ms: record.next_message().map_or(0, |message| message.time),
        failure: record.failure,
    })
}

/// Checks the settings of notifications.
pub(crate) fn check_settings(conf: &BackupConf) -> anyhow::Result<()> {
    Settings::from_conf(conf).map(drop)
}

/// Sends notifications with these settings until the process ends.
pub(crate) async fn serve(settings: &Settings, context: &Context) -> anyhow::Result<Infallible> {
    let listener = delivery_test_socket::listen()?;
    tokio::select! {
        never = delivery_test_socket::serve(listener.as_ref(), Some(settings)) => match never {},
        never = Box::pin(run_notifier_loop(settings, true, context)) => match never {},
    }
}

async fn cluster_name(context: &Context) -> String {
    match context.client.get::<Problems>(PROBLEMS_PATH).await {
        Ok(problems) => problems.cluster.name,
        Err(_) => "no response from the cluster".to_owned(),
    }
}

async fn send_test_message_itself(settings: &Settings, context: &Context) -> anyhow::Result<String> {
    settings.send(&Message::for_delivery_test(&cluster_name(context).await, now_ms())).await
}

/// Sends a test message, and returns the receiver's response.
pub(crate) async fn send_test_message(settings: &Settings, context: &Context) -> anyhow::Result<String> {
    let cluster = cluster_name(context).await;
    // The service knows nothing about a receiver in the environment of this command.
    if env::var_os(ENV_NOTIFY_TO).is_none()
        && let Some(response) = delivery_test_socket::request_test(&cluster, settings).await?
    {
        return Ok(response);
    }
    context.output.note("Note: this command sends the message itself, so konsul-notify.service is not tested");
    settings.send(&Message::for_delivery_test(&cluster, now_ms())).await
}

/// `is_process_start`: whether systemd has just started the service, which it does together with the daemon.
async fn run_notifier_loop(settings: &Settings, is_process_start: bool, context: &Context) -> Infallible {
    let pause = (settings.alert_delay / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
    let mut notifier = Notifier::new(settings, context);
    let mut round_result = if is_process_start { notifier.check_restart_loop().await } else { Ok(()) };
    loop {
        let round_error = round_result.err().map(|error| format!("{error:#}"));
        if let Some(error) = &round_error
            && round_error != notifier.last_error
        {
            context.output.error(&format!("{error}; trying again"));
        }
        notifier.last_error = round_error;
        // The pause also precedes the first poll. While the node starts, a request would wait in the socket, and would start the node again
        // if it is then stopped.
        tokio::time::sleep(pause).await;
        round_result = notifier.poll_and_notify().await;
    }
}

fn outage_message(cluster: &str, changes: ProblemChanges) -> Message {
    let time = now_ms();
    Message::new(format!("outage-{}-{time}", host_name()), time, cluster, changes)
}

/// The cluster as the node of this host sees it.
enum ClusterCondition {
    /// The node belongs to no cluster, or another failure does not concern the cluster.
    NothingToReport,
    Problems {
        /// The name of the node.
        node: String,
        is_leader: bool,
        problems: Box<Problems>,
    },
    /// There is no leader, or the node does not answer.
    Outage {
        /// The name of the node.
        node: String,
        text: String,
        /// Whether another host sees the same, and reports it.
        is_reported_elsewhere: bool,
    },
}

struct Notifier<'c> {
    settings: &'c Settings,
    context: &'c Context,
    debouncer: ProblemDebouncer,
    outage_tracker: OutageTracker,
    /// The id of the last message that the receiver has accepted. If it is still in the record, it only has to be removed there.
    last_delivery: Option<String>,
    retry: RetryState,
    attempts: AttemptTracker,
    /// The error of the last round. A repeated error is not printed again.
    last_error: Option<String>,
}

impl<'c> Notifier<'c> {
    fn new(settings: &'c Settings, context: &'c Context) -> Self {
        let debouncer = ProblemDebouncer::default();
        let outage_tracker = OutageTracker::new();
        let retry = RetryState::default();
        Self {
            settings,
            context,
            debouncer,
            outage_tracker,
            last_delivery: None,
            retry,
            attempts: AttemptTracker::default(),
            last_error: None,
        }
    }

    /// Announces a server that systemd restarts again and again, which leaves no time for a round.
    async fn check_restart_loop(&mut self) -> anyhow::Result<()> {
        if !self.outage_tracker.record_start_and_check_loop(uptime(), self.settings.alert_delay)? {
            return Ok(());
        }
        let node = self.outage_tracker.node_name();
        self.announce_outage(&node, format!("the Konsul server on {node} restarts again and again")).await
    }

    async fn poll_and_notify(&mut self) -> anyhow::Result<()> {
        match self.poll_cluster().await? {
            ClusterCondition::NothingToReport => {
                if self.outage_tracker.has_recovered(uptime(), self.settings.alert_delay) {
                    self.outage_tracker.forget_unannounced()?;
                }
                Ok(())
            }
            ClusterCondition::Outage { node, text, is_reported_elsewhere } => {
                let is_due = self.outage_tracker.record_outage_and_check_due(uptime(), self.settings.alert_delay)?;
                if is_due && !is_reported_elsewhere {
                    self.announce_outage(&node, text).await?;
                }
                Ok(())
            }
            ClusterCondition::Problems { node, is_leader, problems } => {
                let outage_end_result = self.end_outage_if_recovered(&problems.cluster.name, &node).await;
                let has_queued = self.queue_due_changes(&node, is_leader, &problems).await?;
                let is_sender = has_queued || is_leader;
                // The end of an outage is announced before anything else, so its failure stops the delivery, but not the queueing.
                outage_end_result?;
                self.deliver_queued(&node, is_sender).await
            }
        }
    }

    async fn announce_outage(&mut self, node: &str, text: String) -> anyhow::Result<()> {
        let mut item = ProblemEntry { since: Some(now_ms()), ..ProblemEntry::new(format!("outage/{node}"), &text) };
        ProblemReason::NoLeader.runbook().clone_into(&mut item.details.runbook);
        let cluster = self.outage_tracker.cluster_name().to_owned();
        let changes = ProblemChanges { new_or_worse: vec![item.clone()], ..ProblemChanges::default() };
        if let Err(error) = self.send(&outage_message(&cluster, changes)).await {
            self.outage_tracker.mark_undelivered(item)?;
            return Err(error);
        }
        self.outage_tracker.mark_announced(item)
    }

    /// Announces the end of an outage, and also its beginning if that was not delivered. The cluster works again, so a message that the
    /// receiver does not accept now waits in the record, like any other.
    async fn end_outage_if_recovered(&mut self, cluster: &str, node: &str) -> anyhow::Result<()> {
        if !self.outage_tracker.has_recovered(uptime(), self.settings.alert_delay) {
            return Ok(());
        }
        let undelivered = self.outage_tracker.undelivered_outage().cloned();
        if let Some(item) = self.outage_tracker.announced_outage().or(undelivered.as_ref()).cloned() {
            let resolved = vec![ProblemEntry { ending: Some(ProblemResolution::Recovered), ..item }];
            let changes = ProblemChanges { new_or_worse: Vec::from_iter(undelivered), resolved, omitted_count: 0 };
            let message = outage_message(cluster, changes);
            if let Err(error) = self.send(&message).await {
                let mut stored = StoredNotifierState::read(&self.context.client).await?;
                stored.record.enqueue(message);
                stored.record.failure = format!("{error:#}");
                if !stored.write(&self.context.client).await? {
                    return Err(error);
                }
            }
        }
        self.outage_tracker.clear_outage_and_save_names(cluster, node)
    }

    /// Sends a message. After a failure, the caller tries again, and gets the same error without an attempt until the pause has ended.
    async fn send(&mut self, message: &Message) -> anyhow::Result<()> {
        if let Some(error) = self.retry.error_during_backoff(Instant::now()) {
            bail!("{error}");
        }
        let response =
            self.settings.send(message).await.inspect_err(|error| self.retry.record_failure(Instant::now(), error))?;
        self.context.output.note(&format!("sent: {}\n{response}", message.text));
        self.retry = RetryState::default();
        Ok(())
    }

    /// Returns how much longer this host waits than that of the leader.
    fn follower_delay(&self, is_leader: bool) -> Duration {
        if is_leader { Duration::ZERO } else { self.settings.alert_delay.min(FOLLOWER_EXTRA_DELAY) }
    }

    /// Records what has failed or ended for long enough, together with the message about it. Returns whether it did.
    async fn queue_due_changes(&mut self, node: &str, is_leader: bool, found: &Problems) -> anyhow::Result<bool> {
        let client = &self.context.client;
        let now_ms = now_ms();
        let mut stored = StoredNotifierState::read(client).await?;
        let was_of_other_cluster = found.cluster.id.as_deref().is_some_and(|id| stored.record.claim_for(id));
        let has_new_heartbeat = stored.record.record_heartbeat_if_due(node, now_ms);
        self.outage_tracker.set_notifying_nodes(stored.record.notifying_nodes(now_ms))?;
        let delays = AlertDelays {
            problem_duration_min: self.settings.alert_delay,
            follower_delay: self.follower_delay(is_leader),
        };
        let mut due = self.debouncer.find_due_changes(found, &stored.record.announced, Instant::now(), delays);
        mixed_versions::postpone_disputed(&mut due, client).await?;
        let evidence = if !due.resolved.is_empty() {
            ResolutionEvidence::read_all(client).await?
        } else if !due.new_or_worse.is_empty() {
            ResolutionEvidence::read_critical_checks(client).await?
        } else {
            ResolutionEvidence::default()
        };
        let has_new_message = stored.record.queue_announcement(&found.cluster, &due, &evidence, now_ms);
        let has_changed = has_new_message || has_new_heartbeat || was_of_other_cluster;
        if !has_changed {
            return Ok(false);
        }
        // If another host has changed the record, the next round repeats this.
        let is_written = stored.write(client).await?;
        Ok(is_written && has_new_message)
    }

    /// Sends the messages that wait, the oldest first. `is_sender`: whether this host need not leave them to another one first.
    async fn deliver_queued(&mut self, node: &str, mut is_sender: bool) -> anyhow::Result<()> {
        let client = &self.context.client;
        loop {
            let mut stored = StoredNotifierState::read(client).await?;
            let Some(message) = stored.record.next_message() else { return Ok(()) };
            // A message takes two rounds of this loop: the first sends it, and the second records the outcome.
            if self.last_delivery.as_ref() == Some(&message.id) {
                stored.record.complete_delivery();
                if !stored.write(client).await? {
                    return Ok(());
                }
                continue;
            }
            let delay = self.follower_delay(is_sender);
            if !self.attempts.may_send(&stored.record, node, delay, Instant::now()) {
                return Ok(());
            }
            if let Some(error) = self.retry.error_during_backoff(Instant::now()) {
                bail!("{error}");
            }
            // Recorded first. Otherwise two hosts could send the message at the same time.
            stored.record.begin_attempt(node);
            if !stored.write(client).await? {
                return Ok(());
            }
            if let Err(error) = self.send(&message).await {
                // The status of the cluster shows this text. If the write fails, the next attempt repeats it.
                let mut stored = StoredNotifierState::read(client).await?;
                if stored.record.next_message().is_some_and(|next| next.id == message.id) {
                    stored.record.fail_attempt(node, format!("{error:#}"));
                    stored.write(client).await?;
                }
                return Err(error);
            }
            self.last_delivery = Some(message.id);
            is_sender = true;
        }
    }

    /// Asks the node of this host about the cluster.
    async fn poll_cluster(&self) -> anyhow::Result<ClusterCondition> {
        let client = &self.context.client;
        let status: ClusterStatus = match client.get("/v1/cluster/status").await {
            Ok(status) => status,
            Err(error) => {
                let node = self.outage_tracker.node_name();
                self.context.output.warn(&format!("{error}"));
                let text = format!("the Konsul server on {node} does not answer");
                return Ok(ClusterCondition::Outage { node, text, is_reported_elsewhere: false });
            }
        };
        if status.members.is_empty() {
            return Ok(ClusterCondition::NothingToReport);
        }
        let node = status.node.name.clone();
        let Some(leader) = &status.leader else { return Ok(self.leaderless_outage(&status)) };
        let is_leader = leader.id == status.node.id;
        match client.get::<Problems>(PROBLEMS_PATH).await {
            Ok(mut found) => {
                // The receiver would learn of its own failure only after that has ended.
                found.problems.retain(|problem| problem.reason != Some(ProblemReason::NotificationsRefused));
                // Ids contain names, and the record has a limit.
                for problem in &mut found.problems {
                    problem.id = one_line(&problem.id);
                }
                Ok(ClusterCondition::Problems { node, is_leader, problems: Box::new(found) })
            }
            Err(error) if error.is_leaderless() => Ok(self.leaderless_outage(&status)),
            Err(error) => Err(error.into()),
        }
    }

    /// Describes the outage of a cluster without a leader. Of the notifying hosts that reach each other, only the one with the lowest id
    /// reports it.
    fn leaderless_outage(&self, status: &ClusterStatus) -> ClusterCondition {
        let answering: Vec<&Member> =
            status.members.iter().filter(|member| member.state != Some(MemberState::Down)).collect();
        let is_notifier_with_lower_id =
            |member: &&Member| member.id < status.node.id && self.outage_tracker.is_notifying_node(&member.name);
        let node = &status.node.name;
        let reached = answering.len();
        let members = status.members.len();
        // A node in a minority speaks only for itself, because the members that it does not reach may have a leader.
        let text = if reached < majority(members) {
            format!("no quorum: {node} reaches only {reached} of {members} members; writes on {node} fail")
        } else {
            format!("the cluster has no leader: writes fail; {node} reaches {reached} of {members} members")
        };
        ClusterCondition::Outage {
            node: node.clone(),
            text,
            is_reported_elsewhere: answering.iter().any(is_notifier_with_lower_id),
        }
    }
}
