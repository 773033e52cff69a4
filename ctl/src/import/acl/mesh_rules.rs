//! Rules for the identities of Consul's service mesh, which its built-in policies contain since 1.17.
//!
//! They decide nothing in Konsul, whose state machine refuses them. So they move as comments, and become rules again on the way back.

use crate::format::hcl;

const MESH_RULE_KINDS: [&str; 2] = ["identity", "identity_prefix"];
const COMMENT_PREFIX: &str = "# Only in Consul: ";

/// Turns the mesh rules of a policy into comments. Returns `None` if there are none, if the policy cannot be parsed, or if they share a
/// line with other rules.
pub(super) fn comment_out(rules: &str) -> Option<String> {
    let mut is_in_mesh_rule = false;
    let mut result = String::new();
    for line in rules.split_inclusive('\n') {
        if line.split_whitespace().next().is_some_and(|word| MESH_RULE_KINDS.contains(&word)) {
            is_in_mesh_rule = true;
        }
        if is_in_mesh_rule {
            result.push_str(COMMENT_PREFIX);
        }
        result.push_str(line);
        if line.contains('}') {
            is_in_mesh_rule = false;
        }
    }
    // The loop works on whole lines, so the parser confirms that exactly the other kinds of rules remain.
    let mut other_kinds = rule_kinds(rules)?;
    other_kinds.retain(|kind| !MESH_RULE_KINDS.contains(&kind.as_str()));
    let keeps_other_rules = rule_kinds(&result)? == other_kinds;
    if result != rules && keeps_other_rules { Some(result) } else { None }
}

/// Returns the kind of each rule, or `None` if the rules cannot be parsed.
fn rule_kinds(rules: &str) -> Option<Vec<String>> {
    Some(hcl::parse(rules).ok()?.into_iter().map(|(kind, _)| kind).collect())
}

pub(super) fn uncomment(rules: &str) -> String {
    rules.split_inclusive('\n').map(|line| line.strip_prefix(COMMENT_PREFIX).unwrap_or(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commenting_out_mesh_rules_never_disables_another_rule() {
        let rules = "identity_prefix \"\" {\n policy = \"read\"\n}\nkey \"a\" { policy = \"deny\" }";
        let moved = comment_out(rules).unwrap();
        assert_eq!(hcl::parse(&moved).unwrap().len(), 1);
        assert_eq!(uncomment(&moved), rules);
        assert_eq!(comment_out(&rules.replace("}\n", "} ")), None);
    }
}
