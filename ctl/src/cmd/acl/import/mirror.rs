//! Makes the access control of one system equal to that of the other, for `migrate`. Unlike an import, this also deletes.

use super::{
    dns::{self, DnsTokens},
    forecast::{can_bind, verdicts},
    inventory::{Destination, Inventory, TOKEN},
    plan::{self, Noun, Object},
    request::request,
    write_back::WriteBack,
};
use crate::{
    client::{ApiRequest, Client},
    cmd::{
        acl::{
            ANONYMOUS,
            object::{Kind, METHOD, POLICY, ROLE, RULE},
        },
        transfer::{self, Item, MANAGEMENT_POLICY, Report, Verdict},
    },
    context::Context,
    duration::now_ms,
    exit::unmet,
    json::{essence, only, text},
};
use konsul_api::acl::{Mode, ModeAnswer, ModeRequest};
use serde_json::Value;
use std::collections::BTreeSet;

/// Copies in one direction. A second pass writes only the objects that have changed since the first one.
#[derive(Default)]
pub(crate) struct Mirror {
    written: BTreeSet<String>,
}

impl Mirror {
    /// Switches access control on in Konsul, and copies Consul's. Returns what stays behind.
    pub(crate) async fn copy_to_konsul(
        &mut self,
        consul: &Client,
        konsul: &Context,
        dns_tokens: &DnsTokens,
    ) -> anyhow::Result<Vec<String>> {
        let mut source = Box::pin(Inventory::read(consul)).await?.expanded();
        if source.settings.allows_by_default {
            return Err(unmet(
                "Consul allows what no rule denies, and Konsul would refuse those requests. First give the clients \
                 their permissions, and set acl.default_policy = \"deny\" in Consul",
            ));
        }
        enforce(source.settings.key_list, &konsul.client).await?;
        let of_dns = dns::add(&mut source, dns_tokens);
        prune(&source, &BTreeSet::new(), &konsul.client).await?;
        let plan = plan::plan(&source, &Destination::read(&konsul.client).await?, now_ms());
        let left = self.write(plan.items, konsul).await?;
        // An earlier copy of such a token would keep permissions that it has lost.
        for token in TOKEN.all(&konsul.client).await? {
            let accessor = text(&token, "AccessorID");
            if accessor != ANONYMOUS && left.iter().any(|line| line.starts_with(&format!("token {accessor}:"))) {
                delete(&TOKEN, &token, &konsul.client).await?;
            }
        }
        Ok(left.into_iter().chain(of_dns).collect())
    }

    /// Copies Konsul's access control. Consul keeps the objects that could not come along. Returns what stays behind.
    pub(crate) async fn copy_to_consul(&mut self, konsul: &Client, consul: &Context) -> anyhow::Result<Vec<String>> {
        let mut source = Box::pin(Inventory::read(konsul)).await?;
        dns::remove(&mut source);
        let originals = Box::pin(Inventory::read(&consul.client)).await?;
        let items = verdicts(&originals.clone().expanded()).await?.into_iter();
        let kept = items.filter(|item| matches!(item.verdict, Verdict::StaysBehind(_))).map(|item| item.what);
        let kept = &kept.collect();
        prune(&source, kept, &consul.client).await?;
        let plan = plan::plan(&source, &Destination::read(&consul.client).await?, now_ms());
        // The comparison with Consul's objects also finds those that an earlier pass has written.
        self.written.clear();
        self.write(WriteBack { consul: &originals, konsul: &source, kept }.reduce(plan.items), consul).await
    }

    async fn write(&mut self, items: Vec<Item<Object>>, to: &Context) -> anyhow::Result<Vec<String>> {
        let before = std::mem::take(&mut self.written);
        let refusal = async |object: &Object| {
            if before.contains(&content(object)) {
                return Ok(None);
            }
            transfer::refusal(&request(object, to).await?, &to.client).await
        };
        let mut report = Report::default();
        for Item { what, verdict } in plan::settle(items, refusal).await? {
            self.written.extend(report.admit(&what, verdict).as_ref().map(content));
        }
        Ok(report.left)
    }
}

/// Describes an object in the same way, whether it is created or replaced.
fn content(object: &Object) -> String {
    let accessor = object.replaces.as_deref().unwrap_or_else(|| text(&object.body, "AccessorID"));
    format!("{:?} {accessor} {}", object.noun, only(&object.body, object.noun.members()))
}

async fn enforce(key_list: bool, konsul: &Client) -> anyhow::Result<()> {
    let now: ModeAnswer = konsul.get("/v1/acl/mode").await?;
    if !now.bootstrapped {
        // Otherwise any client could create the first token. Consul lacks this one, so it is deleted again.
        konsul.json::<Value>(&ApiRequest::put("/v1/acl/bootstrap?mode=on")).await?;
    }
    if now.mode != Mode::On || now.key_list != key_list {
        let wanted = ModeRequest { mode: Mode::On, administration: None, key_list: Some(key_list) };
        konsul.json::<ModeAnswer>(&ApiRequest::put("/v1/acl/mode").json(&wanted)?).await?;
    }
    Ok(())
}

/// Deletes the objects that the source lacks, except for those in `kept`.
async fn prune(source: &Inventory, kept: &BTreeSet<String>, to: &Client) -> anyhow::Result<()> {
    let kinds = [
        (&TOKEN, "AccessorID", &source.tokens),
        (&METHOD, "Name", &source.methods),
        (&ROLE, "Name", &source.roles),
        (&POLICY, "Name", &source.policies),
    ];
    let legacy: Vec<String> = source.legacy.keys().map(|accessor| format!("legacy-{accessor}")).collect();
    for (kind, member, wanted) in kinds {
        let wanted = wanted.iter().map(|object| text(object, member));
        let wanted: BTreeSet<&str> = wanted.chain(legacy.iter().map(String::as_str)).chain([ANONYMOUS]).collect();
        for object in kind.all(to).await? {
            let name = text(&object, member);
            let is_kept = text(&object, "ID") == MANAGEMENT_POLICY || kept.contains(&format!("{} {name}", kind.word));
            if !is_kept && !wanted.contains(name) {
                delete(kind, &object, to).await?;
            }
        }
    }
    let meaning = |rule: &Value| essence(&only(rule, Noun::Rule.members()));
    for rule in RULE.all(to).await? {
        let is_kept = !can_bind(&rule) || kept.contains(&format!("method {}", text(&rule, "AuthMethod")));
        if !is_kept && !source.rules.iter().any(|wanted| meaning(wanted) == meaning(&rule)) {
            delete(&RULE, &rule, to).await?;
        }
    }
    Ok(())
}

async fn delete(kind: &Kind, object: &Value, client: &Client) -> anyhow::Result<()> {
    client.json::<bool>(&ApiRequest::delete(kind.path(object))).await?;
    Ok(())
}
