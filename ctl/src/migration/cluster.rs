//! The effects of the protocol on the real clusters.

use super::{
    consul::raft::RaftStatus,
    copy::{CopierToConsul, CopierToKonsul, CopyContext, dns_tokens},
    effect_traits::{ClusterCopier, ClusterEffects, PortTarget},
    host::{ConsulInstallation, removal},
    record::{self, HostReport, MigrationState, ReportsByHost, StepProgress, StoredMigrationState},
};
use crate::{context::Context, import::acl::AclMirror};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

const ACL_COPY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct LiveCluster<'c> {
    pub(crate) installation: &'c ConsulInstallation,
    pub(crate) konsul: &'c Context,
}

impl LiveCluster<'_> {
    async fn copy_scope(
        &self,
        state: MigrationState,
        participants: BTreeSet<String>,
    ) -> anyhow::Result<CopyContext<'_>> {
        Ok(CopyContext {
            management_token: state.read_management_token(&self.konsul.client).await?,
            state,
            participants,
            installation: self.installation,
            konsul: self.konsul,
        })
    }
}

impl ClusterEffects for LiveCluster<'_> {
    fn own_name(&self) -> &str {
        &self.installation.name
    }

    fn warn(&self, text: &str) {
        self.konsul.output.warn(text);
    }

    async fn read_record(&self, seen: u64, wait: Duration) -> anyhow::Result<StoredMigrationState> {
        StoredMigrationState::read_blocking(seen, wait, &self.konsul.client).await
    }

    async fn write_record(&self, record: &StoredMigrationState) -> anyhow::Result<bool> {
        record.write(&self.konsul.client).await
    }

    async fn reports(&self) -> anyhow::Result<ReportsByHost> {
        record::read_all_reports(&self.konsul.client).await
    }

    async fn reports_of_current_hosts(&self) -> anyhow::Result<ReportsByHost> {
        record::reports_of_current_hosts(&self.konsul.client).await
    }

    async fn write_report(&self, report: &HostReport) -> anyhow::Result<()> {
        report.write(&self.konsul.client).await?;
        match &report.progress {
            StepProgress::Failed(why) => self.warn(&format!("{}: {why}", report.step.describe())),
            StepProgress::Done => self.konsul.output.note(&format!("done on this host: {}", report.step.describe())),
            StepProgress::Working => {}
        }
        Ok(())
    }

    async fn consul_raft_status(&self, target: PortTarget, state: &MigrationState) -> anyhow::Result<RaftStatus> {
        RaftStatus::read(
            &self.installation.consul_client(target, state.read_management_token(&self.konsul.client).await?),
        )
        .await
    }

    /// Copies Consul's access control to Konsul at intervals, until an error occurs. Konsul keeps the keys of an attempt, so a token that
    /// is deleted in Consul afterwards must lose its access to them too.
    async fn mirror_acl_continuously(&self, state: &MigrationState) -> anyhow::Result<()> {
        let mut mirror = AclMirror::default();
        loop {
            let consul = self
                .installation
                .consul_client(PortTarget::PortOwner, state.read_management_token(&self.konsul.client).await?);
            let mut reports = self.reports_of_current_hosts().await?;
            // The hosts' DNS tokens are ignored until an attempt has shown the operator where they differ.
            if state.attempt == 0 {
                reports.clear();
            }
            let dns_tokens = dns_tokens(&reports, &consul).await?;
            mirror.copy_to_konsul(&consul, self.konsul, &dns_tokens).await?;
            sleep(ACL_COPY_INTERVAL).await;
        }
    }

    async fn delete_tokens_of_removed_hosts(&self) -> anyhow::Result<()> {
        removal::delete_tokens_of_removed_hosts(&self.konsul.client).await
    }

    async fn copier_to_konsul(
        &self,
        state: MigrationState,
        hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier> {
        CopierToKonsul::new(self.copy_scope(state, hosts).await?).await
    }

    async fn copier_to_consul(
        &self,
        state: MigrationState,
        hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier> {
        CopierToConsul::new(self.copy_scope(state, hosts).await?)
    }
}
