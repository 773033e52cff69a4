//! Makes the access control of one system equal to that of the other, for `migrate`. Unlike an import, this also deletes.

use super::{
    dns::{self, DnsTokenByHost},
    inventory::{AclInventory, DestinationState, ObjectCache, TOKEN_KIND},
    plan::{self, AclObject},
    request::create_or_replace_request,
    surplus::{objects_to_delete, objects_with_other_ids},
    write_back,
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, AclObjectKind},
    client::{ApiRequest, Client},
    context::Context,
    exit::precondition_error,
    format::{
        duration::now_ms,
        json::{select_fields, str_field},
    },
    import::transfer::{self, OmissionReport, PlanItem},
};
use konsul_api::acl::{Mode, ModeRequest, ModeResponse};
use serde_json::Value;
use std::collections::BTreeSet;

/// Copies in one direction. A second pass reads and writes only the objects that have changed since the first one.
#[derive(Default)]
pub(crate) struct AclMirror {
    written_fingerprints: BTreeSet<String>,
    consul_cache: ObjectCache,
    konsul_cache: ObjectCache,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deletions {
    Apply,
    Postpone,
}

impl AclMirror {
    /// Switches access control on in Konsul, and copies Consul's. Returns what stays behind.
    pub(crate) async fn copy_to_konsul(
        &mut self,
        consul: &Client,
        konsul: &Context,
        dns_tokens: &DnsTokenByHost,
    ) -> anyhow::Result<Vec<String>> {
        let mut source =
            Box::pin(AclInventory::read_cached(consul, &mut self.consul_cache)).await?.with_plain_policies();
        if source.settings.allows_by_default {
            return Err(precondition_error(
                "Consul allows what no rule denies, and Konsul would refuse those requests. First give the clients \
                 their permissions, and set acl.default_policy = \"deny\" in Consul",
            ));
        }
        enable_acl(source.settings.has_key_list_policy, &konsul.client).await?;
        let dns_loss = dns::add_role(&mut source, dns_tokens);
        let present = AclInventory::read_lists(&konsul.client).await?;
        let replaced = objects_with_other_ids(&source, &present);
        if !replaced.is_empty() {
            // Tokens and roles lose their links to these objects.
            self.written_fingerprints.clear();
        }
        for surplus in objects_to_delete(&source, &present).into_iter().chain(replaced) {
            delete(surplus.kind, surplus.object, &konsul.client).await?;
        }
        let destination = DestinationState::read(&konsul.client).await?;
        let plan = plan::plan(&source, &destination, now_ms());
        let left_behind = self.write(plan.items, konsul).await?;
        // The earlier copy of a token that stays behind is deleted, because it would keep permissions that the token has lost.
        for (accessor, token) in destination.tokens_by_accessor {
            let stays_behind = left_behind.iter().any(|line| line.starts_with(&format!("token {accessor}:")));
            if stays_behind && accessor != ANONYMOUS_TOKEN_ID {
                delete(&TOKEN_KIND, &token, &konsul.client).await?;
            }
        }
        Ok(left_behind.into_iter().chain(dns_loss).collect())
    }

    /// Copies Konsul's access control. Consul keeps the objects that could not come along. Returns what stays behind.
    pub(crate) async fn copy_to_consul(&mut self, konsul: &Client, consul: &Context) -> anyhow::Result<Vec<String>> {
        self.write_back(konsul, consul, Deletions::Apply).await
    }

    /// Copies only what is new or has changed. Agents can still register their services with the tokens that were deleted.
    pub(crate) async fn write_to_consul(&mut self, konsul: &Client, consul: &Context) -> anyhow::Result<()> {
        self.write_back(konsul, consul, Deletions::Postpone).await.map(drop)
    }

    async fn write_back(
        &mut self,
        konsul: &Client,
        consul: &Context,
        deletions: Deletions,
    ) -> anyhow::Result<Vec<String>> {
        let source = Box::pin(AclInventory::read_cached(konsul, &mut self.konsul_cache)).await?;
        let originals = Box::pin(AclInventory::read_cached(&consul.client, &mut self.consul_cache)).await?;
        let changes = write_back::plan_write_back(&originals, source, now_ms()).await?;
        if deletions == Deletions::Apply {
            for surplus in &changes.deletions {
                delete(surplus.kind, surplus.object, &consul.client).await?;
            }
        }
        // The fingerprints are not needed: the comparison with Consul has already left out what an earlier pass has written.
        self.written_fingerprints.clear();
        self.write(changes.writes, consul).await
    }

    /// Writes the objects, except those that the previous pass has written in the same form. Returns what stays behind.
    async fn write(&mut self, items: Vec<PlanItem<AclObject>>, to: &Context) -> anyhow::Result<Vec<String>> {
        let previously_written = std::mem::take(&mut self.written_fingerprints);
        let write_or_refusal = async |object: &AclObject| {
            if previously_written.contains(&fingerprint(object)) {
                return Ok(None);
            }
            transfer::write_or_rejection_reason(&create_or_replace_request(object, to).await?, &to.client).await
        };
        let mut report = OmissionReport::default();
        for PlanItem { label, decision } in plan::resolve_decisions(items, write_or_refusal).await? {
            if let Some(written) = report.record_decision(&label, decision) {
                self.written_fingerprints.insert(fingerprint(&written));
            }
        }
        Ok(report.left)
    }
}

/// Describes an object in the same way, whether it is created or replaced.
fn fingerprint(object: &AclObject) -> String {
    let accessor = object.replaced_accessor.as_deref().unwrap_or_else(|| str_field(&object.body, "AccessorID"));
    let id = object.source_id.as_deref().unwrap_or(accessor);
    format!("{:?} {id} {}", object.object_type, select_fields(&object.body, object.object_type.copied_fields()))
}

async fn enable_acl(key_list: bool, konsul: &Client) -> anyhow::Result<()> {
    let current: ModeResponse = konsul.get("/v1/acl/mode").await?;
    if current.mode != Mode::On || current.key_list != key_list || current.local_lookup {
        // Clients without a token get what Consul's anonymous token allows, and no more.
        let local_lookup = current.local_lookup.then_some(false);
        let wanted = ModeRequest { mode: Mode::On, local_lookup, key_list: Some(key_list) };
        konsul.send_for_json::<ModeResponse>(&ApiRequest::put("/v1/acl/mode").json(&wanted)?).await?;
    }
    Ok(())
}

async fn delete(kind: &AclObjectKind, object: &Value, client: &Client) -> anyhow::Result<()> {
    client.send_for_json::<bool>(&ApiRequest::delete(kind.path(object))).await?;
    Ok(())
}
