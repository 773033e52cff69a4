//! Rules: the resources that a client may use, and the level of access.

use super::policy_parser::{Field, Value, parse};
use std::borrow::Cow;

/// The kind of resource that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resource {
    /// Policies, roles and tokens. These have no names.
    Acl,
    /// The agent of a host, by the name of the host.
    Agent,
    /// Events, by name.
    Event,
    /// Keys.
    Key,
    /// Keys for the encryption of gossip, which Konsul does not have. These have no names.
    Keyring,
    /// Hosts, by name.
    Node,
    /// The cluster itself, which has no name.
    Operator,
    /// Prepared queries, by name.
    Query,
    /// Services, by name.
    Service,
    /// Sessions, by the name of their host.
    Session,
}

/// The level of access that a rule grants, from the lowest to the highest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Level {
    /// No access.
    Deny,
    /// Reading hosts or services, without the output and definitions of their checks. Policies can have it since cluster version 8.
    Lookup,
    /// Reading.
    Read,
    /// Reading, and listing the names under a prefix. It applies to keys only.
    List,
    /// Full access.
    Write,
}

/// One rule of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rule {
    /// The kind of resource.
    pub resource: Resource,
    /// The exact name, or the prefix of the names. Empty for resources without names.
    pub name: String,
    /// Whether the rule applies to every name that begins with `name`.
    pub is_prefix: bool,
    /// The granted level of access.
    pub level: Level,
}

/// The kinds of resources as policies spell them. The last field says whether such resources have names.
const RESOURCE_KEYWORDS: [(&str, Resource, bool); 10] = [
    ("acl", Resource::Acl, false),
    ("agent", Resource::Agent, true),
    ("event", Resource::Event, true),
    ("key", Resource::Key, true),
    ("keyring", Resource::Keyring, false),
    ("node", Resource::Node, true),
    ("operator", Resource::Operator, false),
    ("query", Resource::Query, true),
    ("service", Resource::Service, true),
    ("session", Resource::Session, true),
];
/// Rules of newer versions of Consul, for features that Konsul does not have. They have no effect.
const IGNORED_RESOURCES: [&str; 3] = ["mesh", "peering", "intentions"];
/// Settings that a rule may contain in addition to `policy`. They have no effect.
const IGNORED_RULE_FIELDS: [&str; 2] = ["intentions", "sentinel"];

impl Resource {
    /// Returns the spelling in policies.
    pub fn keyword(self) -> &'static str {
        RESOURCE_KEYWORDS.iter().find(|(_, resource, _)| *resource == self).map_or("", |(word, ..)| word)
    }

    /// Returns the resource with this spelling. Upper and lower case are equal.
    pub fn from_keyword(word: &str) -> Option<Resource> {
        RESOURCE_KEYWORDS.iter().find(|(known, ..)| known.eq_ignore_ascii_case(word)).map(|(_, resource, _)| *resource)
    }

    /// Returns a name in the form in which it is compared. Upper and lower case are equal in names of hosts, services and queries.
    pub(super) fn normalize_name(self, name: &[u8]) -> Cow<'_, [u8]> {
        let ignores_case = !matches!(self, Resource::Key | Resource::Event);
        if ignores_case && name.iter().any(u8::is_ascii_uppercase) {
            return Cow::Owned(name.to_ascii_lowercase());
        }
        Cow::Borrowed(name)
    }
}

impl Level {
    const ALL: [Level; 5] = [Level::Deny, Level::Lookup, Level::Read, Level::List, Level::Write];

    /// Returns the spelling in policies.
    pub fn keyword(self) -> &'static str {
        match self {
            Level::Deny => "deny",
            Level::Lookup => "lookup",
            Level::Read => "read",
            Level::List => "list",
            Level::Write => "write",
        }
    }

    /// Returns the level with this spelling. Upper and lower case are equal, because a rule that is meant to deny access must not allow it
    /// because of its spelling.
    pub fn from_keyword(word: &str) -> Option<Level> {
        Level::ALL.into_iter().find(|level| level.keyword().eq_ignore_ascii_case(word))
    }

    /// Merges two rules for the same name. A deny applies, and otherwise the higher level.
    pub(super) fn merged(self, other: Level) -> Level {
        if self == Level::Deny || other == Level::Deny { Level::Deny } else { self.max(other) }
    }

    /// Whether this level allows a request that needs the wanted one. `lookup` allows all reads, and only reduces their responses.
    pub(super) fn includes(self, wanted: Level) -> bool {
        self != Level::Deny && self.max(Level::Read) >= wanted
    }
}

impl Rule {
    pub(super) fn new(resource: Resource, name: &str, is_prefix: bool, level: Level) -> Rule {
        Rule { resource, name: name.to_owned(), is_prefix, level }
    }

    /// Parses the rules of a policy. The error names the mistake and its line.
    pub fn parse(text: &str) -> Result<Vec<Rule>, String> {
        let mut rules: Vec<Rule> = Vec::new();
        for field in parse(text)? {
            let word = field.name.to_ascii_lowercase();
            let (name, is_prefix) = word.strip_suffix("_prefix").map_or((word.as_str(), false), |name| (name, true));
            // Only resources with names have a `_prefix` form.
            let keyword =
                RESOURCE_KEYWORDS.iter().find(|(known, _, has_names)| *known == name && (*has_names || !is_prefix));
            match keyword {
                Some((_, resource, true)) => parse_named_rules(*resource, is_prefix, &field, &field.value, &mut rules)?,
                // A resource without names has a single rule.
                Some((_, resource, false)) => {
                    if rules.iter().any(|rule| rule.resource == *resource) {
                        return Err(format!("line {}: {} appears twice; remove one of them", field.line, field.name));
                    }
                    let level = parse_level(*resource, &field, &field.value)?;
                    rules.push(Rule::new(*resource, "", false, level));
                }
                None if IGNORED_RESOURCES.contains(&word.as_str()) => {}
                None => return Err(format!("line {}: there are no rules for {:?}", field.line, field.name)),
            }
        }
        Ok(rules)
    }
}

/// Parses `key "a" { policy = "read" }`, where the block may also be an object or a list of objects.
fn parse_named_rules(
    resource: Resource,
    is_prefix: bool,
    field: &Field,
    value: &Value,
    rules: &mut Vec<Rule>,
) -> Result<(), String> {
    match value {
        Value::List(values) => {
            values.iter().try_for_each(|value| parse_named_rules(resource, is_prefix, field, value, rules))
        }
        Value::Object(fields) => fields.iter().try_for_each(|rule| {
            let level = level_of_block(resource, rule, &rule.value)?;
            rules.push(Rule::new(resource, &rule.name, is_prefix, level));
            Ok(())
        }),
        Value::Text(_) | Value::NumberOrBareWord => {
            Err(format!("line {}: {} needs a name and a block", field.line, field.name))
        }
    }
}

/// Returns the level in a block such as `{ policy = "read" }`. `value` is the block; `rule` supplies the name and the line for errors.
fn level_of_block(resource: Resource, rule: &Field, value: &Value) -> Result<Level, String> {
    let fields = match value {
        Value::Object(fields) => fields,
        // JSON that was converted from HCL has each block in a list.
        Value::List(values) if values.len() == 1 => return level_of_block(resource, rule, &values[0]),
        Value::List(_) | Value::Text(_) | Value::NumberOrBareWord => {
            return Err(format!("line {}: a block with `policy` is expected for {:?}", rule.line, rule.name));
        }
    };
    let mut found = None;
    for field in fields {
        match field.name.to_ascii_lowercase().as_str() {
            "policy" => found = Some(parse_level(resource, field, &field.value)?),
            other if IGNORED_RULE_FIELDS.contains(&other) => {}
            _ => return Err(format!("line {}: unknown field {:?}", field.line, field.name)),
        }
    }
    found.ok_or_else(|| format!("line {}: {:?} has no `policy`", rule.line, rule.name))
}

fn parse_level(resource: Resource, field: &Field, value: &Value) -> Result<Level, String> {
    let Value::Text(word) = value else {
        return Err(format!("line {}: a text is expected: read, write or deny", field.line));
    };
    match Level::from_keyword(word) {
        Some(Level::List) if resource != Resource::Key => {
            Err(format!("line {}: only keys support `list`; use read, write or deny", field.line))
        }
        Some(Level::Lookup) if !matches!(resource, Resource::Node | Resource::Service) => {
            Err(format!("line {}: only hosts and services support `lookup`; use read, write or deny", field.line))
        }
        Some(level) => Ok(level),
        None => Err(format!("line {}: {word:?} is not read, write, list or deny", field.line)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(text: &str) -> Vec<(Resource, String, bool, Level)> {
        Rule::parse(text).unwrap().into_iter().map(|r| (r.resource, r.name, r.is_prefix, r.level)).collect()
    }

    #[test]
    fn every_rule_syntax_that_consul_accepts_parses_to_the_same_rules() {
        let expected = vec![
            (Resource::Key, "a \"b\"".to_owned(), false, Level::Read),
            (Resource::Key, String::new(), true, Level::Write),
            (Resource::Operator, String::new(), false, Level::Deny),
        ];
        for text in [
            "key \"a \\\"b\\\"\" { policy = \"read\" }\n# comment\nkey_prefix \"\" {\n policy = \"write\"\n}\noperator = \"deny\"",
            "KEY \"a \\\"b\\\"\" { Policy = \"READ\", intentions = \"x\" } key_prefix \"\" { policy = \"write\" } operator = \"DENY\"",
            "key = { \"a \\\"b\\\"\" = { policy = \"read\" } } /* c */ key_prefix = { \"\" = { policy = \"write\" } }, // d\noperator = \"deny\"",
            r#"{"key":{"a \"b\"":{"policy":"read"}},"key_prefix":{"":{"policy":"write"}},"operator":"deny","mesh":"write"}"#,
            r#"{"key":[{"a \u0022b\"":[{"policy":"read"}]}],"key_prefix":[{"":{"policy":"write"}}],"operator":"deny"}"#,
        ] {
            assert_eq!(rules(text), expected, "{text}");
        }
        assert_eq!(rules(" "), []);
    }

    #[test]
    fn invalid_rules_are_refused_with_their_line() {
        let table = [
            ("\nsrevice \"web\" { policy = \"read\" }", "line 2: there are no rules for \"srevice\""),
            ("acl = \"read\"\nacl = \"write\"", "line 2: acl appears twice; remove one of them"),
            ("service \"web\" { policy = \"list\" }", "line 1: only keys support `list`; use read, write or deny"),
            ("acl = \"lookup\"", "line 1: only hosts and services support `lookup`; use read, write or deny"),
            ("key \"a\" { policy = \"rw\" }", "line 1: \"rw\" is not read, write, list or deny"),
            ("key \"a\" { }", "line 1: \"a\" has no `policy`"),
            ("key \"a\" { policy = \"read\"", "line 1: a block is not closed: } is missing"),
            ("key = \"read\"", "line 1: key needs a name and a block"),
            ("operator_prefix \"\" { policy = \"read\" }", "line 1: there are no rules for \"operator_prefix\""),
        ];
        for (text, expected) in table {
            assert_eq!(Rule::parse(text).unwrap_err(), expected, "{text}");
        }
        let deep = "a {".repeat(100_000);
        assert!(Rule::parse(&deep).unwrap_err().contains("too deeply"));
    }

    #[test]
    fn a_long_policy_is_parsed_in_linear_time() {
        // In quadratic time, this would take many minutes.
        let text = "key \"a\" {\n  policy = \"read\" /* a\nb */ }\n".repeat(100_000);
        assert_eq!(Rule::parse(&format!("{text}x = 1")).unwrap_err(), "line 300001: there are no rules for \"x\"");
        assert_eq!(Rule::parse(&format!("{text}x =\n=")).unwrap_err(), "line 300002: a name is expected");
    }
}
