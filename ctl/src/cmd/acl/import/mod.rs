//! `konsulctl acl import`: copies policies, roles and tokens of a Consul cluster, so that clients keep their tokens.

mod dns;
pub(crate) mod forecast;
mod inventory;
mod mesh_rules;
mod mirror;
mod plan;
mod request;
mod surplus;
mod templates;
mod write_back;

pub(crate) use dns::DnsTokens;
pub(crate) use forecast::forecast;
pub(crate) use inventory::default_token;
pub(crate) use mirror::Mirror;

use crate::{
    cmd::transfer::{self, Item, Report},
    context::Context,
    duration::now_ms,
    exit::Exit,
    json::text,
    server::Server,
};
use anyhow::Context as _;
use inventory::{Destination, Inventory};
use plan::{Noun, Object, Plan};
use request::request;
use serde::Serialize;

/// `konsulctl acl import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Tokens keep their secrets and their permissions, so clients need no changes. The rules of a legacy \
                  token become a policy, and so does each templated policy. A token whose rules cannot all be imported is left out. Clients without a \
                  token also keep the policies that they have here, because DNS needs them. Another import updates the \
                  objects of an earlier one, and deletes none.\n\n\
                  The command lists the objects and settings that stay behind, and then exits with code 1. With a \
                  token that may not read all secrets, it changes nothing and exits with code 3. First run `sudo \
                  konsulctl acl enable --watch` here, because tokens need access control in the mode watch or on.\n\n\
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
    #[serde(flatten)]
    report: Report,
}

pub(super) async fn run(args: &Import, context: &Context) -> anyhow::Result<Exit> {
    let source = transfer::source(&args.from, Some(&args.token_file), context)?;
    let mut inventory = Box::pin(Inventory::read(&source)).await.context("read the other cluster")?.expanded();
    if inventory.settings.is_consul {
        inventory.default_token = default_token(&source).await?.map(|token| text(&token, "AccessorID").to_owned());
    }
    let destination = Destination::read(&context.client).await?;
    let done = write(plan::plan(&inventory, &destination, now_ms()), context).await?;
    context.output.result(&done, || in_words(&done))?;
    Ok(if done.report.left.is_empty() { Exit::Done } else { Exit::Failed })
}

fn in_words(done: &Imported) -> String {
    let Imported { policies, roles, tokens, auth_methods, binding_rules, report } = done;
    format!(
        "imported: {policies} policies, {roles} roles, {tokens} tokens, {auth_methods} auth methods, {binding_rules} binding rules{}",
        report.in_words()
    )
}

async fn write(plan: Plan, context: &Context) -> anyhow::Result<Imported> {
    let mut done = Imported { report: Report { notes: plan.notes, ..Report::default() }, ..Imported::default() };
    let refusal = async |object: &Object| transfer::refusal(&request(object, context).await?, &context.client).await;
    for Item { what, verdict } in plan::settle(plan.items, refusal).await? {
        match done.report.admit(&what, verdict).map(|object| object.noun) {
            Some(Noun::Policy) => done.policies += 1,
            Some(Noun::Role) => done.roles += 1,
            Some(Noun::Token) => done.tokens += 1,
            Some(Noun::Method) => done.auth_methods += 1,
            Some(Noun::Rule) => done.binding_rules += 1,
            None => {}
        }
    }
    Ok(done)
}
