//! Copies policies, roles and tokens of a Consul cluster, so that clients keep their tokens.

mod dns;
mod dry_run;
mod inventory;
mod mesh_rules;
mod mirror;
mod plan;
mod request;
mod surplus;
mod templates;
mod write_back;

pub(crate) use dns::DnsTokens;
pub(crate) use dry_run::forecast;
pub(crate) use inventory::default_token;
pub(crate) use mirror::Mirror;

use super::transfer::{self, Item, Report};
use crate::{client::Client, context::Context, duration::now_ms, json::text};
use anyhow::Context as _;
use inventory::{Destination, Inventory};
use plan::{Noun, Object, Plan};
use request::request;
use serde::Serialize;

/// The result of an import.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Imported {
    pub(crate) policies: usize,
    pub(crate) roles: usize,
    pub(crate) tokens: usize,
    pub(crate) auth_methods: usize,
    pub(crate) binding_rules: usize,
    #[serde(flatten)]
    pub(crate) report: Report,
}

/// Copies everything that can come along from `source`.
pub(crate) async fn import(source: &Client, context: &Context) -> anyhow::Result<Imported> {
    let mut inventory = Box::pin(Inventory::read(source)).await.context("read the other cluster")?.expanded();
    if inventory.settings.is_consul {
        inventory.default_token = default_token(source).await?.map(|token| text(&token, "AccessorID").to_owned());
    }
    let destination = Destination::read(&context.client).await?;
    write(plan::plan(&inventory, &destination, now_ms()), context).await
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
