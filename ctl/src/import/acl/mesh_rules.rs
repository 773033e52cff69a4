//! Rules for the identities of Consul's service mesh, which its built-in policies contain since 1.17.
//!
//! They decide nothing in Konsul, whose state machine refuses them. So they move as comments, and become rules again on the way back.

use crate::format::hcl;

const MESH_RULE_KINDS: [&str; 2] = ["identity", "identity_prefix"];
const COMMENT_PREFIX: &str = "# Only in Consul: ";

/// Turns these rules into comments. Returns `None` if there are none, or if they share a line with other rules.
pub(super) fn comment_out(rules: &str) -> Option<String> {
    let mut is_inside = false;
    let mut result = String::new();
    for line in rules.split_inclusive('\n') {
        is_inside |= line.split_whitespace().next().is_some_and(|word| MESH_RULE_KINDS.contains(&word));
        result.extend([if is_inside { COMMENT_PREFIX } else { "" }, line]);
        is_inside &= !line.contains('}');
    }
    let kinds = |rules: &str| Some(hcl::parse(rules).ok()?.into_iter().map(|(kind, _)| kind));
    let others = kinds(rules)?.filter(|kind| !MESH_RULE_KINDS.contains(&kind.as_str()));
    (result != rules && others.eq(kinds(&result)?)).then_some(result)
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
