//! The attempt that a copy belongs to.

use crate::{
    client::Client,
    context::Context,
    format::json::str_field,
    migration::{effect_traits::PortTarget, host::ConsulInstallation, record::MigrationState},
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use serde_json::Value;
use std::collections::BTreeSet;

/// The status of a member of Consul that runs.
const MEMBER_STATUS_ALIVE: u64 = 1;

/// Whether clients can still change the data of Consul.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsulWrites {
    Accepted,
    Frozen,
}

pub(crate) struct CopyContext<'c> {
    pub(crate) state: MigrationState,
    /// The hosts that take part.
    pub(crate) participants: BTreeSet<String>,
    pub(crate) installation: &'c ConsulInstallation,
    pub(crate) konsul: &'c Context,
    /// The management token of both systems.
    pub(crate) management_token: HeaderValue,
}

impl CopyContext<'_> {
    pub(super) fn consul_client(&self, target: PortTarget) -> Client {
        self.installation.consul_client(target, self.management_token.clone())
    }

    /// Fails if an agent of Consul runs on a host that does not take part. The operator can allow that only for a frozen Consul.
    pub(super) async fn refuse_unprepared_hosts(&self, consul: &Client, writes: ConsulWrites) -> anyhow::Result<()> {
        let members: Vec<Value> = consul.get("/v1/agent/members").await?;
        for member in members.iter().filter(|member| member["Status"] == MEMBER_STATUS_ALIVE) {
            let name = str_field(member, "Name");
            let is_known = self.participants.contains(name)
                || (writes == ConsulWrites::Frozen && self.state.without.contains(name));
            ensure!(
                is_known,
                "Consul runs on {name}, which is not prepared; prepare it before a switch, or stop Consul there"
            );
        }
        Ok(())
    }
}
