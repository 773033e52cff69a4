//! Decides which node continues the cluster: a pure rule.

use super::risks::{last_position, unreachable_reason};
use crate::{
    exit::{Exit, ExitError, precondition_error, usage_error},
    output,
};
use konsul_api::{
    epoch::are_conflicting,
    number::majority,
    number::to_u64,
    recover::{RecoverPlan, StoppedNode, SurveyReply, SurveyedMember},
};

/// Chooses the survivor: the undamaged node of the newest epoch with the longest log.
pub(super) fn plan(mut nodes: Vec<StoppedNode>) -> anyhow::Result<RecoverPlan> {
    nodes.sort_by_key(|node| std::cmp::Reverse((node.damage.is_none(), node.epoch, node.last, node.node_id)));
    let usable: Vec<&StoppedNode> = nodes.iter().filter(|node| is_usable(node)).collect();
    let Some(survivor) = usable.first().copied().cloned() else { return Err(no_survivor_error(&nodes)) };
    require_one_history(&survivor, &usable)?;
    let voters: Vec<_> = survivor.members.iter().filter(|member| member.voter).collect();
    let majority = majority(voters.len());
    let has_data = |id: u64| usable.iter().any(|node| node.node_id == id && node.epoch == survivor.epoch);
    let voters_with_data: Vec<&str> =
        voters.iter().filter(|member| has_data(member.id)).map(|member| member.name.as_str()).collect();
    if voters_with_data.len() >= majority {
        let text = format!(
            "{} of {} voters still have their data ({}), and {majority} are a majority: no recovery is needed. Start \
             them, and no data is lost",
            voters_with_data.len(),
            voters.len(),
            voters_with_data.join(", ")
        );
        return Err(precondition_error(text));
    }
    let missing: Vec<String> =
        voters.iter().filter(|member| !has_data(member.id)).map(|member| member.name.clone()).collect();
    let mut warnings = warnings(&survivor, &nodes, &missing, majority);
    warnings.extend(uninspected_learner_warning(&survivor, &nodes));
    Ok(RecoverPlan {
        cluster_id: survivor.cluster_id.clone(),
        epoch: survivor.epoch,
        majority: to_u64(majority),
        survivor,
        nodes,
        missing,
        warnings,
    })
}

fn is_usable(node: &StoppedNode) -> bool {
    node.damage.is_none() && node.left_behind.is_none() && !node.cluster_id.is_empty()
}

fn no_survivor_error(nodes: &[StoppedNode]) -> anyhow::Error {
    if let Some(node) = nodes.iter().find(|node| node.left_behind.is_some()) {
        return precondition_error(format!(
            "the cluster continued without {}: to join it again, run `konsulctl recover rejoin -` there with a token of \
             the cluster. If the hosts that continued are lost, run `konsulctl recover run --allow-two-clusters` there",
            node.name
        ));
    }
    let text = "none of these nodes has undamaged data; restore a backup with `konsulctl snapshot restore`";
    ExitError::with_code(Exit::DamagedArchive, text)
}

/// Fails if a node belongs to another cluster than the survivor, or to the other side of a split.
fn require_one_history(survivor: &StoppedNode, nodes: &[&StoppedNode]) -> anyhow::Result<()> {
    if let Some(other) = nodes.iter().find(|node| node.cluster_id != survivor.cluster_id) {
        return Err(usage_error(format!(
            "{} belongs to cluster {}, but {} to cluster {}: use only nodes of one cluster",
            survivor.name, survivor.cluster_id, other.name, other.cluster_id
        )));
    }
    if let Some(other) = nodes.iter().find(|node| are_conflicting(node.epoch, survivor.epoch)) {
        return Err(usage_error(format!(
            "{} and {} continue the cluster after different take-overs: use only nodes of the side that is to continue",
            survivor.name, other.name
        )));
    }
    Ok(())
}

/// Adds the replies of the members to a plan: a voter that answers is not missing, and each member without a reply is named.
pub(super) fn with_member_replies(mut plan: RecoverPlan, requested: &[SurveyedMember]) -> RecoverPlan {
    for member in requested.iter().filter(|member| matches!(member.reply, SurveyReply::Runs(_))) {
        plan.missing.retain(|name| *name != member.name);
    }
    let voters = plan.survivor.members.iter().filter(|member| member.voter).count();
    plan.warnings = warnings(&plan.survivor, &plan.nodes, &plan.missing, majority(voters));
    plan.warnings.extend(requested.iter().filter_map(reply_warning));
    plan
}

fn reply_warning(member: &SurveyedMember) -> Option<String> {
    let name = &member.name;
    if let Some(last) = last_position(member) {
        return Some(format!("{name} answers, with index {}; it stops and has to rejoin", last.index));
    }
    let reason = unreachable_reason(member)?;
    Some(format!("{name} could not be asked: {reason}"))
}

fn uninspected_learner_warning(survivor: &StoppedNode, nodes: &[StoppedNode]) -> Option<String> {
    let is_seen = |id: u64| nodes.iter().any(|node| node.node_id == id);
    let unseen = survivor.members.iter().filter(|member| !member.voter && !is_seen(member.id));
    let unseen: Vec<&str> = unseen.map(|member| member.name.as_str()).collect();
    if unseen.is_empty() {
        return None;
    }
    Some(format!(
        "{} may have newer writes, which would be lost: compare the last index in `konsulctl cluster status` there",
        unseen.join(", ")
    ))
}

fn warnings(survivor: &StoppedNode, nodes: &[StoppedNode], missing: &[String], majority: usize) -> Vec<String> {
    let last = survivor.last.index;
    let mut warnings = Vec::new();
    if missing.len() >= majority {
        warnings.push(format!(
            "{} are a majority: writes that they acknowledged after index {last} without {} are lost, and their number \
             is unknown",
            missing.join(", "),
            survivor.name
        ));
    }
    if survivor.committed < last {
        warnings.push(format!(
            "entries {} to {last} of {} may never have been acknowledged; they are kept",
            survivor.committed + 1,
            survivor.name
        ));
    }
    if !survivor.members.iter().any(|member| member.id == survivor.node_id && member.voter) {
        warnings.push(format!("{} was not a voter; it becomes one", survivor.name));
    }
    for node in nodes.iter().filter(|node| node.damage.is_some() || node.left_behind.is_some()) {
        let why = node.damage.as_deref().or(node.left_behind.as_deref()).unwrap_or_default();
        warnings.push(format!("{} cannot be used: {why}", node.data_dir));
    }
    warnings
}

pub(super) fn describe(plan: &RecoverPlan) -> String {
    let rows = plan.nodes.iter().map(|node| {
        let state = match (&node.damage, &node.left_behind) {
            (Some(_), _) => "damaged",
            (None, Some(_)) => "excluded",
            (None, None) if node.node_id == plan.survivor.node_id => "continues",
            (None, None) => "rejoins empty",
        };
        output::row(&[&node.name, &node.last.term, &node.last.index, &node.epoch, &state])
    });
    let table = output::table(&["Node", "Term", "Index", "Epoch", ""], rows);
    let warnings: String = plan.warnings.iter().map(|warning| format!("\n! {warning}")).collect();
    format!(
        "{table}\n\nCluster {}: {} continues alone, in a new epoch. Missing: {}.{warnings}",
        plan.cluster_id,
        plan.survivor.name,
        if plan.missing.is_empty() { "none".to_owned() } else { plan.missing.join(", ") }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::{archive::ArchivedMember, recover::LogPosition};

    fn stopped_node(node_id: u64, term: u64, index: u64) -> StoppedNode {
        let member = |id: u64| ArchivedMember { id, name: format!("n{id}"), rpc: String::new(), voter: true };
        StoppedNode {
            data_dir: format!("/data/n{node_id}"),
            name: format!("n{node_id}"),
            node_id,
            cluster_id: "c".to_owned(),
            epoch: 0,
            term,
            last: LogPosition { term, index },
            committed: index,
            snapshot: 0,
            members: (1..=5).map(member).collect(),
            damage: None,
            left_behind: None,
        }
    }

    fn plan_exit_code(nodes: Vec<StoppedNode>) -> Exit {
        plan(nodes).expect_err("refused").downcast_ref::<ExitError>().expect("an exit code of its own").exit
    }

    #[test]
    fn the_survivor_is_the_node_with_the_highest_term_and_then_the_highest_index() {
        let found = plan(vec![stopped_node(1, 3, 900), stopped_node(2, 4, 100)]).expect("a plan");
        assert_eq!((found.survivor.name.as_str(), found.majority), ("n2", 3));
        assert_eq!(found.missing, ["n3", "n4", "n5"]);
        assert!(found.warnings[0].contains("after index 100"), "{:?}", found.warnings);
        let found = plan(vec![stopped_node(1, 4, 99), stopped_node(2, 4, 100)]).expect("a plan");
        assert_eq!(found.nodes.iter().map(|node| node.node_id).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn recovery_is_refused_while_a_majority_still_has_its_data() {
        assert_eq!(
            plan_exit_code(vec![stopped_node(1, 3, 9), stopped_node(2, 3, 9), stopped_node(4, 3, 7)]),
            Exit::UnmetPrecondition
        );
        let damaged = StoppedNode { damage: Some("a hole".to_owned()), ..stopped_node(4, 3, 10) };
        let found =
            plan(vec![stopped_node(1, 3, 9), stopped_node(2, 3, 9), damaged]).expect("a damaged node does not count");
        assert_eq!(found.survivor.node_id, 2);
        assert!(found.warnings.iter().any(|warning| warning.contains("a hole")), "{:?}", found.warnings);
    }

    #[test]
    fn nodes_of_an_older_epoch_are_neither_chosen_nor_counted() {
        let newer = StoppedNode { epoch: 1, ..stopped_node(3, 2, 5) };
        let found = plan(vec![stopped_node(1, 9, 900), stopped_node(2, 9, 900), newer]).expect("a plan");
        assert_eq!((found.survivor.node_id, found.epoch), (3, 1));
        assert_eq!(found.missing, ["n1", "n2", "n4", "n5"]);
    }

    #[test]
    fn an_uninspected_learner_may_have_newer_writes() {
        let mut only = stopped_node(4, 3, 9);
        only.members.iter_mut().for_each(|member| member.voter = member.id <= 3);
        let found = plan(vec![only]).expect("a plan");
        assert!(
            found.warnings.iter().any(|warning| warning.starts_with("n5 may have newer writes")),
            "{:?}",
            found.warnings
        );
    }

    #[test]
    fn recovery_from_a_node_that_the_cluster_continued_without_is_refused_with_advice_to_rejoin() {
        let behind = StoppedNode { left_behind: Some("n2 continued".to_owned()), ..stopped_node(1, 3, 9) };
        let error = plan(vec![behind]).expect_err("refused").to_string();
        assert!(error.contains("recover rejoin"), "{error}");
    }

    #[test]
    fn a_plan_needs_an_undamaged_node_and_a_single_cluster() {
        let damaged = StoppedNode { damage: Some("a hole".to_owned()), ..stopped_node(1, 3, 9) };
        assert_eq!(plan_exit_code(vec![damaged]), Exit::DamagedArchive);
        let other = StoppedNode { cluster_id: "d".to_owned(), ..stopped_node(2, 3, 9) };
        assert_eq!(plan_exit_code(vec![stopped_node(1, 3, 9), other]), Exit::Usage);
        let rivals =
            [(1, 1_000_001), (2, 1_000_002)].map(|(id, epoch)| StoppedNode { epoch, ..stopped_node(id, 3, 9) });
        assert_eq!(plan_exit_code(rivals.into()), Exit::Usage);
    }
}
