//! Copies the cluster of Consul to Konsul.

use super::{
    dns_tokens::dns_tokens,
    keys,
    scope::{ConsulWrites, CopyContext},
};
use crate::{
    client::Client,
    import::{
        acl::{AclMirror, DnsTokenByHost},
        discovery::mirror::{self, CatalogMirror, TargetSystem},
        transfer::may_filter_lists_silently,
    },
    migration::{
        consul::{
            finding, objects,
            raft::{self, RaftStatus},
        },
        effect_traits::{ClusterCopier, PortTarget},
        loss::{LossKind, Losses},
        record::{self, ReportsByHost},
    },
};
use anyhow::ensure;
use konsul_api::cluster::ClusterStatus;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time for new servers of Konsul to get their votes.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a difference may be due to a check that one system has not run yet.
const CHECK_CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Consul writes fewer entries between the two copies. So Konsul's log need not jump while clients wait.
const RAFT_INDEX_HEADROOM: u64 = 1_000_000;

pub(crate) struct CopierToKonsul<'c> {
    scope: CopyContext<'c>,
    acl_mirror: AclMirror,
    dns_tokens: DnsTokenByHost,
    catalog_mirror: CatalogMirror,
}

impl<'c> CopierToKonsul<'c> {
    pub(crate) async fn new(scope: CopyContext<'c>) -> anyhow::Result<Self> {
        let catalog_mirror =
            CatalogMirror::new(TargetSystem::Konsul, &record::joined_hosts(&scope.konsul.client).await?);
        Ok(Self { scope, acl_mirror: AclMirror::default(), dns_tokens: DnsTokenByHost::new(), catalog_mirror })
    }

    /// Returns a client that reads all that the frozen Consul has acknowledged.
    fn frozen_consul_client(&self) -> Client {
        let scope = &self.scope;
        if scope.state.has_one_server {
            scope.consul_client(PortTarget::ConsulSidePort)
        } else {
            scope.consul_client(PortTarget::PortOwner).with_stale_reads()
        }
    }

    /// Copies access control, the catalog and the keys to Konsul, and returns what stays behind. Konsul's log continues at least
    /// `index_margin` beyond the current end of Consul's.
    async fn run_pass(&mut self, consul: &Client, index_margin: u64) -> anyhow::Result<Losses> {
        let konsul = self.scope.konsul;
        let beyond = RaftStatus::read(consul).await?.last_index + index_margin;
        let mut losses = Losses::default();
        if self.scope.state.accessor.is_some() {
            losses
                .add(LossKind::Acl, Box::pin(self.acl_mirror.copy_to_konsul(consul, konsul, &self.dns_tokens)).await?);
        }
        losses.add(LossKind::Catalog, Box::pin(self.catalog_mirror.copy(consul, &konsul.client)).await?);
        losses.add(LossKind::Catalog, mirror::copy_tags(&self.scope.participants, consul, &konsul.client).await?);
        losses.add(LossKind::Keys, Box::pin(keys::copy_to_konsul(consul, &konsul.client, beyond)).await?);
        Ok(losses)
    }
}

impl ClusterCopier for CopierToKonsul<'_> {
    async fn check_preconditions(&mut self, reports: &ReportsByHost) -> anyhow::Result<Losses> {
        self.dns_tokens = dns_tokens(reports, &self.scope.consul_client(PortTarget::PortOwner)).await?;
        let consul = &self.scope.consul_client(PortTarget::PortOwner);
        let konsul = &self.scope.konsul.client;
        ensure!(
            !may_filter_lists_silently(consul).await?,
            "the stored token may not read everything in Consul; run `sudo konsulctl migrate prepare --token-file FILE` with \
             a management token"
        );
        let mut losses = finding::collect_losses(&objects::unsupported_objects(consul).await?);
        if self.scope.state.has_one_server {
            losses.add(LossKind::Sessions, keys::sessions_with_checks(consul).await?);
        }
        wait_for_voters(consul, konsul).await?;
        // A difference between the catalogs is a loss only if every comparison until the timeout finds it.
        let end = Instant::now() + CHECK_CONVERGENCE_TIMEOUT;
        let mut lasting = mirror::catalog_differences(&self.scope.participants, consul, konsul).await?;
        while !lasting.is_empty() && Instant::now() < end {
            sleep(POLL_INTERVAL).await;
            let current = mirror::catalog_differences(&self.scope.participants, consul, konsul).await?;
            lasting.retain(|difference| current.contains(difference));
        }
        losses.add(LossKind::Catalog, lasting);
        Ok(losses)
    }

    async fn first_pass(&mut self) -> anyhow::Result<Losses> {
        let losses = self.run_pass(&self.scope.consul_client(PortTarget::PortOwner), RAFT_INDEX_HEADROOM).await?;
        keys::clear_sessions(&self.scope.konsul.client).await?;
        Ok(losses)
    }

    async fn last_pass(&mut self) -> anyhow::Result<Losses> {
        self.run_pass(&self.frozen_consul_client(), 0).await
    }

    async fn finish_after_losses_accepted(&mut self) -> anyhow::Result<()> {
        let writes = if self.scope.state.has_one_server { ConsulWrites::Accepted } else { ConsulWrites::Frozen };
        self.scope.refuse_unprepared_hosts(&self.frozen_consul_client(), writes).await
    }
}

/// Waits until Konsul survives as many failures as Consul.
async fn wait_for_voters(consul: &Client, konsul: &Client) -> anyhow::Result<()> {
    let voter_count = raft::read_servers(consul).await?.iter().filter(|server| server.voter).count();
    let tolerated = voter_count.saturating_sub(1) / 2;
    let end = Instant::now() + PROMOTION_TIMEOUT;
    while usize::try_from(konsul.get::<ClusterStatus>("/v1/cluster/status").await?.failure_tolerance)? < tolerated {
        ensure!(
            Instant::now() < end,
            "Konsul survives fewer failures than Consul; see `sudo konsulctl cluster status`"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
