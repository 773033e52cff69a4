//! `konsulctl acl refusals`: lists the permissions that clients lacked, or prints rules that would grant them.

use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    client::{ApiRequest, path::Path},
    cluster::silent_agents,
    context::Context,
    exit::{Exit, ExitError},
    format::duration::now_ms,
    output,
};
use anyhow::Context as _;
use konsul_api::{
    acl::{PermissionDenial, Token},
    headers,
};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

/// `konsulctl acl refusals`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Lists the refusals of all servers and agents, since the last `acl enable --watch` or the \
                        last start of a server. Exit code 7 if one of them does not respond.\n\n\
                        Examples:\n  sudo konsulctl acl refusals\n  sudo konsulctl acl refusals --as-policy")]
pub(crate) struct RefusalsArgs {
    /// Print a policy for each client that allows the refused requests. Review it before you use it
    #[arg(long)]
    as_policy: bool,
    /// With --json: print an object with the list as `refusals`, and the start of its period as `since`
    #[arg(long, conflicts_with = "as_policy")]
    with_period: bool,
}

pub(super) async fn run(args: &RefusalsArgs, context: &Context) -> anyhow::Result<Exit> {
    let response = context.client.send_expecting_success(&ApiRequest::get("/v1/acl/refusals")).await?;
    let forgotten: u64 =
        response.header(headers::DROPPED_DENIAL_COUNT).and_then(|count| count.parse().ok()).unwrap_or(0);
    let unreached = response.header(headers::UNREACHED_SERVERS);
    let unreached = unreached.context("the response does not say which servers have answered")?.to_owned();
    let since = response.header(headers::DENIALS_RECORDED_SINCE).map(str::to_owned);
    let refusals: Vec<PermissionDenial> = response.json().await?;
    if forgotten > 0 {
        let text = format!(
            "{forgotten} more refusals are not in this list: grant the missing permissions, and run this command again"
        );
        context.output.note(&text);
    }
    let silent = silent_agents::fetch_names(context).await?;
    // The header is empty if all servers have answered.
    let is_complete = unreached.is_empty() && silent.is_empty();
    let text_if_empty = if is_complete { "nothing was refused" } else { "no refusal is known" };
    if args.as_policy {
        print_policies(&refusals, context)?;
    } else {
        let descriptions = token_descriptions(&refusals, context).await;
        let result = if args.with_period { json!({ "since": since, "refusals": refusals }) } else { json!(refusals) };
        context.output.print_result(&result, || refusals_table(&refusals, &descriptions, text_if_empty))?;
    }
    context.output.note(&describe_period(since.as_deref()));
    require_complete(&unreached, &silent)
}

fn describe_period(since: Option<&str>) -> String {
    let Some(since) = since else { return "The period that this covers is unknown.".to_owned() };
    let since = output::with_age(since, now_ms());
    format!("This covers the time since {since}, when the list was cleared or a server started.")
}

/// Fails if the list lacks the refusals of a server or an agent. `unreached` names the missing servers, and `silent` the missing agents.
fn require_complete(unreached: &str, silent: &[String]) -> anyhow::Result<Exit> {
    if !unreached.is_empty() {
        let text = format!("the list is incomplete: these servers did not answer: {unreached}");
        return Err(ExitError::with_code(Exit::PartlyDone, text));
    }
    if !silent.is_empty() {
        let text = format!("the list is incomplete: these agents are silent: {}", silent.join(", "));
        return Err(ExitError::with_code(Exit::PartlyDone, text));
    }
    Ok(Exit::Done)
}

fn print_policies(refusals: &[PermissionDenial], context: &Context) -> anyhow::Result<Exit> {
    let policies = missing_rules_by_client(refusals);
    if policies.len() > 1 {
        let count = policies.len();
        context.output.warn(&format!("these are the policies of {count} clients; give each client only its own"));
    }
    context.output.print_result(&policies, || {
        let texts = policies.iter().map(|(client, rules)| format!("# {client}\n{rules}"));
        texts.collect::<Vec<_>>().join("\n").trim_end().to_owned()
    })
}

/// Returns the descriptions of the tokens by accessor, as far as they still exist and may be read.
async fn token_descriptions<'r>(refusals: &'r [PermissionDenial], context: &Context) -> BTreeMap<&'r str, String> {
    let accessors: BTreeSet<&str> = refusals.iter().map(|refusal| refusal.accessor.as_str()).collect();
    let mut descriptions = BTreeMap::new();
    for accessor in accessors.into_iter().filter(|accessor| !["", ANONYMOUS_TOKEN_ID].contains(accessor)) {
        match context.client.get::<Token>(Path::of_object("/v1/acl/token/", accessor)).await {
            Ok(token) => drop(descriptions.insert(accessor, token.description)),
            Err(error) if error.status() == Some(403) => {}
            Err(_) => break,
        }
    }
    descriptions
}

fn refusals_table(refusals: &[PermissionDenial], descriptions: &BTreeMap<&str, String>, nothing: &str) -> String {
    if refusals.is_empty() {
        return nothing.to_owned();
    }
    let row = |refusal: &PermissionDenial| {
        let description = descriptions.get(refusal.accessor.as_str()).cloned().unwrap_or_default();
        output::row(&[&client_label(refusal), &refusal.missing, &refusal.times, &refusal.last, &description])
    };
    output::table(&["CLIENT", "LACKS", "TIMES", "LAST", "DESCRIPTION"], refusals.iter().map(row))
}

fn client_label(refusal: &PermissionDenial) -> String {
    let token = match refusal.accessor.as_str() {
        "" => "unknown token",
        ANONYMOUS_TOKEN_ID => "no token",
        accessor => accessor,
    };
    if refusal.from.is_empty() { token.to_owned() } else { format!("{token} at {}", refusal.from) }
}

/// Returns the rules that each client lacks. A rule covers the prefix of a key, because applications create new keys.
fn missing_rules_by_client(refusals: &[PermissionDenial]) -> BTreeMap<String, String> {
    let mut rules_by_client: BTreeMap<String, AccessesByTarget<'_>> = BTreeMap::new();
    // A refusal without a resource was caused by an unknown token, and no rule would help.
    for refusal in refusals.iter().filter(|refusal| !refusal.resource.is_empty()) {
        let rules = rules_by_client.entry(client_label(refusal)).or_default();
        rules.entry(RuleTarget::covering(refusal)).or_default().insert(&refusal.access);
    }
    rules_by_client.into_iter().map(|(client, rules)| (client, policy_text(rules))).collect()
}

/// What a rule applies to, such as `key_prefix "app/"`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RuleTarget {
    kind: String,
    name: String,
}

impl RuleTarget {
    /// Returns the target of a rule that would allow the refused request. A key with a slash is widened to the prefix up to its last slash.
    fn covering(refusal: &PermissionDenial) -> RuleTarget {
        let PermissionDenial { resource, name, .. } = refusal;
        if refusal.prefix {
            return RuleTarget { kind: format!("{resource}_prefix"), name: name.clone() };
        }
        if resource == "key"
            && let Some(last_slash) = name.rfind('/')
        {
            return RuleTarget { kind: "key_prefix".to_owned(), name: name[..=last_slash].to_owned() };
        }
        RuleTarget { kind: resource.clone(), name: name.clone() }
    }
}

/// The access levels that a client was refused.
type AccessesByTarget<'r> = BTreeMap<RuleTarget, BTreeSet<&'r str>>;

/// Returns one rule for each target, with the strongest of its access levels.
fn policy_text(rules: AccessesByTarget<'_>) -> String {
    let mut text = String::new();
    for (RuleTarget { kind, name }, accesses) in rules {
        let strongest = ["write", "list", "read"].into_iter().find(|access| accesses.contains(access));
        let access = strongest.unwrap_or("read");
        let written = match kind.as_str() {
            "acl" | "keyring" | "operator" => writeln!(text, "{kind} = \"{access}\""),
            _ => writeln!(text, "{kind} {} {{ policy = \"{access}\" }}", serde_json::Value::from(name)),
        };
        written.expect("a String takes everything");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_refusals_are_converted_to_the_policy_rules_that_would_allow_the_requests() {
        let refusal = |resource: &str, name: &str, prefix, access: &str| PermissionDenial {
            accessor: ANONYMOUS_TOKEN_ID.to_owned(),
            from: "10.0.0.7".to_owned(),
            missing: String::new(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            prefix,
            access: access.to_owned(),
            times: 1,
            last: String::new(),
        };
        let refusals = [
            refusal("key", "app/a", false, "read"),
            refusal("key", "app/b", false, "write"),
            refusal("key", "top", false, "read"),
            refusal("service", "", true, "read"),
            refusal("operator", "", false, "read"),
        ];
        let expected = "key \"top\" { policy = \"read\" }\nkey_prefix \"app/\" { policy = \"write\" }\n\
            operator = \"read\"\nservice_prefix \"\" { policy = \"read\" }\n";
        assert_eq!(
            missing_rules_by_client(&refusals),
            BTreeMap::from([("no token at 10.0.0.7".to_owned(), expected.to_owned())])
        );
    }

    #[test]
    fn a_name_is_quoted_so_that_a_policy_can_contain_it() {
        let target = RuleTarget { kind: "key".to_owned(), name: "cafe\u{301}/\"a\"".to_owned() };
        let text = policy_text(AccessesByTarget::from([(target, BTreeSet::from(["read"]))]));
        assert_eq!(text, "key \"cafe\u{301}/\\\"a\\\"\" { policy = \"read\" }\n");
    }
}
