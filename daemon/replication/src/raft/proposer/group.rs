//! Groups small commands that wait at the same time, so that they share one log entry.
//!
//! A log entry costs far more than the commands in it: work of the raft core, a flush and a message for each member, and many wake-ups. So
//! commands wait here while a group is on its way. A follower sends its group to the leader, whose next group also contains the commands of
//! all followers. A group waits a little for the prompt clients of the last one, and a command of a single client is sent at once.
//!
//! Each command of a group has its own outcome. Commands that change different rows share a log index, as the operations of a transaction
//! do. If two of them change the same row, the leader writes the group as several log entries.

use super::super::batch_window::{BatchWindow, ClientPace};
use super::super::messages::{Committed, NotCommitted};
use super::super::timer::sleep_precisely;
use super::AttemptResult;
use super::budget::{BudgetReservation, GROUPABLE_BYTES_MAX};
use crate::requester::Requester;
use crate::telemetry::trace::Parent;
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_state::{Command, Outcome, groupable_commands, grows_state};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of groups in progress.
const GROUP_WRITERS_MAX: usize = 3;
/// On the leader, the next group begins when the previous one is written, or is this old because the disk or the network is slow.
pub(super) const GROUP_OVERLAP_DELAY: Duration = Duration::from_millis(4);
/// A group does not wait for more members than this. With 256 clients, groups that wait for only half as many take a tenth more processor
/// time, because they change more pages of the state. Larger ones do not save any.
const AWAITED_SUBMISSIONS_MAX: usize = 64;
/// Commands in one group.
const GROUP_COMMANDS_MAX: usize = 512;
/// Upper bound of the bytes in one group. A single command that is larger is sent alone.
const GROUP_BYTES_MAX: usize = 256 << 10;
/// The bytes of all groups in progress.
pub(super) const GROUPED_BYTES_MAX: usize = GROUP_WRITERS_MAX * GROUP_BYTES_MAX;

/// Commands that wait for a writer.
#[derive(Debug, Default)]
pub(super) struct CommandGrouper {
    state: Mutex<GrouperState>,
    window: BatchWindow,
}

#[derive(Debug, Default)]
struct GrouperState {
    active_writers: usize,
    /// The time at which the newest group began.
    last_group_began_at: Option<Instant>,
    /// Whether a writer waits for the clients of the last group, and will take every command that joins.
    is_gathering: bool,
    /// Whether the newest group left commands behind.
    last_group_was_full: bool,
    waiting: VecDeque<Submission>,
}

/// A command of this node, or the commands that a follower sent together, and the task that waits for their outcome.
#[derive(Debug)]
pub(super) struct Submission {
    pub(super) commands: Vec<Bytes>,
    /// The time at which it was proposed. The limit for waiting without a leader counts from here.
    pub(super) proposed_at: Instant,
    pub(super) trace_parents: Vec<Parent>,
    _reservation: BudgetReservation,
    /// Whether a follower sent the commands.
    pub(super) is_forwarded: bool,
    pace: ClientPace,
    requester: Requester,
    reply: oneshot::Sender<AttemptResult>,
}

impl Submission {
    /// Returns a command that waits from now on, and the receiver of its outcome.
    pub(super) fn new(
        command: Bytes,
        share: BudgetReservation,
        part_of: Option<Parent>,
        pace: ClientPace,
    ) -> (Submission, oneshot::Receiver<AttemptResult>) {
        Submission::from_commands(vec![command], share, part_of.into_iter().collect(), pace)
    }

    /// Returns a submission with the commands that a follower sent together, and the receiver of their outcome. If the commands need a log
    /// entry of their own, gives `share` back as the error.
    pub(super) fn from_follower(
        command: &Bytes,
        share: BudgetReservation,
        part_of: &[Parent],
        pace: ClientPace,
    ) -> Result<(Submission, oneshot::Receiver<AttemptResult>), BudgetReservation> {
        let Some(commands) = groupable_commands(command) else { return Err(share) };
        let is_one_large_command = commands.len() <= 1 && command.len() > GROUPABLE_BYTES_MAX;
        if is_one_large_command {
            return Err(share);
        }
        let commands = commands.into_iter().map(|each| command.slice_ref(each)).collect();
        let (submission, answered) = Submission::from_commands(commands, share, part_of.to_vec(), pace);
        Ok((Submission { is_forwarded: true, ..submission }, answered))
    }

    fn from_commands(
        commands: Vec<Bytes>,
        share: BudgetReservation,
        trace_parents: Vec<Parent>,
        pace: ClientPace,
    ) -> (Submission, oneshot::Receiver<AttemptResult>) {
        let (reply, answered) = oneshot::channel();
        (
            Submission {
                commands,
                proposed_at: Instant::now(),
                trace_parents,
                _reservation: share,
                is_forwarded: false,
                pace,
                requester: Requester::current(),
                reply,
            },
            answered,
        )
    }

    pub(super) fn reply(self, result: AttemptResult) {
        // A client that hung up needs no response.
        drop(self.reply.send(result));
    }

    fn bytes(&self) -> usize {
        self.commands.iter().map(Bytes::len).sum()
    }
}

impl CommandGrouper {
    /// Queues a command. Returns `true` if the caller has to start a writer.
    pub(super) fn enqueue(&self, member: Submission, leads: bool) -> bool {
        let mut state = lock(&self.state);
        state.waiting.push_back(member);
        self.window.record_waiting_count(state.waiting.len());
        let is_apart = !leads || state.last_group_began_at.is_none_or(|began| began.elapsed() >= GROUP_OVERLAP_DELAY);
        let start = !state.is_gathering && state.active_writers < if is_apart { GROUP_WRITERS_MAX } else { 1 };
        state.active_writers += usize::from(start);
        start
    }

    /// Returns for how long the first command in the queue has waited.
    pub(super) fn longest_wait(&self) -> Duration {
        lock(&self.state).waiting.front().map_or(Duration::ZERO, |member| member.proposed_at.elapsed())
    }

    pub(super) fn has_waiting(&self) -> bool {
        !lock(&self.state).waiting.is_empty()
    }

    /// Whether commands wait although there may be another writer. The caller then has to start it.
    pub(super) fn try_add_writer(&self) -> bool {
        let mut state = lock(&self.state);
        let start = !state.waiting.is_empty() && !state.is_gathering && state.active_writers < GROUP_WRITERS_MAX;
        state.active_writers += usize::from(start);
        start
    }

    /// Counts a writer again that had left its slot to another one. A surplus writer ends as soon as it finds no group.
    pub(super) fn resume_writer(&self) {
        lock(&self.state).active_writers += 1;
    }

    /// Waits briefly for the clients of the last group, and then takes the next group. Returns `None` if no command waits, or if another
    /// writer is gathering. The calling writer then no longer counts as active, and must end.
    pub(super) async fn gather_next_group(&self) -> Option<Vec<Submission>> {
        {
            let mut state = lock(&self.state);
            if state.is_gathering {
                state.active_writers -= 1;
                return None;
            }
            state.is_gathering = true;
        }
        self.window.wait(|| lock(&self.state).waiting.len(), sleep_precisely).await;
        debug_assert!(lock(&self.state).is_gathering, "only one writer gathers commands at a time");
        lock(&self.state).is_gathering = false;
        self.take_next_group().map(refuse_given_up)
    }

    /// Notes that this group ends.
    pub(super) fn end_group(&self, members: &[Submission], began: Instant) {
        if let Some(awaited) = self.awaited_after(members) {
            self.window.end_batch(awaited, began);
        }
    }

    /// Returns the number of submissions that the next group waits for, if it waits.
    fn awaited_after(&self, members: &[Submission]) -> Option<usize> {
        let state = lock(&self.state);
        let returning = members.iter().filter(|member| member.pace == ClientPace::Prompt).count();
        let awaited = returning + state.waiting.len();
        // Waiting would not make a full group larger, and a lone command starts a writer itself.
        let is_useful = !state.last_group_was_full && returning > 0 && awaited > 1;
        is_useful.then_some(awaited.min(AWAITED_SUBMISSIONS_MAX))
    }

    /// Takes the oldest submissions that fit into one group, and at least one. Returns `None` if the queue is empty. The calling writer
    /// then no longer counts as active, and must end.
    fn take_next_group(&self) -> Option<Vec<Submission>> {
        let mut state = lock(&self.state);
        let mut bytes = 0;
        let mut commands = 0;
        let mut member_count = 0;
        for member in &state.waiting {
            bytes += member.bytes();
            commands += member.commands.len();
            if member_count > 0 && (commands > GROUP_COMMANDS_MAX || bytes > GROUP_BYTES_MAX) {
                break;
            }
            member_count += 1;
        }
        if member_count == 0 {
            state.active_writers -= 1;
            return None;
        }
        state.last_group_began_at = Some(Instant::now());
        state.last_group_was_full = member_count < state.waiting.len();
        Some(state.waiting.drain(..member_count).collect())
    }

    /// Queues commands again that were certainly not appended, ahead of later ones.
    pub(super) fn requeue(&self, members: Vec<Submission>) {
        let mut state = lock(&self.state);
        members.into_iter().rev().for_each(|member| state.waiting.push_front(member));
    }
}

/// Returns whether a follower has sent several commands together.
pub(super) fn is_group(command: &[u8]) -> bool {
    groupable_commands(command).is_some_and(|commands| commands.len() > 1)
}

/// Returns the pace at which the next group of this node follows. One prompt client is enough to start it.
pub(super) fn pace_of(members: &[Submission]) -> ClientPace {
    if members.iter().any(|member| member.pace == ClientPace::Prompt) {
        ClientPace::Prompt
    } else {
        ClientPace::Independent
    }
}

/// Refuses the commands of followers, because this node does not lead, and returns the others.
pub(super) fn refuse_forwarded(members: Vec<Submission>) -> Vec<Submission> {
    let (forwarded, own): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.is_forwarded);
    forwarded.into_iter().for_each(|member| member.reply(AttemptResult::NotAppended));
    own
}

/// Refuses the commands whose clients have given up, and returns the others.
fn refuse_given_up(mut members: Vec<Submission>) -> Vec<Submission> {
    for member in members.extract_if(.., |member| member.requester.has_given_up()) {
        let waited_ms = millis(member.proposed_at.elapsed());
        member.reply(AttemptResult::Done(Err(NotCommitted::NoLeader { waited_ms })));
    }
    members
}

/// Splits a group that was refused because it makes the state larger: the commands that do not could be accepted alone.
pub(super) fn split_by_state_growth(members: Vec<Submission>) -> (Vec<Submission>, Vec<Submission>) {
    members.into_iter().partition(|member| member.commands.iter().any(|command| grows_state(command)))
}

/// Encodes a group. A single command is sent unchanged.
pub(super) fn encode_group(members: &[Submission]) -> Bytes {
    let commands: Vec<&Bytes> = members.iter().flat_map(|member| &member.commands).collect();
    if let [only] = commands[..] {
        return only.clone();
    }
    let mut out = Vec::with_capacity(commands.iter().map(|command| command.len() + 4).sum::<usize>() + 16);
    Command::Group(commands.into_iter().map(|command| &command[..]).collect()).encode(&mut out);
    Bytes::from(out)
}

/// Sends each member its own outcomes, or the common error.
pub(super) fn reply_all(members: Vec<Submission>, result: Result<Committed, NotCommitted>) {
    let count: usize = members.iter().map(|member| member.commands.len()).sum();
    match result {
        Ok(Committed { index, outcome: Outcome::Group(outcomes) }) if outcomes.len() == count => {
            let mut outcomes = outcomes.into_iter();
            for member in members {
                let mut own: Vec<Outcome> = outcomes.by_ref().take(member.commands.len()).collect();
                let outcome = if own.len() == 1 { own.remove(0) } else { Outcome::Group(own) };
                member.reply(AttemptResult::Done(Ok(Committed { index, outcome })));
            }
        }
        // A single command, or the same error for all of them.
        result => members.into_iter().for_each(|member| member.reply(AttemptResult::Done(result.clone()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::proposer::budget::InFlightBudget;
    use ClientPace::{Independent, Prompt};
    use konsul_state::{Index, KvWrite, Proposal};

    type ResultReceiver = oneshot::Receiver<AttemptResult>;

    fn reservation() -> BudgetReservation {
        InFlightBudget::new(usize::MAX / 2, 1, 1).reserve(1).unwrap()
    }

    fn submission(bytes: usize) -> (Submission, ResultReceiver) {
        Submission::new(Bytes::from(vec![1; bytes]), reservation(), None, Prompt)
    }

    /// Returns a command of a client whose permissions were checked.
    fn command(write: KvWrite<'_>) -> Bytes {
        let (mut bytes, mut checked) = (Vec::new(), Vec::new());
        write.encode(&mut bytes);
        Command::AclChecked { known: 0, basis: None, by: None, command: &bytes }.encode(&mut checked);
        Bytes::from(checked)
    }

    /// Returns a member with the commands that a follower sent together.
    fn forwarded_submission(commands: &[Bytes]) -> (Submission, ResultReceiver) {
        let mut group = Vec::new();
        Command::Group(commands.iter().map(|each| &each[..]).collect()).encode(&mut group);
        Submission::from_follower(&Bytes::from(group), reservation(), &[], Prompt).unwrap()
    }

    fn submission_sizes(group: Option<Vec<Submission>>) -> Vec<usize> {
        group.unwrap_or_default().iter().map(Submission::bytes).collect()
    }

    #[test]
    fn the_number_of_group_writers_is_bounded_and_they_keep_the_order() {
        for (leads, lanes) in [(false, GROUP_WRITERS_MAX), (true, 1)] {
            let grouper = CommandGrouper::default();
            assert!(grouper.enqueue(submission(1).0, leads));
            let first = grouper.take_next_group().unwrap();
            let started = (2..=5).filter(|n| grouper.enqueue(submission(*n).0, leads)).count();
            assert_eq!(started, lanes - 1, "{leads}");
            grouper.requeue(first);
            assert_eq!(submission_sizes(grouper.take_next_group()), [1, 2, 3, 4, 5]);
            assert!(grouper.take_next_group().is_none(), "nothing waits: this lane ends");
        }
    }

    #[tokio::test]
    async fn only_one_group_writer_waits_for_more_commands() {
        let grouper = CommandGrouper::default();
        assert!(grouper.enqueue(submission(1).0, false) && grouper.enqueue(submission(2).0, false));
        lock(&grouper.state).is_gathering = true;
        assert!(!grouper.enqueue(submission(3).0, false) && grouper.gather_next_group().await.is_none());
        lock(&grouper.state).is_gathering = false;
        assert_eq!(submission_sizes(grouper.gather_next_group().await), [1, 2, 3]);
        assert!(grouper.gather_next_group().await.is_none());
        assert_eq!(lock(&grouper.state).active_writers, 0);
    }

    #[test]
    fn a_leader_with_a_slow_disk_begins_the_next_group_before_the_last_one_ends() {
        let grouper = CommandGrouper::default();
        assert!(grouper.enqueue(submission(1).0, true) && grouper.take_next_group().is_some());
        assert!(!grouper.enqueue(submission(1).0, true));
        assert!(grouper.try_add_writer() && grouper.take_next_group().is_some());
        assert!(!grouper.try_add_writer(), "nothing waits");
        std::thread::sleep(GROUP_OVERLAP_DELAY);
        assert!(grouper.enqueue(submission(1).0, true));
    }

    #[test]
    fn a_group_waits_only_for_prompt_clients_and_never_for_a_lone_one() {
        let paced = |pace: &ClientPace| Submission::new(Bytes::new(), reservation(), None, *pace).0;
        for (last_group, waiting, expected) in [
            (&[Prompt, Prompt][..], 0, Some(2)),
            (&[Prompt, Independent, Independent], 2, Some(3)),
            (&[Independent, Independent], 2, None),
            (&[Prompt, Independent], 0, None),
            (&[Prompt; 100], 0, Some(AWAITED_SUBMISSIONS_MAX)),
        ] {
            let grouper = CommandGrouper::default();
            lock(&grouper.state).waiting.extend(vec![Independent; waiting].iter().map(paced));
            let members: Vec<Submission> = last_group.iter().map(paced).collect();
            assert_eq!(grouper.awaited_after(&members), expected, "{last_group:?}");
        }
    }

    #[test]
    fn a_group_is_bounded_in_commands_and_bytes() {
        let grouper = CommandGrouper::default();
        for _ in 0..=GROUP_COMMANDS_MAX {
            grouper.enqueue(submission(1).0, false);
        }
        assert_eq!(submission_sizes(grouper.take_next_group()).len(), GROUP_COMMANDS_MAX);
        assert_eq!(submission_sizes(grouper.take_next_group()), [1]);
        for _ in 0..3 {
            grouper.enqueue(submission(GROUP_BYTES_MAX / 2).0, false);
        }
        assert_eq!(submission_sizes(grouper.take_next_group()).len(), 2);
        assert_eq!(submission_sizes(grouper.take_next_group()).len(), 1);
    }

    #[test]
    fn commands_that_free_space_are_separated_from_those_that_need_it() {
        let set = command(KvWrite::Set { key: b"a", value: b"v", flags: 0 });
        let (delete, tree) = (command(KvWrite::Delete { key: b"b" }), command(KvWrite::DeleteTree { prefix: b"c" }));
        let members =
            [&delete, &set, &tree].map(|command| Submission::new(command.clone(), reservation(), None, Prompt).0);
        let (growing, freeing) = split_by_state_growth(members.into());
        assert_eq!(growing.len(), 1);
        assert_eq!(freeing.into_iter().flat_map(|member| member.commands).collect::<Vec<_>>(), [delete, tree]);
    }

    #[test]
    fn each_submission_receives_its_own_outcomes_or_the_common_error() {
        let commands = [b"a", b"b", b"c"].map(|key| command(KvWrite::Delete { key }));
        let members = || {
            let own = Submission::new(commands[0].clone(), reservation(), None, Prompt);
            [own, forwarded_submission(&commands[1..])].into_iter().unzip::<_, _, Vec<_>, Vec<_>>()
        };
        let heard = |answered: Vec<ResultReceiver>| {
            let result = |mut answered: ResultReceiver| match answered.try_recv().unwrap() {
                AttemptResult::Done(result) => result,
                AttemptResult::NotAppended => panic!("it was appended"),
            };
            answered.into_iter().map(result).collect::<Vec<_>>()
        };
        let (group, answered) = members();
        let mut whole = Vec::new();
        Command::Group(commands.iter().map(|each| &each[..]).collect()).encode(&mut whole);
        assert_eq!(encode_group(&group), whole);
        let outcomes = [true, false, true].map(Outcome::Written);
        let committed = |outcome| Committed { index: Index::new(7), outcome };
        reply_all(group, Ok(committed(Outcome::Group(outcomes.to_vec()))));
        let expected = [outcomes[0].clone(), Outcome::Group(outcomes[1..].to_vec())];
        assert_eq!(heard(answered), expected.map(|outcome| Ok(committed(outcome))));

        let (group, answered) = members();
        let unknown = Err(NotCommitted::OutcomeUnknown { waited_ms: 3 });
        reply_all(group, unknown.clone());
        assert_eq!(heard(answered), [unknown.clone(), unknown]);
    }

    #[test]
    fn a_forwarded_command_is_not_grouped_if_it_is_large() {
        let is_shared = |command: &Bytes| Submission::from_follower(command, reservation(), &[], Prompt).is_ok();
        let set = |value: &[u8]| command(KvWrite::Set { key: b"a", value, flags: 0 });
        assert!(is_shared(&set(b"v")));
        assert!(!is_shared(&set(&[0; GROUPABLE_BYTES_MAX])));
    }

    #[test]
    fn a_node_that_does_not_lead_refuses_the_commands_of_followers() {
        let delete = command(KvWrite::Delete { key: b"a" });
        let (other, mut answered) = forwarded_submission(&[delete.clone(), delete.clone()]);
        let own = refuse_forwarded(vec![other, Submission::new(delete, reservation(), None, Prompt).0]);
        assert_eq!(own.len(), 1);
        assert!(matches!(answered.try_recv(), Ok(AttemptResult::NotAppended)));
    }
}
