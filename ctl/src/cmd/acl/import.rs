//! `konsulctl acl import`: copies policies, roles and tokens of a Consul cluster, so that clients keep their tokens.

use super::{
    ANONYMOUS,
    object::{Kind, METHOD, POLICY, ROLE, RULE, text},
};
use crate::{
    bearer,
    client::{ApiRequest, Client},
    context::Context,
    exit::Exit,
    server::Server,
};
use anyhow::Context as _;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;

/// The id of the policy that every cluster has.
const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
const HIDDEN: &str = "<hidden>";

/// `konsulctl acl import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Tokens keep their secrets, so clients need no changes. Another import updates the objects of an \
                  earlier one. Tokens of logins and objects that Konsul does not support are not imported, and the \
                  command lists them. First run `sudo konsulctl acl enable --watch` here, because tokens need access \
                  control in the mode watch or on.\n\n\
                  Examples:\n  konsulctl acl import http://consul.example:8500 --token-file management.token"
)]
pub(crate) struct Import {
    /// A server or an agent of the other cluster
    #[arg(value_name = "URL")]
    from: Server,
    /// File with a management token of the other cluster; `-` reads stdin
    #[arg(long, value_name = "FILE")]
    token_file: String,
}

/// The result of an import.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Imported {
    policies: usize,
    roles: usize,
    tokens: usize,
    auth_methods: usize,
    binding_rules: usize,
    /// Objects that were not imported, each with the reason.
    left: Vec<String>,
}

const TOKEN: Kind =
    Kind { word: "token", list: "/v1/acl/tokens", one: "/v1/acl/token", key: "AccessorID", columns: &[] };

/// Returns the complete objects of a kind, because a list omits their long members.
async fn each(kind: &Kind, source: &Client) -> anyhow::Result<Vec<Value>> {
    let read = || format!("read {} of the other cluster", kind.list);
    let mut complete = Vec::new();
    for listed in kind.all(source).await.with_context(read)? {
        complete.push(source.get(kind.path(&listed)).await.with_context(read)?);
    }
    Ok(complete)
}

/// Returns only the given members of an object. Each cluster assigns its own ids to policies and roles, so links use names.
fn only(object: &Value, members: &[&str]) -> Value {
    let present = members.iter().filter_map(|name| Some(((*name).to_owned(), object.get(name)?.clone())));
    let mut kept = Value::Object(present.collect());
    for links in ["Policies", "Roles"] {
        if let Some(Value::Array(all)) = kept.get_mut(links) {
            *all = all.iter().map(|link| json!({ "Name": link["Name"] })).collect();
        }
    }
    kept
}

pub(super) async fn run(args: &Import, context: &Context) -> anyhow::Result<Exit> {
    let token = bearer::in_file(&args.token_file)?;
    let source = context.client.with(vec![args.from.clone()], Duration::MAX).by(Some(token));
    let mut left = Vec::new();
    let members = ["Name", "Description", "Rules", "Datacenters"];
    let policies = copy(&POLICY, &members, &source, context, &mut left).await?;
    let members = ["Name", "Description", "Policies", "ServiceIdentities", "NodeIdentities"];
    let roles = copy(&ROLE, &members, &source, context, &mut left).await?;
    let mut tokens = 0;
    for token in each(&TOKEN, &source).await? {
        tokens += self::token(context, &token, &mut left).await?;
    }
    let members = ["Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality", "Config"];
    let auth_methods = copy(&METHOD, &members, &source, context, &mut left).await?;
    let binding_rules = rules(&source, context, &mut left).await?;
    let done = Imported { policies, roles, tokens, auth_methods, binding_rules, left };
    context.output.result(&done, || in_words(&done))?;
    Ok(if done.left.is_empty() { Exit::Done } else { Exit::Failed })
}

fn in_words(done: &Imported) -> String {
    let Imported { policies, roles, tokens, auth_methods, binding_rules, left } = done;
    let mut text = format!(
        "imported: {policies} policies, {roles} roles, {tokens} tokens, {auth_methods} auth methods, {binding_rules} binding rules"
    );
    if !left.is_empty() {
        text.push_str(&format!("\nnot imported:\n  {}", left.join("\n  ")));
    }
    text
}

/// Writes an object. Returns 1 if it was written. Returns 0 if this cluster refused it, and adds the reason to `left`.
async fn write(request: &ApiRequest, what: &str, left: &mut Vec<String>, context: &Context) -> anyhow::Result<usize> {
    match context.client.ask(request).await {
        Ok(answer) => answer.bytes().await.map(|_| 1).map_err(Into::into),
        // Every other write would fail as well.
        Err(error) if matches!(error.status(), None | Some(401 | 403)) => Err(error.into()),
        Err(error) => {
            left.push(format!("{what}: {error}"));
            Ok(0)
        }
    }
}

/// Copies the objects of a kind, and replaces existing ones of the same name. Returns their number.
async fn copy(
    kind: &Kind,
    members: &[&str],
    source: &Client,
    context: &Context,
    left: &mut Vec<String>,
) -> anyhow::Result<usize> {
    let mut copied = 0;
    for object in each(kind, source).await? {
        if text(&object, "ID") != MANAGEMENT {
            let request = kind.request(&only(&object, members), context).await?;
            copied += write(&request, &format!("{} {}", kind.word, text(&object, "Name")), left, context).await?;
        }
    }
    Ok(copied)
}

async fn token(context: &Context, token: &Value, left: &mut Vec<String>) -> anyhow::Result<usize> {
    let accessor = text(token, "AccessorID");
    let what = format!("token {accessor}");
    let mut why = |why: &str| {
        left.push(format!("{what}: {why}"));
        Ok(0)
    };
    if !text(token, "AuthMethod").is_empty() {
        return why("it was created by a login; its client has to log in again");
    }
    if text(token, "SecretID") == HIDDEN {
        return why("its secret is hidden; use a management token of the other cluster");
    }
    let mut members = vec!["Description", "Policies", "Roles", "ServiceIdentities", "NodeIdentities", "Local"];
    let is_known = accessor == ANONYMOUS || TOKEN.listed(&[accessor], context).await?.is_some();
    let path = if is_known {
        format!("{}/{accessor}", TOKEN.one)
    } else {
        members.extend(["AccessorID", "SecretID", "ExpirationTime"]);
        format!("{}?imported", TOKEN.one)
    };
    write(&ApiRequest::put(path).json(&only(token, &members))?, &what, left, context).await
}

async fn rules(source: &Client, context: &Context, left: &mut Vec<String>) -> anyhow::Result<usize> {
    let own = |rules: Vec<Value>| -> Vec<Value> {
        let members = ["Description", "AuthMethod", "Selector", "BindType", "BindName"];
        rules.iter().map(|rule| only(rule, &members)).collect()
    };
    let here = own(RULE.all(&context.client).await?);
    let mut copied = 0;
    for rule in own(RULE.all(source).await?).iter().filter(|rule| !here.contains(rule)) {
        let what = format!("binding rule of {}", text(rule, "AuthMethod"));
        copied += write(&ApiRequest::put(RULE.one).json(rule)?, &what, left, context).await?;
    }
    Ok(copied)
}
