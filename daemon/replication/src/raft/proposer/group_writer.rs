//! The task that takes groups from the queue and writes them, until no command waits.

use super::super::messages::{NotCommitted, TRACES_MAX};
use super::super::replica::RETRY_BACKOFF_MIN;
use super::group::{self, GROUP_OVERLAP_DELAY, Submission};
use super::{AttemptResult, Proposer};
use crate::telemetry::trace::Parent;
use konsul_api::time::millis;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct GroupWriter {
    proposer: Proposer,
    /// The pause after the next attempt that finds no leader.
    backoff: Duration,
}

impl GroupWriter {
    /// Queues a submission, and starts a writer unless one will take it.
    pub(super) fn enqueue(proposer: &Proposer, member: Submission) {
        let is_lone_forwarded = member.is_forwarded && member.commands.len() == 1;
        let needs_writer = proposer.queue.grouper.enqueue(member, proposer.replica.claims_leadership());
        if !needs_writer {
            return;
        }
        let writer = GroupWriter::new(proposer);
        if is_lone_forwarded {
            proposer.replica.tasks.spawn(writer.run_beside_raft());
        } else {
            writer.spawn_for_clients();
        }
    }

    fn new(proposer: &Proposer) -> GroupWriter {
        GroupWriter { proposer: proposer.clone(), backoff: RETRY_BACKOFF_MIN }
    }

    fn spawn_for_clients(mut self) {
        let proposer = self.proposer.clone();
        proposer.replica.tasks.spawn_for_clients(async move { while self.write_next_group().await {} });
    }

    /// Writes on the runtime of Raft, where a forwarded command arrives and its response leaves. That saves two changes of thread. As soon
    /// as commands queue up, the writer moves to the runtime of clients, so that their load does not delay heartbeats.
    async fn run_beside_raft(mut self) {
        while self.write_next_group().await {
            if self.proposer.queue.grouper.has_waiting() {
                return self.spawn_for_clients();
            }
        }
    }

    /// Returns `false` if there was no group, which ends this writer.
    async fn write_next_group(&mut self) -> bool {
        // The tasks that are ready now may have further commands.
        tokio::task::yield_now().await;
        let Some(members) = self.proposer.queue.grouper.gather_next_group().await else { return false };
        let leads = self.proposer.replica.claims_leadership();
        let members = if leads { members } else { group::refuse_forwarded(members) };
        if !members.is_empty() {
            self.write_group(members, leads).await;
        }
        true
    }

    /// Proposes the commands as one group and answers their callers. Commands that were not appended wait for a leader.
    async fn write_group(&mut self, mut members: Vec<Submission>, leads: bool) {
        let began = Instant::now();
        let mut tried = self.try_with_overlap(&members, leads).await;
        // A read-only node refuses the whole group. If the group was mixed, the commands that free space are tried again on their own.
        if let AttemptResult::Done(Err(error @ NotCommitted::ReadOnly { .. })) = &tried {
            let (growing, freeing) = group::split_by_state_growth(members);
            let was_mixed = !growing.is_empty() && !freeing.is_empty();
            group::reply_all(growing, Err(error.clone()));
            if !was_mixed {
                return group::reply_all(freeing, Err(error.clone()));
            }
            members = freeing;
            tried = self.try_once(&members, leads).await;
        }
        match tried {
            AttemptResult::Done(result) => {
                self.proposer.queue.grouper.end_group(&members, began);
                group::reply_all(members, result);
            }
            AttemptResult::NotAppended => self.wait_for_leader(members).await,
        }
    }

    /// Queues this node's submissions again, and pauses before the next attempt. Refuses forwarded submissions, and those that have waited
    /// too long for a leader.
    async fn wait_for_leader(&mut self, members: Vec<Submission>) {
        let Proposer { replica, queue } = &self.proposer;
        let wait_max = replica.leader_wait_max();
        let members = group::refuse_forwarded(members);
        let (late, rest): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|member| member.proposed_at.elapsed() >= wait_max);
        for member in late {
            let waited_ms = millis(member.proposed_at.elapsed());
            member.reply(AttemptResult::Done(Err(NotCommitted::NoLeader { waited_ms })));
        }
        queue.grouper.requeue(rest);
        replica.leadership.back_off(&mut self.backoff).await;
    }

    /// Makes one attempt and returns its result. So that waiting commands need not wait for it, another group writer may start when the
    /// attempt takes long, and one starts when the leader changes.
    async fn try_with_overlap(&self, members: &[Submission], leads: bool) -> AttemptResult {
        let Proposer { replica, queue } = &self.proposer;
        let leader = replica.leadership.claimed_leader();
        let mut attempt = std::pin::pin!(self.try_once(members, leads));
        if let Ok(result) = tokio::time::timeout(GROUP_OVERLAP_DELAY, &mut attempt).await {
            return result;
        }
        if queue.grouper.try_add_writer() {
            GroupWriter::new(&self.proposer).spawn_for_clients();
        }
        let Some(leader) = leader else { return attempt.await };
        tokio::select! {
            biased;
            result = &mut attempt => return result,
            () = replica.leadership.until_leader_changes(leader) => {}
        }
        // The former leader may never answer. A new group writer takes the place of this one, so that other commands reach the new leader
        // at once.
        GroupWriter::new(&self.proposer).spawn_for_clients();
        let result = attempt.await;
        queue.grouper.resume_writer();
        result
    }

    /// Makes one attempt to propose the group. Unless the attempt appended nothing and must be repeated, records how many of the group's
    /// commands are this node's own.
    async fn try_once(&self, members: &[Submission], leads: bool) -> AttemptResult {
        debug_assert!(!members.is_empty(), "a group has at least one command");
        debug_assert!(
            leads || members.iter().all(|member| !member.is_forwarded),
            "a forwarded command is never forwarded again"
        );
        let command = group::encode_group(members);
        let part_of: Vec<Parent> =
            members.iter().flat_map(|member| &member.trace_parents).take(TRACES_MAX).copied().collect();
        let tried = self.proposer.try_propose(&command, &part_of, leads, group::pace_of(members)).await;
        let own_count = members.iter().filter(|member| !member.is_forwarded).count();
        if let AttemptResult::Done(_) = tried
            && own_count > 0
        {
            let commands = f64::from(u32::try_from(own_count).expect("a group is small"));
            self.proposer.replica.metrics.raft.commands_per_group.observe(commands);
        }
        tried
    }
}
