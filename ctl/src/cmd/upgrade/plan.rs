//! Decides the order in which nodes are upgraded: a pure rule.

use super::nodes::Node;
use konsul_api::cluster::{Member, Role};
use serde::Serialize;

/// The first node is watched this many times as long as the others.
const FIRST_SOAK_FACTOR: u64 = 4;

/// The upgrade of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct NodeUpgrade {
    #[serde(flatten)]
    pub(super) node: Node,
    /// Time for which the node must stay healthy with its new binary.
    pub(super) soak_s: u64,
    /// Whether an earlier run has already upgraded it.
    pub(super) done: bool,
}

/// Returns the nodes sorted by name, with the leader last, or `None` if there is no leader. The first one is watched for the whole
/// `soak_s`.
pub(super) fn upgrade_order(
    members: &[Member],
    soak_s: u64,
    is_done: impl Fn(&str) -> bool,
) -> Option<Vec<NodeUpgrade>> {
    if !members.iter().any(|member| member.role == Role::Leader) {
        return None;
    }
    let mut members: Vec<&Member> = members.iter().collect();
    members.sort_by_key(|member| (member.role == Role::Leader, member.name.clone()));
    let mut upgrades = Vec::new();
    for member in members {
        let soak_s = if upgrades.is_empty() { soak_s } else { soak_s / FIRST_SOAK_FACTOR };
        upgrades.push(NodeUpgrade { node: Node::from_member(member), soak_s, done: is_done(&member.name) });
    }
    Some(upgrades)
}

#[cfg(test)]
mod tests {
    use super::upgrade_order;
    use konsul_api::cluster::Member;
    use serde_json::json;

    fn member(name: &str, role: &str) -> Member {
        let member = json!({ "id": 1, "name": name, "rpc": "[::1]:8300", "http": "http://[::1]:8500", "role": role,
                             "voter": true, "lag": null, "last_contact_ms": null });
        serde_json::from_value(member).expect("a member")
    }

    #[test]
    fn the_leader_is_upgraded_last_and_the_first_node_is_watched_for_longest() {
        let members = [member("n1", "leader"), member("n3", "follower"), member("n2", "follower")];
        let turns = upgrade_order(&members, 60, |node| node == "n3").expect("there is a leader");
        let found: Vec<_> = turns.iter().map(|turn| (turn.node.name.as_str(), turn.soak_s, turn.done)).collect();
        assert_eq!(found, [("n2", 60, false), ("n3", 15, true), ("n1", 15, false)]);
        assert_eq!(turns[0].node.host, "::1");
        assert_eq!(upgrade_order(&members[1..], 60, |_| false), None);
    }
}
