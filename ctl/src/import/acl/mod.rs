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

pub(crate) use dns::DnsTokenByHost;
pub(crate) use dry_run::predict_import;
pub(crate) use inventory::read_default_token;
pub(crate) use mirror::AclMirror;

use super::transfer::{self, OmissionReport, PlanItem};
use crate::{
    client::Client,
    context::Context,
    format::{duration::now_ms, json::str_field},
};
use anyhow::Context as _;
use inventory::{AclInventory, DestinationState};
use plan::{AclObject, ObjectType, Plan};
use request::create_or_replace_request;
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
    pub(crate) report: OmissionReport,
}

/// Copies everything that can come along from `source`.
pub(crate) async fn import(source: &Client, context: &Context) -> anyhow::Result<ImportSummary> {
    let mut inventory =
        Box::pin(AclInventory::read(source)).await.context("read the other cluster")?.with_plain_policies();
    if inventory.settings.is_consul {
        inventory.default_token_accessor =
            read_default_token(source).await?.map(|token| str_field(&token, "AccessorID").to_owned());
    }
    let destination = DestinationState::read(&context.client).await?;
    apply_plan(plan::plan(&inventory, &destination, now_ms()), context).await
}

/// Writes the objects of the plan, and counts those that the cluster accepts.
async fn apply_plan(plan: Plan, context: &Context) -> anyhow::Result<ImportSummary> {
    let mut done = ImportSummary {
        report: OmissionReport { notes: plan.notes, ..OmissionReport::default() },
        ..ImportSummary::default()
    };
    let write_or_refusal = async |object: &AclObject| {
        transfer::write_or_rejection_reason(&create_or_replace_request(object, context).await?, &context.client).await
    };
    for PlanItem { label, decision } in plan::resolve_decisions(plan.items, write_or_refusal).await? {
        match done.report.record_decision(&label, decision).map(|object| object.object_type) {
            Some(ObjectType::Policy) => done.policies += 1,
            Some(ObjectType::Role) => done.roles += 1,
            Some(ObjectType::Token) => done.tokens += 1,
            Some(ObjectType::AuthMethod) => done.auth_methods += 1,
            Some(ObjectType::BindingRule) => done.binding_rules += 1,
            None => {}
        }
    }
    Ok(done)
}
