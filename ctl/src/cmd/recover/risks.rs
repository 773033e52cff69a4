//! Decides whether the replies of the other members allow a take-over: a pure rule.
//!
//! Two take-overs at the same time exclude each other without a lock. Each stops its own node, and only then asks the other one for the last
//! time. So at least one of them finds a member that does not answer, and refuses.

use crate::exit::precondition_error;
use konsul_api::{
    number::majority,
    recover::{LogPosition, PreRecoverySurvey, StoppedNode, SurveyReply, SurveyedMember},
};

/// The risks that the user accepts.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Overrides")]
pub(super) struct AcceptedRisks {
    /// Continue although a majority of the voters answers. They stop for good
    #[arg(long)]
    pub(super) allow_ending_majority: bool,
    /// Continue although another member has newer writes. They are lost
    #[arg(long)]
    allow_lost_writes: bool,
    /// Continue although another host has taken over, or may be doing so. Both accept writes, and report that when they meet
    #[arg(long)]
    pub(super) allow_two_clusters: bool,
    /// Continue although this host lacks the sealing key. The cluster cannot admit hosts or renew certificates without it
    #[arg(long)]
    allow_missing_sealing_key: bool,
}

/// Returns the names of the members whose reply meets the condition, or `None` if there is no such member.
fn member_names_where(survey: &PreRecoverySurvey, is_meant: impl Fn(&SurveyedMember) -> bool) -> Option<String> {
    let names: Vec<&str> = survey.members.iter().filter(|it| is_meant(it)).map(|it| it.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns the end of the log of a member that answers.
pub(super) fn last_position(member: &SurveyedMember) -> Option<LogPosition> {
    if let SurveyReply::Runs(last) = member.reply { Some(last) } else { None }
}

/// Returns the reason why a member could not be asked.
pub(super) fn unreachable_reason(member: &SurveyedMember) -> Option<&str> {
    match &member.reply {
        SurveyReply::HandshakeFailed(why) | SurveyReply::Silent(why) | SurveyReply::Unreachable(why) => Some(why),
        SurveyReply::Expired => Some("it runs, but a certificate has expired"),
        SurveyReply::Runs(_) | SurveyReply::NewerEpoch | SurveyReply::OlderEpoch | SurveyReply::Removed => None,
    }
}

/// Objects if this node and the other running voters form a majority, so that no take-over is needed.
fn working_majority_risk(here: &StoppedNode, survey: &PreRecoverySurvey) -> Option<String> {
    let running_names = member_names_where(survey, is_running_voter)?;
    let voters = here.members.iter().filter(|member| member.voter).count();
    let is_voter_here = here.members.iter().any(|member| member.id == here.node_id && member.voter);
    let running_elsewhere = survey.members.iter().filter(|member| is_running_voter(member)).count();
    let available = running_elsewhere + usize::from(is_voter_here);
    if available < majority(voters) {
        return None;
    }
    let advice = survey.members.iter().find_map(handshake_advice).unwrap_or_default();
    Some(format!(
        "{available} of {voters} voters are available, and a take-over would stop {running_names} for good: let the node \
         of this host run, and no write is lost{advice}"
    ))
}

fn is_running_voter(member: &SurveyedMember) -> bool {
    member.voter
        && matches!(member.reply, SurveyReply::Runs(_) | SurveyReply::Expired | SurveyReply::HandshakeFailed(_))
}

/// Returns a further sentence if the handshake with this voter fails.
fn handshake_advice(member: &SurveyedMember) -> Option<String> {
    match &member.reply {
        SurveyReply::HandshakeFailed(why) if member.voter => Some(format!(
            ". The handshake with {} fails ({why}): correct the certificates, or stop that node if it is no longer a member",
            member.name
        )),
        _ => None,
    }
}

fn lost_writes_risk(here: &StoppedNode, survey: &PreRecoverySurvey) -> Option<String> {
    let (last, name) = survey.members.iter().filter_map(|member| Some((last_position(member)?, &member.name))).max()?;
    if last <= here.last {
        return None;
    }
    Some(format!(
        "{name} has newer writes, up to index {} of term {}, and {} only up to index {} of term {}: run this on {name}",
        last.index, last.term, here.name, here.last.index, here.last.term
    ))
}

fn two_clusters_risk(here: &StoppedNode, survey: &PreRecoverySurvey) -> Option<String> {
    if let Some(names) = member_names_where(survey, |member| member.reply == SurveyReply::Removed) {
        return Some(format!(
            "according to {names}, the cluster has removed {} and continued without it: run this on a member",
            here.name
        ));
    }
    let names = member_names_where(survey, |member| member.reply == SurveyReply::NewerEpoch)?;
    Some(format!(
        "the cluster was recovered already, and continues on {names}: create a token there, and run `konsulctl recover \
         rejoin -` here"
    ))
}

fn missing_sealing_key_risk(here: &StoppedNode, survey: &PreRecoverySurvey) -> Option<String> {
    if !survey.lacks_sealing_key {
        return None;
    }
    Some(format!(
        "{} lacks the sealing key, so it could neither admit hosts nor renew certificates: run this on another \
         member, or copy secrets/sealing.key from the data directory of one",
        here.name
    ))
}

/// The reasons against a take-over, as lines of an error.
#[derive(Default)]
struct Objections(Vec<String>);

impl Objections {
    /// Adds a risk, if there is one, with the option that accepts it.
    fn add(&mut self, risk: Option<String>, option: &str) {
        if let Some(risk) = risk {
            self.0.push(format!("\n- {risk} (override: {option})"));
        }
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn refuse_if_any(self) -> anyhow::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        Err(precondition_error(format!("no take-over; nothing was changed{}", self.0.concat())))
    }
}

impl AcceptedRisks {
    /// Checks the replies. `here`: the node of this host.
    pub(super) fn check(&self, here: &StoppedNode, survey: &PreRecoverySurvey) -> anyhow::Result<()> {
        let mut objections = Objections::default();
        if !self.allow_ending_majority {
            objections.add(working_majority_risk(here, survey), "--allow-ending-majority");
        }
        if !self.allow_two_clusters {
            objections.add(two_clusters_risk(here, survey), "--allow-two-clusters");
        }
        // The advice to run the command on another host would be wrong while a cluster works.
        let is_recovery_needed = objections.is_empty();
        if is_recovery_needed && !self.allow_lost_writes {
            objections.add(lost_writes_risk(here, survey), "--allow-lost-writes");
        }
        if is_recovery_needed && !self.allow_missing_sealing_key {
            objections.add(missing_sealing_key_risk(here, survey), "--allow-missing-sealing-key");
        }
        objections.refuse_if_any()
    }

    /// Checks the replies of the former members before a node starts that an interrupted command has made the only voter. The last entry
    /// of `here` is that of the take-over.
    pub(super) fn check_resumed_recovery(&self, here: &StoppedNode, survey: &PreRecoverySurvey) -> anyhow::Result<()> {
        let mut objections = Objections::default();
        if !self.allow_lost_writes {
            objections.add(writes_since_take_over_risk(here, survey), "--allow-lost-writes");
        }
        if !self.allow_two_clusters {
            objections.add(two_clusters_risk(here, survey), "--allow-two-clusters");
        }
        objections.refuse_if_any()
    }

    /// Checks that the members that answered before this node was stopped still answer. `again`: their second replies.
    pub(super) fn check_still_reachable(&self, again: &PreRecoverySurvey) -> anyhow::Result<()> {
        let mut objections = Objections::default();
        if !self.allow_two_clusters {
            objections.add(concurrent_take_over_risk(again), "--allow-two-clusters");
        }
        objections.refuse_if_any()
    }

    /// Checks that no member is stopped on a host that is up, because a take-over looks like that. `is_known`: whether the user has
    /// accounted for the member with this name.
    pub(super) fn check_no_member_stopped(
        &self,
        survey: &PreRecoverySurvey,
        is_known: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let mut objections = Objections::default();
        if !self.allow_two_clusters {
            let mut unknown_members = survey.members.iter().filter(|member| !is_known(&member.name));
            objections.add(unknown_members.find_map(stopped_member_risk), "--allow-two-clusters");
        }
        objections.refuse_if_any()
    }
}

fn writes_since_take_over_risk(here: &StoppedNode, survey: &PreRecoverySurvey) -> Option<String> {
    let has_more = |member: &SurveyedMember| last_position(member).is_some_and(|last| last.index >= here.last.index);
    let names = member_names_where(survey, has_more)?;
    Some(format!(
        "since the interrupted take-over, {names} answered with newer writes: do not start this node, and run \
         `konsulctl recover rejoin --allow-lost-writes -` here with a token from there"
    ))
}

fn concurrent_take_over_risk(second_survey: &PreRecoverySurvey) -> Option<String> {
    let names = member_names_where(second_survey, |member| unreachable_reason(member).is_some())?;
    Some(format!(
        "{names} stopped answering just now, so another take-over may have begun there: run this on one host only"
    ))
}

/// Objects if the member could not be asked although its host may be up.
fn stopped_member_risk(member: &SurveyedMember) -> Option<String> {
    let is_host_down = matches!(member.reply, SurveyReply::Unreachable(_));
    if is_host_down {
        return None;
    }
    let name = &member.name;
    let why = unreachable_reason(member)?;
    Some(format!(
        "{name} does not answer ({why}), but its host may be up, with newer writes or another take-over: \
         start its node, or make sure that it is off and stays off, then add --dead {name}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use SurveyReply::{Expired, HandshakeFailed, NewerEpoch, OlderEpoch, Removed, Runs, Silent, Unreachable};
    use konsul_api::archive::ArchivedMember;

    fn reply_at(term: u64, index: u64) -> SurveyReply {
        Runs(LogPosition { term, index })
    }

    fn host_down() -> SurveyReply {
        Unreachable("no route to host".to_owned())
    }

    /// Returns the refusal for the member with this id, whose log ends at index 100 of term 3. n1 to n3 vote, n4 and n5 do not. Members
    /// without a reply are off.
    fn refusal(
        id: u64,
        replies: &[(u64, SurveyReply)],
        lacks_sealing_key: bool,
        risks: &AcceptedRisks,
    ) -> Option<String> {
        let member = |id: u64| ArchivedMember { id, name: format!("n{id}"), rpc: String::new(), voter: id <= 3 };
        let here = StoppedNode {
            data_dir: String::new(),
            name: format!("n{id}"),
            node_id: id,
            cluster_id: String::new(),
            epoch: 0,
            term: 3,
            last: LogPosition { term: 3, index: 100 },
            committed: 100,
            snapshot: 0,
            members: (1..=5).map(member).collect(),
            damage: None,
            left_behind: None,
        };
        let requested = |ArchivedMember { id, name, voter, .. }| {
            let reply = replies.iter().find(|(of, _)| *of == id).map_or_else(host_down, |(_, reply)| reply.clone());
            SurveyedMember { name, voter, reply }
        };
        let members = (1..=5).filter(|other| *other != id).map(member).map(requested).collect();
        let survey = PreRecoverySurvey {
            data_dir: String::new(),
            cluster_id: String::new(),
            node_id: id,
            epoch: 0,
            lacks_sealing_key,
            missing_bytes: 0,
            members,
        };
        let checked = risks.check(&here, &survey).and_then(|()| risks.check_no_member_stopped(&survey, |_| false));
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn each_refusal_names_the_host_and_only_its_own_option_overrides_it() {
        let options = [
            ("--allow-ending-majority", AcceptedRisks { allow_ending_majority: true, ..AcceptedRisks::default() }),
            ("--allow-lost-writes", AcceptedRisks { allow_lost_writes: true, ..AcceptedRisks::default() }),
            ("--allow-two-clusters", AcceptedRisks { allow_two_clusters: true, ..AcceptedRisks::default() }),
            (
                "--allow-missing-sealing-key",
                AcceptedRisks { allow_missing_sealing_key: true, ..AcceptedRisks::default() },
            ),
        ];
        let table = [
            (
                4,
                vec![(1, reply_at(3, 100)), (3, reply_at(3, 90))],
                false,
                "stop n1, n3 for good",
                "--allow-ending-majority",
            ),
            (1, vec![(2, reply_at(3, 90))], false, "2 of 3 voters", "--allow-ending-majority"),
            (4, vec![(1, reply_at(3, 101)), (5, reply_at(3, 102))], false, "run this on n5", "--allow-lost-writes"),
            (4, vec![(5, reply_at(4, 50))], false, "run this on n5", "--allow-lost-writes"),
            (4, vec![(5, Removed)], false, "according to n5", "--allow-two-clusters"),
            (4, vec![(5, Expired)], false, "a certificate has expired", "--allow-two-clusters"),
            (4, vec![(5, NewerEpoch)], false, "continues on n5", "--allow-two-clusters"),
            (4, vec![(5, Silent("refused".to_owned()))], false, "--dead n5", "--allow-two-clusters"),
            (4, vec![], true, "n4 lacks the sealing key", "--allow-missing-sealing-key"),
        ];
        for (id, replies, lacks_key, words, option) in table {
            let why = refusal(id, &replies, lacks_key, &AcceptedRisks::default()).expect(words);
            assert!(why.contains(words) && why.contains(option), "{why}");
            for (given, risks) in &options {
                assert_eq!(refusal(id, &replies, lacks_key, risks).is_none(), *given == option, "{given} after: {why}");
            }
        }
    }

    #[test]
    fn a_take_over_is_refused_if_a_majority_of_voters_runs_but_rejects_an_expired_certificate() {
        let why = refusal(4, &[(1, Expired), (2, Expired)], false, &AcceptedRisks::default()).expect("a refusal");
        assert!(why.contains("stop n1, n2 for good: let the node of this host run"), "{why}");
    }

    #[test]
    fn a_voter_whose_handshake_fails_counts_as_running() {
        let replies = [(2, HandshakeFailed("UnknownCA".to_owned()))];
        let why = refusal(1, &replies, false, &AcceptedRisks::default()).expect("a refusal");
        assert!(why.contains("2 of 3 voters") && why.contains("n2 fails (UnknownCA)"), "{why}");
    }

    #[test]
    fn members_that_are_stopped_lagging_or_a_minority_do_not_prevent_a_take_over() {
        let table = [
            (4, vec![]),
            (4, vec![(5, reply_at(3, 100))]),
            (4, vec![(5, reply_at(2, 900))]),
            (4, vec![(1, reply_at(3, 100)), (5, reply_at(3, 99))]),
            (1, vec![(4, reply_at(3, 100)), (5, reply_at(3, 100))]),
            (4, vec![(1, OlderEpoch), (2, OlderEpoch)]),
        ];
        for (id, replies) in table {
            assert_eq!(refusal(id, &replies, false, &AcceptedRisks::default()), None, "n{id} with {replies:?}");
        }
    }
}
