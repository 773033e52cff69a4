//! Gives each object of Consul's cluster a verdict.

use super::finding::{
    Finding,
    MigrationImpact::{BehaviorDiffers, Copied, Lost, LostIfFeatureUsed, NotNeeded},
};
use crate::{
    client::{ApiRequest, Client, server::ServerAddress},
    exit::precondition_error,
    format::json::str_field,
    import::{
        acl, discovery,
        transfer::{Datacenters, DryRunItem, PlanItem, may_filter_lists_silently},
    },
    migration::loss::LossKind,
    output::{count_with_noun, shorten_for_cell},
};
use hyper::StatusCode;
use konsul_api::number::to_u64;
use serde_json::Value;
use std::collections::BTreeSet;

/// The longest key that Konsul stores.
const KEY_BYTES_MAX: usize = 1024;
/// The kinds of configuration entries, which have no common list.
const CONFIG_ENTRY_KINDS: &str = "api-gateway control-plane-request-limit exported-services file-system-certificate http-route \
                           ingress-gateway inline-certificate jwt-provider mesh proxy-defaults sameness-group \
                           service-defaults service-resolver service-router service-splitter tcp-route \
                           terminating-gateway";

pub(crate) async fn cluster_findings(source: &Client, address: &ServerAddress) -> anyhow::Result<Vec<Finding>> {
    // Reports a server that does not respond, or an unknown token, in the usual words.
    Datacenters::read(source).await?;
    if !source.reaches_consul().await {
        return Err(precondition_error(format!("{address} is not Consul; name a server or an agent of Consul")));
    }
    if may_filter_lists_silently(source).await? {
        return Err(precondition_error(
            "Consul omits what this token may not read, so the plan would be incomplete. Use --token-file with a \
             management token of Consul",
        ));
    }
    let mut items = import_findings(LossKind::Keys, predict_key_import(source).await?);
    for session in source.list::<Value>("/v1/session/list").await? {
        let what = format!("session {} on {}", session_name(&session), str_field(&session, "Node"));
        items.push(Copied.into_finding(what, "with its id and its locks"));
    }
    items.extend(import_findings(LossKind::Catalog, discovery::predict_import(source).await?));
    items.extend(import_findings(LossKind::Acl, acl::predict_import(source).await?));
    items.extend(unsupported_objects(source).await?);
    items.extend(behavior_differences(source).await?);
    Ok(items)
}

fn import_findings(kind: LossKind, items: Vec<DryRunItem>) -> Vec<Finding> {
    items.into_iter().map(|item| Finding::from_dry_run_item(kind, item)).collect()
}

/// Names where this cluster will behave differently without any setting.
async fn behavior_differences(source: &Client) -> anyhow::Result<Vec<Finding>> {
    let snapshot = "its archive holds only keys; `konsulctl snapshot save` makes a complete backup";
    let mut found = vec![BehaviorDiffers.into_finding("`consul snapshot save`", snapshot)];
    let members: Vec<Value> = source.get("/v1/agent/members").await?;
    if members.len() > 1 {
        found.push(
            BehaviorDiffers.into_finding("a failed host", "it stays in the catalog until `konsulctl cluster remove`"),
        );
    }
    let has_access_control =
        source.send(&ApiRequest::get("/v1/acl/token/self")).await?.status != StatusCode::UNAUTHORIZED;
    if has_access_control {
        let files =
            "they need no token, so root on a host can register any service; `konsulctl nodes allow` reserves a name";
        found.push(BehaviorDiffers.into_finding("services in files", files));
        found.push(BehaviorDiffers.into_finding("metrics", "Konsul's are at /metrics, which needs no token"));
    } else {
        let effect = "without access control, `consul snapshot`, `leave`, `reload`, `force-leave` and changes by `consul \
                      operator` work only on the admin socket: run them as root with \
                      CONSUL_HTTP_ADDR=unix:///run/konsul/admin.sock, and a backup job on a server";
        found.push(BehaviorDiffers.into_finding("administration", effect));
    }
    Ok(found)
}

/// Returns the name of a session. Its id would let a reader of the plan end it.
fn session_name(session: &Value) -> String {
    match str_field(session, "Name") {
        "" => str_field(session, "ID").chars().take(8).collect(),
        name => format!("{name:?}"),
    }
}

async fn predict_key_import(source: &Client) -> anyhow::Result<Vec<DryRunItem>> {
    let keys: Vec<String> = source.list("/v1/kv/?keys").await?;
    let refused: Vec<DryRunItem> = keys.iter().filter_map(|key| unsupported_key_item(key)).collect();
    let all = PlanItem::copied(count_with_noun(to_u64(keys.len() - refused.len()), "key"), "with higher indexes");
    Ok(std::iter::once(all).chain(refused).collect())
}

/// Returns the verdict on a key that cannot come along.
pub(crate) fn unsupported_key_item(key: &str) -> Option<DryRunItem> {
    let why = if key.len() > KEY_BYTES_MAX {
        format!("its name has more than {KEY_BYTES_MAX} bytes")
    } else if key.contains(char::REPLACEMENT_CHARACTER) {
        "its name is not UTF-8, and Consul does not reveal it".to_owned()
    } else {
        return None;
    };
    Some(PlanItem::not_copied(format!("key {}", shorten_for_cell(key)), why))
}

/// Names the objects of features that Konsul does not have.
pub(crate) async fn unsupported_objects(source: &Client) -> anyhow::Result<Vec<Finding>> {
    let mut items = import_findings(LossKind::Mesh, discovery::predict_mesh_losses(source).await?);
    for name in Datacenters::read(source).await?.federated {
        let why = "requests to and from it fail until it runs Konsul, too, and `konsulctl cluster link` has linked the two. \
                   If this datacenter is the primary, tokens stop working there, too: move the primary last";
        items.push(Lost(LossKind::Datacenters).into_finding(format!("datacenter {name}"), why));
    }
    for intention in read_list_if_supported("/v1/connect/intentions", source).await? {
        let what = format!(
            "intention {} => {}",
            str_field(&intention, "SourceName"),
            str_field(&intention, "DestinationName")
        );
        items.push(Lost(LossKind::Mesh).into_finding(what, "Konsul has no service mesh, so nothing enforces it"));
    }
    for kind in CONFIG_ENTRY_KINDS.split(' ') {
        for entry in read_list_if_supported(&format!("/v1/config/{kind}"), source).await? {
            let what = format!("{kind} {}", str_field(&entry, "Name"));
            items.push(if kind == "control-plane-request-limit" {
                Lost(LossKind::Restrictions).into_finding(what, "Konsul has only http.rate_per_client")
            } else {
                LostIfFeatureUsed(LossKind::Mesh).into_finding(what, "it only configures the proxies of a service mesh")
            });
        }
    }
    for kind in ["namespace", "partition", "peering"] {
        for object in read_list_if_supported(&format!("/v1/{kind}s"), source).await? {
            if kind == "peering" || object["Name"] != "default" {
                let why = format!("Konsul has no {kind}s; nothing of this one is copied");
                let loss = if kind == "peering" { LossKind::Datacenters } else { LossKind::Partitions };
                items.push(Lost(loss).into_finding(format!("{kind} {}", str_field(&object, "Name")), why));
            }
        }
    }
    Ok(classify_by_feature_use(items))
}

/// Decides on everything that only serves a feature: it stays behind if the other findings show that the feature is in use.
pub(crate) fn classify_by_feature_use(mut findings: Vec<Finding>) -> Vec<Finding> {
    let used: BTreeSet<LossKind> = findings.iter().filter_map(Finding::loss_kind).collect();
    for finding in &mut findings {
        let LostIfFeatureUsed(kind) = finding.impact else { continue };
        if used.contains(&kind) {
            finding.impact = Lost(kind);
        } else {
            finding.impact = NotNeeded;
            finding.detail.push_str(", and this cluster has none");
        }
    }
    findings
}

/// Reads a list that only some versions and configurations of Consul have.
async fn read_list_if_supported(path: &str, source: &Client) -> anyhow::Result<Vec<Value>> {
    match source.send_allowing_status(&ApiRequest::get(path), StatusCode::NOT_FOUND).await {
        Ok(response) if response.status == StatusCode::NOT_FOUND => Ok(response.list().await?),
        Ok(response) => Ok(response.json::<Option<_>>().await?.unwrap_or_default()),
        Err(error) if error.is_unsupported_by_consul() => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}
