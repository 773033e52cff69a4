//! Reads what the cluster has, and makes the steps of a plan.

use super::{
    folder::{Folder, role_text},
    plan::{Cluster, KnownRights, Step},
};
use crate::{
    client::{ApiRequest, ClientError},
    cmd::kv::{WRITTEN_MAX, Write, batches, send},
    context::Context,
    path::Path,
};
use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use hyper::StatusCode;
use konsul_api::{
    acl::{Authorization, Mode, ModeAnswer, Policy, Role},
    history::{ChangeKind, History, KeyChange},
    kv::KvEntry,
    text,
};
use serde_json::Value;
use std::collections::HashMap;

/// Maximum number of rights in one question.
const QUESTIONS_MAX: usize = 512;
/// Maximum number of differences of which the authors are shown.
const AUTHORS_MAX: usize = 100;

/// Reads everything that the folder is about. Fails if the client may not read all of it.
pub(super) async fn read(folder: &Folder, context: &Context) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::default();
    let single = folder.keys.keys().filter(|key| !folder.owns(key)).map(Path::kv);
    let prefixes = folder.prefixes.iter().map(|prefix| Path::kv(prefix).flag("recurse", true));
    for path in prefixes.chain(single) {
        let answer = context.client.ask_or(&ApiRequest::get(path), StatusCode::NOT_FOUND).await?.whole();
        let answer = answer.context("the folder is about keys that the token may not read")?;
        let entries: Vec<KvEntry> = answer.list().await?;
        cluster.keys.extend(entries.into_iter().map(|entry| (entry.name().to_vec(), entry)));
    }
    let has = |kind| folder.rights.keys().any(|(own, _)| *own == kind);
    if has("policy") {
        let listed: Vec<Policy> = context.client.get("/v1/acl/policies").await?;
        let is_there = |policy: &Policy| folder.rights.contains_key(&("policy", policy.name.clone()));
        for Policy { id, name, .. } in listed.into_iter().filter(is_there) {
            // Lists omit the rules.
            let Policy { rules, modify_index, .. } = context.client.get(format!("/v1/acl/policy/{id}")).await?;
            let text = rules.trim_end().to_owned();
            cluster.rights.insert(("policy", name), KnownRights { id, modify_index, text });
        }
    }
    if has("role") {
        for role in context.client.get::<Vec<Role>>("/v1/acl/roles").await? {
            let text = role_text(&role);
            let Role { id, name, modify_index, .. } = role;
            cluster.rights.insert(("role", name), KnownRights { id, modify_index, text });
        }
    }
    Ok(cluster)
}

/// Returns who made the first of these differences: the change that wrote or deleted each key, as far as the history has it.
pub(super) async fn changes(steps: &[Step], context: &Context) -> anyhow::Result<HashMap<Vec<u8>, KeyChange>> {
    let keys = steps.iter().filter_map(|step| Some((step.key()?, step.index() > 0)));
    let newest = keys.take(AUTHORS_MAX).map(async |(key, exists)| {
        let history: History = context.client.get(Path::history(key)).await?;
        let newest = history.changes.into_iter().next();
        let newest = newest.filter(|change| change.time.is_some() && exists != (change.kind == ChangeKind::Deleted));
        Ok::<_, ClientError>(newest.map(|change| (key.to_vec(), change)))
    });
    Ok(try_join_all(newest).await?.into_iter().flatten().collect())
}

/// Fails if the client lacks a right for one of these steps, before the first of them is made.
pub(super) async fn check_rights(steps: &[Step], context: &Context) -> anyhow::Result<()> {
    // Otherwise, the server refuses nothing for want of a right.
    if context.client.get::<ModeAnswer>("/v1/acl/mode").await?.mode != Mode::On {
        return Ok(());
    }
    let question = |step: &Step| {
        let (kind, name) = step.subject();
        let (resource, segment) =
            if kind == "key" { ("key", String::from_utf8_lossy(name).into_owned()) } else { ("acl", String::new()) };
        Authorization { resource: resource.to_owned(), access: "write".to_owned(), segment, allow: false }
    };
    for steps in steps.chunks(QUESTIONS_MAX) {
        let questions: Vec<Authorization> = steps.iter().map(question).collect();
        let request = ApiRequest::post("/v1/internal/acl/authorize").json(&questions)?;
        let answers: Vec<Authorization> = context.client.json(&request).await?;
        if let Some(missing) = answers.iter().find(|answer| !answer.allow) {
            let name = text::shown_name(missing.segment.as_bytes());
            bail!("nothing was changed: the token lacks the right {}:write {name}", missing.resource);
        }
    }
    Ok(())
}

/// Makes all steps, and counts them. Returns `false` if something was changed since it was read. The steps before it are made then.
pub(super) async fn write(steps: Vec<Step>, made: &mut usize, context: &Context) -> anyhow::Result<bool> {
    let mut puts = Vec::new();
    let mut deletions = Vec::new();
    for step in steps {
        let is_written = match step {
            Step::Rights { subject: (kind, _), before, wanted } => {
                write_rights(kind, before, wanted.body, context).await?
            }
            Step::Put { key, before, value } => {
                let index = Some(before.map_or(0, |before| before.modify_index));
                puts.push(Write { key, value: Some((value.bytes, value.flags)), index });
                continue;
            }
            Step::Delete { before } => {
                deletions.push(Write { key: before.name().to_vec(), value: None, index: Some(before.modify_index) });
                continue;
            }
        };
        if !is_written {
            return Ok(false);
        }
        *made += 1;
    }
    // If the server accepts the largest value, it accepts all.
    puts.sort_by_key(|write| std::cmp::Reverse(write.weight()));
    for batch in batches(puts.into_iter().chain(deletions).map(Ok), WRITTEN_MAX) {
        let batch = batch?;
        let count = batch.len();
        if send(batch, true, context).await? < count {
            return Ok(false);
        }
        *made += count;
    }
    Ok(true)
}

/// Writes a policy or a role, unless it was changed since it was read.
async fn write_rights(
    kind: &str,
    before: Option<KnownRights>,
    mut body: Value,
    context: &Context,
) -> anyhow::Result<bool> {
    let mut path = format!("/v1/acl/{kind}");
    if let Some(KnownRights { id, modify_index, .. }) = before {
        path = format!("{path}/{id}");
        let mut now: Value = context.client.get(&path).await?;
        if now["ModifyIndex"] != modify_index {
            return Ok(false);
        }
        // The file of a policy has only its rules.
        if kind == "policy" {
            body["Description"] = now["Description"].take();
        }
    }
    let _written: Value = context.client.json(&ApiRequest::put(path).json(&body)?).await?;
    Ok(true)
}
