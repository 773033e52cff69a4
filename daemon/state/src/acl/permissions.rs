//! The combined permissions of all rules that apply to a client.

use super::rule::{Level, Resource, Rule};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The memory that a compiled rule takes besides its name.
const RULE_OVERHEAD_BYTES: usize = 80;

/// The rules of one client. Each policy stays a set of its own, so that all its tokens share one copy. A clone copies no rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Permissions {
    /// None of them is empty.
    sets: Vec<Arc<RuleSet>>,
    /// Whether a list of keys requires the level `list`.
    needs_list_level: bool,
}

type RuleSet = BTreeMap<Resource, NameRules>;

/// Rules for one kind of resource. The names are in the form in which they are compared.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct NameRules {
    exact: BTreeMap<Vec<u8>, Level>,
    prefixes: BTreeMap<Vec<u8>, Level>,
}

impl Permissions {
    /// Merges rules. If two rules have the same name, the stronger one applies, no matter which policy it is from.
    pub fn from_rules<'r>(rules: impl IntoIterator<Item = &'r Rule>) -> Permissions {
        let mut set = RuleSet::new();
        for Rule { resource, name, is_prefix, level } in rules {
            let names = set.entry(*resource).or_default();
            let names = if *is_prefix { &mut names.prefixes } else { &mut names.exact };
            add_level(names, resource.normalize_name(name.as_bytes()).into_owned(), *level);
        }
        Permissions::from_set(set)
    }

    fn from_set(set: RuleSet) -> Permissions {
        let sets = if set.is_empty() { Vec::new() } else { vec![Arc::new(set)] };
        Permissions { sets, needs_list_level: false }
    }

    /// Adds the rules of `other`, with the same effect as if [`Permissions::from_rules`] had merged them.
    pub fn include(&mut self, other: &Permissions) {
        self.sets.extend(other.sets.iter().cloned());
    }

    /// Estimates the memory that the rules take.
    pub fn size_bytes(&self) -> usize {
        let of_resources = self.sets.iter().flat_map(|set| set.values());
        let names = of_resources.flat_map(|names| names.exact.keys().chain(names.prefixes.keys()));
        names.map(|name| RULE_OVERHEAD_BYTES + name.len()).sum()
    }

    /// Copies all rules into one set.
    fn merged(&self) -> RuleSet {
        let mut merged = RuleSet::new();
        for (resource, names) in self.sets.iter().flat_map(|set| set.iter()) {
            let to = merged.entry(*resource).or_default();
            for (name, level) in &names.exact {
                add_level(&mut to.exact, name.clone(), *level);
            }
            for (name, level) in &names.prefixes {
                add_level(&mut to.prefixes, name.clone(), *level);
            }
        }
        merged
    }

    /// Returns the same rules with this setting: a list of keys requires the level `list` if it is true, else `read`.
    pub fn with_list_level(self, needs_list_level: bool) -> Permissions {
        Permissions { needs_list_level, ..self }
    }

    /// Whether a list of keys requires the level `list`.
    pub fn needs_list_level(&self) -> bool {
        self.needs_list_level
    }

    /// Returns the merged rules. [`Permissions::from_rules`] returns permissions with the same effect for them.
    pub fn rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (resource, names) in &self.merged() {
            for (is_prefix, names) in [(false, &names.exact), (true, &names.prefixes)] {
                let rule = |(name, level): (&Vec<u8>, &Level)| {
                    Rule::new(*resource, &String::from_utf8_lossy(name), is_prefix, *level)
                };
                rules.extend(names.iter().map(rule));
            }
        }
        rules
    }

    /// Returns the permissions that both have. The result has no rule without an effect, so equal permissions have equal rules.
    pub fn intersection(&self, other: &Permissions) -> Permissions {
        let needs_list_level = self.needs_list_level || other.needs_list_level;
        let mut result = RuleSet::new();
        let other_set = other.merged();
        for (resource, own_rules) in &self.merged() {
            let Some(other_rules) = other_set.get(resource) else { continue };
            // A side that does not need the level `list` may list all keys that it reads.
            // If the result needs that level, `read` on such a side therefore counts as `list`.
            let effective_level = |side: &Permissions, level: Option<Level>| match level.unwrap_or(Level::Deny) {
                Level::Read if *resource == Resource::Key && needs_list_level && !side.needs_list_level => Level::List,
                level => level,
            };
            let names = own_rules.combine(other_rules, |own_level, other_level| {
                effective_level(self, own_level).min(effective_level(other, other_level))
            });
            if names != NameRules::default() {
                result.insert(*resource, names);
            }
        }
        Permissions::from_set(result).with_list_level(needs_list_level)
    }

    /// Whether the keys under a prefix may be listed. The list contains only the keys that the client may read.
    pub fn allows_listing(&self, prefix: &[u8]) -> bool {
        !self.needs_list_level || self.allows(Resource::Key, prefix, Level::List)
    }

    /// Whether a name may be used at the wanted level. The exact rule for the name decides, else the rule with the longest matching prefix.
    pub fn allows(&self, resource: Resource, name: &[u8], wanted: Level) -> bool {
        self.level(resource, &resource.normalize_name(name)).is_some_and(|level| level.includes(wanted))
    }

    /// Whether a host or a service may be read only without the details of its checks.
    pub fn allows_only_lookup(&self, resource: Resource, name: &[u8]) -> bool {
        self.level(resource, &resource.normalize_name(name)) == Some(Level::Lookup)
    }

    /// Whether at least one resource of this kind may be written.
    pub fn allows_writing_any(&self, resource: Resource) -> bool {
        self.levels_under_prefix(resource, b"").any(|level| level == Level::Write)
    }

    /// Returns a rule for keys that `other` may write and these permissions may not; `None`: they may write all that `other` may.
    pub fn missing_key_write(&self, other: &Permissions) -> Option<Rule> {
        let may_write = |side: &Permissions, rule: &Rule| {
            let name = rule.name.as_bytes();
            let level =
                if rule.is_prefix { side.prefix_level(Resource::Key, name) } else { side.level(Resource::Key, name) };
            level == Some(Level::Write)
        };
        // A level changes only at the name of a rule.
        let mut rules = other.rules().into_iter().chain(self.rules()).filter(|rule| rule.resource == Resource::Key);
        let missing = rules.find(|rule| may_write(other, rule) && !may_write(self, rule))?;
        Some(Rule { level: Level::Write, ..missing })
    }

    /// Whether all keys under a prefix may be deleted by one command.
    pub fn allows_deleting_tree(&self, prefix: &[u8]) -> bool {
        self.allows_tree(Resource::Key, prefix, Level::Write)
    }

    /// Whether a list of everything under a prefix is certain to be complete.
    pub fn allows_reading_tree(&self, resource: Resource, prefix: &[u8]) -> bool {
        self.allows_tree(resource, prefix, Level::Read)
    }

    /// Whether the rule for all names under a prefix allows the level, and no rule for a longer name allows less.
    fn allows_tree(&self, resource: Resource, prefix: &[u8], wanted: Level) -> bool {
        self.prefix_level(resource, prefix).is_some_and(|level| level.includes(wanted))
            && self.levels_under_prefix(resource, prefix).all(|level| level.includes(wanted))
    }

    /// Whether a readable name under a prefix is possible. If not, a list of them is always empty.
    pub fn may_read_any_under(&self, resource: Resource, prefix: &[u8]) -> bool {
        self.prefix_level(resource, prefix)
            .into_iter()
            .chain(self.levels_under_prefix(resource, prefix))
            .any(|level| level.includes(Level::Read))
    }

    fn rules_of(&self, resource: Resource) -> impl Iterator<Item = &NameRules> {
        self.sets.iter().filter_map(move |set| set.get(&resource))
    }

    /// Returns the level of a name that is in the form in which it is compared.
    fn level(&self, resource: Resource, name: &[u8]) -> Option<Level> {
        let exact = self.rules_of(resource).filter_map(|names| names.exact.get(name).copied());
        exact.reduce(Level::merged).or_else(|| self.prefix_level(resource, name))
    }

    /// Returns the level of the longest prefix that matches `name`, in whichever sets it is.
    fn prefix_level(&self, resource: Resource, name: &[u8]) -> Option<Level> {
        let longest = self.rules_of(resource).filter_map(|names| names.longest_prefix(name)).reduce(|a, b| {
            match a.length.cmp(&b.length) {
                Ordering::Less => b,
                Ordering::Equal => PrefixMatch { level: a.level.merged(b.level), ..a },
                Ordering::Greater => a,
            }
        });
        longest.map(|found| found.level)
    }

    /// Returns the merged levels of all rules whose names begin with `prefix`.
    fn levels_under_prefix<'a>(&'a self, resource: Resource, prefix: &'a [u8]) -> impl Iterator<Item = Level> {
        self.rules_of(resource).flat_map(move |names| {
            let exact = names_under(&names.exact, prefix).filter_map(move |name| self.level(resource, name));
            exact.chain(names_under(&names.prefixes, prefix).filter_map(move |name| self.prefix_level(resource, name)))
        })
    }
}

/// The prefix rule that matches a name.
#[derive(Clone, Copy)]
struct PrefixMatch {
    length: usize,
    level: Level,
}

fn add_level(levels: &mut BTreeMap<Vec<u8>, Level>, name: Vec<u8>, level: Level) {
    let known = levels.entry(name).or_insert(level);
    *known = known.merged(level);
}

fn names_under<'a>(levels: &'a BTreeMap<Vec<u8>, Level>, prefix: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let from: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(prefix), Bound::Unbounded);
    levels.range::<[u8], _>(from).map(|(name, _)| name.as_slice()).take_while(move |name| name.starts_with(prefix))
}

impl NameRules {
    fn level(&self, name: &[u8]) -> Option<Level> {
        self.exact.get(name).copied().or_else(|| self.longest_prefix_level(name))
    }

    /// Returns the fewest rules that give each name the level which `combine` makes of its two levels.
    fn combine(&self, other: &NameRules, combine: impl Fn(Option<Level>, Option<Level>) -> Level) -> NameRules {
        let mut result = NameRules::default();
        let inherited = |result: &NameRules, name| result.longest_prefix_level(name).unwrap_or(Level::Deny);
        // In order, so that each prefix follows the shorter ones that contain it.
        for prefix in self.prefixes.keys().chain(other.prefixes.keys()).collect::<BTreeSet<_>>() {
            let level = combine(self.longest_prefix_level(prefix), other.longest_prefix_level(prefix));
            if level != inherited(&result, prefix) {
                result.prefixes.insert(prefix.clone(), level);
            }
        }
        for name in self.exact.keys().chain(other.exact.keys()) {
            let level = combine(self.level(name), other.level(name));
            if level != inherited(&result, name) {
                result.exact.insert(name.clone(), level);
            }
        }
        result
    }

    fn longest_prefix_level(&self, name: &[u8]) -> Option<Level> {
        self.longest_prefix(name).map(|found| found.level)
    }

    /// Returns the longest prefix rule that matches `name`. It examines only a few rules, however many there are.
    fn longest_prefix(&self, name: &[u8]) -> Option<PrefixMatch> {
        // Looks at the last rule that sorts at or before `candidate`, and shortens `candidate` until that rule is a prefix of `name`.
        let mut candidate = name;
        loop {
            let before: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Included(candidate));
            let (found, level) = self.prefixes.range::<[u8], _>(before).next_back()?;
            if name.starts_with(found) {
                return Some(PrefixMatch { length: found.len(), level: *level });
            }
            // Any other matching prefix is at most as long as the common beginning of both.
            let common = candidate.iter().zip(found).take_while(|(a, b)| a == b).count();
            candidate = &name[..common];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Level::{List, Read, Write};

    fn permissions(policies: &[&str]) -> Permissions {
        let rules: Vec<Rule> = policies.iter().flat_map(|text| Rule::parse(text).unwrap()).collect();
        Permissions::from_rules(&rules)
    }

    /// Parses rules such as `k app/a deny`: `k` is an exact rule for a key, and `kp` is a prefix rule.
    fn parse_key_rules(rules: &[&str]) -> Permissions {
        let text = |rule: &&str| {
            let mut words = rule.split(' ');
            let kind = if words.next() == Some("kp") { "key_prefix" } else { "key" };
            format!("{kind} \"{}\" {{ policy = \"{}\" }}", words.next().unwrap(), words.next().unwrap())
        };
        let texts: Vec<String> = rules.iter().map(text).collect();
        permissions(&texts.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// The rows about keys from Consul's truth table, with their numbers.
    #[test]
    fn key_rules_are_evaluated_like_consul() {
        type Row = (u32, &'static [&'static str], &'static [(&'static str, Level, bool)]);
        let table: &[Row] = &[
            (1, &["kp app/ read"], &[("app/a", Read, true), ("app/a", Write, false), ("other", Read, false)]),
            (2, &["kp app/ write"], &[("app/a", Read, true), ("app/a", Write, true)]),
            (3, &["kp app/ list"], &[("app/b", Read, true), ("app/b", List, true), ("app/b", Write, false)]),
            (4, &["k app/a deny", "kp app/ write"], &[("app/a", Read, false), ("app/ab", Read, true)]),
            (5, &["k app/a write", "kp app/a deny"], &[("app/a", Write, true), ("app/ab", Write, false)]),
            (6, &["kp  deny", "kp app/ read"], &[("app/a", Read, true), ("other", Read, false)]),
            (7, &["kp app/ deny", "kp app/x/ write"], &[("app/x/1", Write, true), ("app/a", Read, false)]),
            (8, &["kp app/ read", "kp app/ write"], &[("app/a", Write, true)]),
            (9, &["kp app/ deny", "kp app/ write"], &[("app/a", Read, false)]),
            (10, &["k app/a read", "kp app/ write"], &[("app/a", Write, false), ("app/b", Write, true)]),
            (11, &[], &[("app/a", Read, false)]),
            (12, &["kp app read"], &[("apple", Read, true)]),
            (19, &["k app/b deny", "k app/b write"], &[("app/b", Write, false)]),
            (20, &["kp app/ DENY", "kp app/ read"], &[("app/a", Read, false)]),
            (22, &["kp app/ list"], &[("app/", List, true), ("ap", List, false)]),
        ];
        for (row, rules, requests) in table {
            let permissions = parse_key_rules(rules);
            for (key, wanted, expected) in *requests {
                let allowed = permissions.allows(Resource::Key, key.as_bytes(), *wanted);
                assert_eq!(allowed, *expected, "row {row}: {wanted:?} {key}");
            }
        }
    }

    #[test]
    fn deleting_a_tree_needs_write_permission_for_all_of_it() {
        type Row = (u32, &'static [&'static str], &'static [(&'static str, bool)]);
        let table: &[Row] = &[
            (15, &["kp app/ write", "kp app/x/ read"], &[("app/x/", false), ("app/", false), ("app/none", true)]),
            (16, &["kp app/ write"], &[("app", false), ("", false), ("app/", true)]),
            (17, &["k app/ write"], &[("app/", false)]),
            (18, &["kp app/ write", "k app/x/1 deny"], &[("app/", false), ("app/a", true)]),
        ];
        for (row, rules, requests) in table {
            let permissions = parse_key_rules(rules);
            for (prefix, expected) in *requests {
                assert_eq!(permissions.allows_deleting_tree(prefix.as_bytes()), *expected, "row {row}: {prefix}");
            }
        }
    }

    #[test]
    fn a_key_that_only_the_other_side_may_write_is_found() {
        let table: [(&[&str], &[&str], Option<&str>); 6] = [
            (&["kp a write"], &["kp a write", "kp b read"], None),
            (&["kp  write"], &["kp a write", "k b write"], None),
            (&["kp a write", "k ab deny"], &["kp a write", "k ab read"], None),
            (&["k a write"], &["kp a write"], Some("a")),
            (&["kp a write", "kp ab read"], &["kp a write"], Some("ab")),
            (&["kp a read"], &["k ab write"], Some("ab")),
        ];
        for (own, other, expected) in table {
            let missing = parse_key_rules(own).missing_key_write(&parse_key_rules(other));
            assert_eq!(missing.map(|rule| rule.name).as_deref(), expected, "{own:?} {other:?}");
        }
    }

    #[test]
    fn node_and_service_rules_match_case_insensitively() {
        let granted = permissions(&[
            "service \"Web\" { policy = \"deny\" } service_prefix \"\" { policy = \"write\" }",
            "operator = \"read\"",
        ]);
        assert!(!granted.allows(Resource::Service, b"WEB", Read) && granted.allows(Resource::Service, b"db", Write));
        assert!(granted.allows(Resource::Operator, b"", Read) && !granted.allows(Resource::Operator, b"", Write));
    }

    #[test]
    fn permissions_round_trip_through_their_rules() {
        let granted = permissions(&[
            "key \"A\" { policy = \"deny\" } key_prefix \"é/\" { policy = \"list\" } operator = \"read\"",
            "key \"A\" { policy = \"write\" } service \"Web\" { policy = \"write\" }",
        ]);
        assert_eq!(granted.rules().len(), 4);
        for lists_are_apart in [false, true] {
            let granted = granted.clone().with_list_level(lists_are_apart);
            let listed = Permissions::from_rules(&granted.rules()).with_list_level(granted.needs_list_level());
            assert_eq!(listed, granted);
        }
    }

    #[test]
    fn separate_policies_decide_like_their_merged_rules() {
        let mut rules = Vec::new();
        for kind in ["k", "kp"] {
            for name in ["", "a", "ab"] {
                rules.extend(["deny", "read", "write"].map(|level| format!("{kind} {name} {level}")));
            }
        }
        let decisions = |permissions: &Permissions, name: &[u8]| {
            [
                permissions.allows(Resource::Key, name, Read),
                permissions.allows(Resource::Key, name, Write),
                permissions.allows_deleting_tree(name),
                permissions.may_read_any_under(Resource::Key, name),
                permissions.allows_writing_any(Resource::Key),
            ]
        };
        for first in &rules {
            for second in &rules {
                for third in &rules {
                    let merged = parse_key_rules(&[first, second, third]);
                    let mut separate = parse_key_rules(&[first, second]);
                    separate.include(&parse_key_rules(&[third]));
                    assert_eq!(separate.rules(), merged.rules());
                    for name in ["", "a", "ab", "abc", "b"] {
                        let [found, expected] = [&separate, &merged].map(|it| decisions(it, name.as_bytes()));
                        assert_eq!(found, expected, "{first}, {second}, {third}: {name}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_prefix_is_scanned_only_if_it_may_contain_a_readable_name() {
        let permissions = parse_key_rules(&["kp app/ read", "kp app/x/ deny", "k app/x/y/1 read", "kp b deny"]);
        for (prefix, expected) in
            [("", true), ("a", true), ("app/z", true), ("app/x/", true), ("app/x/z", false), ("b", false), ("c", false)]
        {
            assert_eq!(permissions.may_read_any_under(Resource::Key, prefix.as_bytes()), expected, "{prefix:?}");
        }
    }

    #[test]
    fn the_longest_prefix_matches_a_brute_force_search() {
        let prefixes = ["", "a", "ab", "abc/d", "abd", "b/", "b/c", "b/cc"];
        let mut names = NameRules::default();
        for (n, prefix) in prefixes.iter().enumerate() {
            let level = [Read, List, Write, Level::Deny][n % 4];
            names.prefixes.insert(prefix.as_bytes().to_vec(), level);
        }
        for name in ["", "a", "abc", "abc/", "abc/de", "abe", "ac", "b", "b/c", "b/cb", "b/ccc", "c"] {
            let longest = prefixes.iter().filter(|prefix| name.starts_with(**prefix)).max_by_key(|prefix| prefix.len());
            let expected = longest.map(|prefix| names.prefixes[prefix.as_bytes()]);
            assert_eq!(names.longest_prefix_level(name.as_bytes()), expected, "{name:?}");
        }
    }
}
