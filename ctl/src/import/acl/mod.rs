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
use plan::{Object, ObjectType, Plan};
use request::request;
use serde::Serialize;

/// The result of an import.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ImportSummary {
    pub(crate) policies: usize,
    pub(crate) roles: usize,
    pub(crate) tokens: usize,
    pub(crate) auth_methods: usize,
    pub(crate) binding_rules: usize,
    #[serde(flatten)]
    pub(crate) report: Report,
}

/// Copies everything that can come along from `source`.
pub(crate) async fn import(source: &Client, context: &Context) -> anyhow::Result<ImportSummary> {
    let mut inventory = Box::pin(Inventory::read(source)).await.context("read the other cluster")?.expanded();
    if inventory.settings.is_consul {
        inventory.default_token = default_token(source).await?.map(|token| text(&token, "AccessorID").to_owned());
    }
    let destination = Destination::read(&context.client).await?;
    write(plan::plan(&inventory, &destination, now_ms()), context).await
}

async fn write(plan: Plan, context: &Context) -> anyhow::Result<ImportSummary> {
    let mut done =
        ImportSummary { report: Report { notes: plan.notes, ..Report::default() }, ..ImportSummary::default() };
    let refusal = async |object: &Object| transfer::try_write(&request(object, context).await?, &context.client).await;
    for Item { what, verdict } in plan::resolve_verdicts(plan.items, refusal).await? {
        match done.report.record_verdict(&what, verdict).map(|object| object.object_type) {
            Some(ObjectType::Policy) => done.policies += 1,
            Some(ObjectType::Role) => done.roles += 1,
            Some(ObjectType::Token) => done.tokens += 1,
            Some(ObjectType::Method) => done.auth_methods += 1,
            Some(ObjectType::Rule) => done.binding_rules += 1,
            None => {}
        }
    }
    Ok(done)
}
