//! Gives each object of Consul's cluster a verdict.

use crate::{
    client::{ApiRequest, Client},
    cmd::{
        acl, discovery,
        transfer::{Datacenters, Forecast, Item, may_hide_entries},
    },
    exit::unmet,
    json::text,
    output::{counted, shortened},
    server::Server,
};
use hyper::StatusCode;
use konsul_api::number::to_u64;
use serde_json::Value;

/// The longest key that Konsul stores.
const KEY_BYTES_MAX: usize = 1024;
const NO_MESH: &str = "Konsul has no service mesh; its proxies get no configuration";
/// The kinds of configuration entries, which have no common list.
const ENTRY_KINDS: &str = "api-gateway control-plane-request-limit exported-services file-system-certificate http-route \
                           ingress-gateway inline-certificate jwt-provider mesh proxy-defaults sameness-group \
                           service-defaults service-resolver service-router service-splitter tcp-route \
                           terminating-gateway";
/// The ways in which Consul says that it lacks a feature, besides status 404.
const ABSENT: [&str; 2] = ["must be enabled", "invalid config entry kind"];

pub(crate) async fn forecast(source: &Client, address: &Server) -> anyhow::Result<Vec<Forecast>> {
    // Reports a server that does not answer, or an unknown token, in the usual words.
    Datacenters::read(source).await?;
    if !source.reaches_consul().await {
        return Err(unmet(format!("{address} is not Consul; name a server or an agent of Consul")));
    }
    if may_hide_entries(source).await? {
        return Err(unmet(
            "Consul omits what this token may not read, so the plan would be incomplete. Use --token-file with a \
             management token of Consul",
        ));
    }
    let mut items = keys(source).await?;
    for session in source.list::<Value>("/v1/session/list").await? {
        let what = format!("session {} on {}", named(&session), text(&session, "Node"));
        items.push(Item::comes_along(what, "with its id and its locks"));
    }
    items.extend(discovery::import::forecast(source).await?);
    items.extend(acl::import::forecast(source).await?);
    items.extend(unsupported(source).await?);
    Ok(items)
}

/// Returns the name of a session. Its id would let a reader of the plan end it.
fn named(session: &Value) -> String {
    match text(session, "Name") {
        "" => text(session, "ID").chars().take(8).collect(),
        name => format!("{name:?}"),
    }
}

async fn keys(source: &Client) -> anyhow::Result<Vec<Forecast>> {
    let keys: Vec<String> = source.list("/v1/kv/?keys").await?;
    let refused: Vec<Forecast> = keys.iter().filter_map(|key| refused_key(key)).collect();
    let all = Item::comes_along(counted(to_u64(keys.len() - refused.len()), "key"), "with higher indexes");
    Ok(std::iter::once(all).chain(refused).collect())
}

/// Returns the verdict on a key that cannot come along.
pub(crate) fn refused_key(key: &str) -> Option<Forecast> {
    let why = if key.len() > KEY_BYTES_MAX {
        format!("its name has more than {KEY_BYTES_MAX} bytes")
    } else if key.contains(char::REPLACEMENT_CHARACTER) {
        "its name is not UTF-8, and Consul does not reveal it".to_owned()
    } else {
        return None;
    };
    Some(Item::stays_behind(format!("key {}", shortened(key)), why))
}

/// Names the objects of features that Konsul does not have.
pub(crate) async fn unsupported(source: &Client) -> anyhow::Result<Vec<Forecast>> {
    let mut items = Vec::new();
    for intention in optional("/v1/connect/intentions", source).await? {
        let what = format!("intention {} => {}", text(&intention, "SourceName"), text(&intention, "DestinationName"));
        items.push(Item::stays_behind(what, "Konsul has no service mesh, so nothing enforces it"));
    }
    for kind in ENTRY_KINDS.split(' ') {
        let entries = optional(&format!("/v1/config/{kind}"), source).await?;
        items
            .extend(entries.iter().map(|entry| Item::stays_behind(format!("{kind} {}", text(entry, "Name")), NO_MESH)));
    }
    for kind in ["namespace", "partition", "peering"] {
        for object in optional(&format!("/v1/{kind}s"), source).await? {
            if kind == "peering" || object["Name"] != "default" {
                let why = format!("Konsul has no {kind}s; nothing of this one is copied");
                items.push(Item::stays_behind(format!("{kind} {}", text(&object, "Name")), why));
            }
        }
    }
    Ok(items)
}

/// Reads a list that only some versions and configurations of Consul have.
async fn optional(path: &str, source: &Client) -> anyhow::Result<Vec<Value>> {
    match source.ask_or(&ApiRequest::get(path), StatusCode::NOT_FOUND).await {
        Ok(answer) if answer.status == StatusCode::NOT_FOUND => Ok(answer.list().await?),
        Ok(answer) => Ok(answer.json::<Option<_>>().await?.unwrap_or_default()),
        Err(error) if ABSENT.iter().any(|words| error.to_string().contains(words)) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}
