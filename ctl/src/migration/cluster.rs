//! The effects of the protocol on the real clusters.

use super::{
    consul::raft::RaftStatus,
    copy::{Scope, ToConsul, ToKonsul, dns_tokens},
    host::{Installation, removal},
    record::{self, Progress, Record, Report, Reports, State},
    seam::{ClusterCopy, ClusterEffects, Target},
};
use crate::{context::Context, import::acl::Mirror};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

const ACCESS_CONTROL_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct LiveCluster<'c> {
    pub(crate) host: &'c Installation,
    pub(crate) konsul: &'c Context,
}

impl LiveCluster<'_> {
    async fn scope(&self, state: State, hosts: BTreeSet<String>) -> anyhow::Result<Scope<'_>> {
        Ok(Scope { token: state.token(&self.konsul.client).await?, state, hosts, host: self.host, konsul: self.konsul })
    }
}

impl ClusterEffects for LiveCluster<'_> {
    fn own_name(&self) -> &str {
        &self.host.name
    }

    fn warn(&self, text: &str) {
        self.konsul.output.warn(text);
    }

    async fn read_record(&self, seen: u64, wait: Duration) -> anyhow::Result<Record> {
        Record::read_blocking(seen, wait, &self.konsul.client).await
    }

    async fn write_record(&self, record: &Record) -> anyhow::Result<bool> {
        record.write(&self.konsul.client).await
    }

    async fn reports(&self) -> anyhow::Result<Reports> {
        record::reports(&self.konsul.client).await
    }

    async fn prepared_hosts(&self) -> anyhow::Result<Reports> {
        record::prepared_hosts(&self.konsul.client).await
    }

    async fn write_report(&self, report: &Report) -> anyhow::Result<()> {
        report.write(&self.konsul.client).await?;
        match &report.progress {
            Progress::Failed(why) => self.warn(&format!("{}: {why}", report.step.describe())),
            Progress::Done => self.konsul.output.note(&format!("done on this host: {}", report.step.describe())),
            Progress::Working => {}
        }
        Ok(())
    }

    async fn raft_status(&self, target: Target, state: &State) -> anyhow::Result<RaftStatus> {
        RaftStatus::read(&self.host.consul(target, state.token(&self.konsul.client).await?)).await
    }

    /// Konsul keeps the keys of an attempt. So a token that is deleted in Consul afterwards must not go on reading them through an agent's key.
    async fn follow_access_control(&self, state: &State) -> anyhow::Result<()> {
        let mut mirror = Mirror::default();
        loop {
            let consul = self.host.consul(Target::PortOwner, state.token(&self.konsul.client).await?);
            // These tokens count only after an attempt has shown the operator where they differ.
            let reports = self.prepared_hosts().await?.into_iter().filter(|_| state.attempt > 0);
            let dns_tokens = dns_tokens(&reports.collect(), &consul).await?;
            mirror.copy_to_konsul(&consul, self.konsul, &dns_tokens).await?;
            sleep(ACCESS_CONTROL_INTERVAL).await;
        }
    }

    async fn delete_tokens_of_removed_hosts(&self) -> anyhow::Result<()> {
        removal::delete_tokens_of_removed_hosts(&self.konsul.client).await
    }

    async fn copy_to_konsul(&self, state: State, hosts: BTreeSet<String>) -> anyhow::Result<impl ClusterCopy> {
        ToKonsul::new(self.scope(state, hosts).await?).await
    }

    async fn copy_to_consul(&self, state: State, hosts: BTreeSet<String>) -> anyhow::Result<impl ClusterCopy> {
        ToConsul::new(self.scope(state, hosts).await?)
    }
}
