//! Copies the cluster of Konsul back to Consul, which runs on its side ports.
//!
//! - Consul gets its own snapshot back with a higher index, so that blocking queries with an index of Konsul keep
//!   working.
//! - Consul cannot create a session with a given id. So a placeholder holds the locks of a session that it lacks, until
//!   their holder must have noticed the loss.
//! - With `auto_encrypt`, the new leader deregisters a client before that has its certificate. The client's locks are
//!   reported as losses.
//! - Consul has served no client since the switch, so its objects of access control are the originals. The translations
//!   are reversed, and only what differs is written.

use super::{
    keys, management_token,
    scope::{ConsulWrites, CopyContext},
};
use crate::{
    client::{ApiRequest, Client},
    context::Context,
    format::{checksum::Checksum, json::str_field},
    import::{
        acl::AclMirror,
        discovery::mirror::{self, CatalogMirror, TargetSystem},
        transfer::may_filter_lists_silently,
    },
    migration::{
        consul::raft::RaftStatus,
        effect_traits::{ClusterCopier, PortTarget},
        loss::{LossKind, Losses},
        record::{ReportsByHost, StoredMigrationState},
    },
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use konsul_api::{
    acl::{Mode, ModeResponse, rollback_token_description},
    kv::KvEntry,
};
use serde_json::{Value, json};
use std::{io::Write as _, time::Duration};

/// Consul may still be electing, or have lost a client for a moment.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Konsul writes fewer entries until the attempt is over.
const RAFT_INDEX_HEADROOM: u64 = 1_000_000;

pub(crate) struct CopierToConsul<'c> {
    scope: CopyContext<'c>,
    consul: Context,
    /// The token of `back --token-file`.
    operator_token: Option<HeaderValue>,
    acl_mirror: AclMirror,
    catalog_mirror: CatalogMirror,
    /// The keys that were locked at the last pass.
    locked_keys: Vec<KvEntry>,
}

impl<'c> CopierToConsul<'c> {
    pub(crate) fn new(scope: CopyContext<'c>) -> anyhow::Result<Self> {
        Ok(Self {
            consul: Context::new(scope.consul_client(PortTarget::ConsulSidePort), scope.konsul.output),
            operator_token: management_token::take_operator_token()?,
            acl_mirror: AclMirror::default(),
            catalog_mirror: CatalogMirror::new(TargetSystem::Consul, &scope.participants),
            locked_keys: Vec::new(),
            scope,
        })
    }

    /// Copies access control, the catalog and the keys to Consul, and returns what stays behind. It only remembers the locked keys:
    /// `finish_after_losses_accepted` locks them.
    async fn run_pass(&mut self) -> anyhow::Result<Losses> {
        let konsul = &self.scope.konsul.client;
        let consul = &self.consul.client;
        keys::sync_sessions(konsul, consul).await?;
        let mut losses = Losses::default();
        if self.scope.state.accessor.is_some() {
            losses.add(LossKind::Acl, Box::pin(self.acl_mirror.copy_to_consul(konsul, &self.consul)).await?);
        }
        losses.add(LossKind::Catalog, Box::pin(self.catalog_mirror.copy(konsul, consul)).await?);
        let (locked, refused) = Box::pin(keys::copy_to_consul(konsul, consul)).await?;
        losses.add(LossKind::Keys, refused);
        losses.merge(
            &keys::locks_of_ending_sessions(&locked, self.scope.state.consent.switched_index, konsul, consul).await?,
        );
        self.locked_keys = locked;
        Ok(losses)
    }
}

impl ClusterCopier for CopierToConsul<'_> {
    /// With `auto_encrypt`, a client starts only when the servers know its token, which may be newer than the switch.
    async fn admit_agents(&mut self) -> anyhow::Result<()> {
        let scope = &self.scope;
        let consul = &self.consul.client;
        // A consistent read waits until Consul has a leader.
        let anonymous =
            scope.installation.consul_client(PortTarget::ConsulSidePort, HeaderValue::from_static("anonymous"));
        anonymous
            .json_with_retry::<Value>(&ApiRequest::get("/v1/catalog/services?consistent"), ELECTION_TIMEOUT)
            .await?;
        let has_access_control = scope.state.accessor.is_some();
        if has_access_control {
            management_token::ensure_in_consul(
                &scope.management_token,
                self.operator_token.take(),
                &scope.state,
                consul,
            )
            .await?;
        }
        ensure!(
            !may_filter_lists_silently(consul).await?,
            "the token is no management token of Consul; use --token-file"
        );
        if has_access_control {
            Box::pin(self.acl_mirror.write_to_consul(&scope.konsul.client, &self.consul)).await?;
        }
        Ok(())
    }

    /// Returns the losses that are known before the copy. It also prepares the copy: it synchronizes the sessions, creates the tokens of
    /// the hosts, and raises Consul's index.
    async fn check_preconditions(&mut self, _reports: &ReportsByHost) -> anyhow::Result<Losses> {
        let scope = &self.scope;
        let konsul = &scope.konsul.client;
        let consul = &self.consul.client;
        scope.refuse_unprepared_hosts(consul, ConsulWrites::Accepted).await?;
        keys::sync_sessions(konsul, consul).await?;
        let mut losses = Losses::with_kind(LossKind::Sessions, keys::sessions_with_checks(konsul).await?);
        if scope.state.accessor.is_some() {
            Box::pin(create_host_tokens(scope, consul)).await?;
        } else if konsul.get::<ModeResponse>("/v1/acl/mode").await?.mode != Mode::Off {
            losses.add(
                LossKind::Acl,
                ["access control: it is off in Consul, so every client may do everything".to_owned()],
            );
        }
        // Consul's index has to stay ahead of Konsul's. A lead of half the headroom suffices.
        let konsul_index = StoredMigrationState::read(konsul).await?.index;
        if RaftStatus::read(consul).await?.last_index < konsul_index + RAFT_INDEX_HEADROOM / 2 {
            keys::raise_index_of_consul(konsul_index + RAFT_INDEX_HEADROOM, consul).await?;
        }
        Ok(losses)
    }

    async fn first_pass(&mut self) -> anyhow::Result<Losses> {
        let hosts = &self.scope.participants | &mirror::read_member_names(&self.consul.client).await?;
        self.catalog_mirror = CatalogMirror::new(TargetSystem::Consul, &hosts);
        self.run_pass().await
    }

    async fn last_pass(&mut self) -> anyhow::Result<Losses> {
        self.run_pass().await
    }

    async fn finish_after_losses_accepted(&mut self) -> anyhow::Result<()> {
        self.scope.refuse_unprepared_hosts(&self.consul.client, ConsulWrites::Accepted).await?;
        keys::lock_in_consul(&self.locked_keys, &self.scope.konsul.client, &self.consul.client).await
    }
}

/// Gives each host a token for its own services, which its agent of Consul keeps using for them. The copy takes it to Consul.
async fn create_host_tokens(scope: &CopyContext<'_>, consul: &Client) -> anyhow::Result<()> {
    let konsul = &scope.konsul.client;
    let in_consul = mirror::service_names_by_host(&scope.participants, consul).await?;
    let in_konsul = mirror::service_names_by_host(&scope.participants, konsul).await?;
    let policies: Vec<Value> = konsul.get("/v1/acl/policies").await?;
    let tokens: Vec<Value> = konsul.get("/v1/acl/tokens").await?;
    for host in &scope.participants {
        // Not every name of a host is valid in that of a policy.
        let mut checksum = Checksum::default();
        checksum.write_all(host.as_bytes())?;
        let policy_name = format!("services-of-host-{}", &checksum.into_hex()[..16]);
        let services = [&in_consul, &in_konsul].into_iter().filter_map(|all| all.get(host)).flatten();
        let rule = |kind: &str, name: &str| format!("{kind} {} {{ policy = \"write\" }}\n", Value::from(name));
        let rules: String = services.map(|service| rule("service", service)).chain([rule("node", host)]).collect();
        let description = rollback_token_description(host);
        let policy = json!({ "Name": policy_name, "Description": description, "Rules": rules });
        // An earlier attempt may have created the policy, which is updated then, and the token, which is kept.
        let path = match policies.iter().find(|known| known["Name"] == policy["Name"]) {
            Some(known) => format!("/v1/acl/policy/{}", str_field(known, "ID")),
            None => "/v1/acl/policy".to_owned(),
        };
        konsul.send_for_json::<Value>(&ApiRequest::put(path).json(&policy)?).await?;
        if !tokens.iter().any(|token| token["Description"] == *description) {
            let token = json!({ "Description": description, "Policies": [{ "Name": policy_name }] });
            konsul.send_for_json::<Value>(&ApiRequest::put("/v1/acl/token").json(&token)?).await?;
        }
    }
    Ok(())
}
