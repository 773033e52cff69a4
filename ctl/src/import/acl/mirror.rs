//! Makes the access control of one system equal to that of the other, for `migrate`. Unlike an import, this also deletes.

use super::{
    dns::{self, DnsTokens},
    inventory::{Destination, Inventory, ObjectCache, TOKEN},
    plan::{self, Object},
    request::request,
    surplus::surplus,
    write_back,
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, Kind},
    client::{ApiRequest, Client},
    context::Context,
    duration::now_ms,
    exit::unmet,
    import::transfer::{self, Item, Report},
    json::{select_fields, text},
};
use konsul_api::acl::{Mode, ModeRequest, ModeResponse};
use serde_json::Value;
use std::collections::BTreeSet;

/// Copies in one direction. A second pass reads and writes only the objects that have changed since the first one.
#[derive(Default)]
pub(crate) struct Mirror {
    written: BTreeSet<String>,
    consul_cache: ObjectCache,
    konsul_cache: ObjectCache,
}

impl Mirror {
    /// Switches access control on in Konsul, and copies Consul's. Returns what stays behind.
    pub(crate) async fn copy_to_konsul(
        &mut self,
        consul: &Client,
        konsul: &Context,
        dns_tokens: &DnsTokens,
    ) -> anyhow::Result<Vec<String>> {
        let mut source = Box::pin(Inventory::read_cached(consul, &mut self.consul_cache)).await?.expanded();
        if source.settings.allows_by_default {
            return Err(unmet(
                "Consul allows what no rule denies, and Konsul would refuse those requests. First give the clients \
                 their permissions, and set acl.default_policy = \"deny\" in Consul",
            ));
        }
        enable_acl(source.settings.has_key_list_policy, &konsul.client).await?;
        let of_dns = dns::add_role(&mut source, dns_tokens);
        for it in surplus(&source, &Inventory::read_lists(&konsul.client).await?) {
            delete(it.kind, it.object, &konsul.client).await?;
        }
        let destination = Destination::read(&konsul.client).await?;
        let plan = plan::plan(&source, &destination, now_ms());
        let left = self.write(plan.items, konsul).await?;
        // An earlier copy of such a token would keep permissions that it has lost.
        for (accessor, token) in destination.tokens {
            if accessor != ANONYMOUS_TOKEN_ID && left.iter().any(|line| line.starts_with(&format!("token {accessor}:")))
            {
                delete(&TOKEN, &token, &konsul.client).await?;
            }
        }
        Ok(left.into_iter().chain(of_dns).collect())
    }

    /// Copies Konsul's access control. Consul keeps the objects that could not come along. Returns what stays behind.
    pub(crate) async fn copy_to_consul(&mut self, konsul: &Client, consul: &Context) -> anyhow::Result<Vec<String>> {
        let source = Box::pin(Inventory::read_cached(konsul, &mut self.konsul_cache)).await?;
        let originals = Box::pin(Inventory::read_cached(&consul.client, &mut self.consul_cache)).await?;
        let changes = write_back::changes(&originals, source, now_ms()).await?;
        for it in changes.deletions {
            delete(it.kind, it.object, &consul.client).await?;
        }
        // The comparison with Consul's objects also finds those that an earlier pass has written.
        self.written.clear();
        self.write(changes.items, consul).await
    }

    async fn write(&mut self, items: Vec<Item<Object>>, to: &Context) -> anyhow::Result<Vec<String>> {
        let before = std::mem::take(&mut self.written);
        let refusal = async |object: &Object| {
            if before.contains(&fingerprint(object)) {
                return Ok(None);
            }
            transfer::try_write(&request(object, to).await?, &to.client).await
        };
        let mut report = Report::default();
        for Item { what, verdict } in plan::resolve_verdicts(items, refusal).await? {
            self.written.extend(report.record_verdict(&what, verdict).as_ref().map(fingerprint));
        }
        Ok(report.left)
    }
}

/// Describes an object in the same way, whether it is created or replaced.
fn fingerprint(object: &Object) -> String {
    let accessor = object.replaces.as_deref().unwrap_or_else(|| text(&object.body, "AccessorID"));
    format!("{:?} {accessor} {}", object.object_type, select_fields(&object.body, object.object_type.fields()))
}

async fn enable_acl(key_list: bool, konsul: &Client) -> anyhow::Result<()> {
    let now: ModeResponse = konsul.get("/v1/acl/mode").await?;
    if !now.bootstrapped {
        // Otherwise any client could create the first token. Consul lacks this one, so it is deleted again.
        konsul.json::<Value>(&ApiRequest::put("/v1/acl/bootstrap?mode=on")).await?;
    }
    if now.mode != Mode::On || now.key_list != key_list {
        let wanted = ModeRequest { mode: Mode::On, administration: None, key_list: Some(key_list) };
        konsul.json::<ModeResponse>(&ApiRequest::put("/v1/acl/mode").json(&wanted)?).await?;
    }
    Ok(())
}

async fn delete(kind: &Kind, object: &Value, client: &Client) -> anyhow::Result<()> {
    client.json::<bool>(&ApiRequest::delete(kind.path(object))).await?;
    Ok(())
}
