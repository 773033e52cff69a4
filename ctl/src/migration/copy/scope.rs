//! The attempt that a copy belongs to.

use crate::{
    client::Client,
    context::Context,
    json::text,
    migration::{host::Installation, record::State, seam::Target},
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use serde_json::Value;
use std::collections::BTreeSet;

/// The status of a member of Consul that runs.
const ALIVE: u64 = 1;

pub(crate) struct Scope<'c> {
    pub(crate) state: State,
    /// The hosts that take part.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) host: &'c Installation,
    pub(crate) konsul: &'c Context,
    /// The management token of both systems.
    pub(crate) token: HeaderValue,
}

impl Scope<'_> {
    pub(super) fn consul(&self, target: Target) -> Client {
        self.host.consul(target, self.token.clone())
    }

    /// Fails if an agent of Consul runs on a host that does not take part. If Consul `accepts_writes`, the operator cannot allow that.
    pub(super) async fn refuse_unprepared(&self, consul: &Client, accepts_writes: bool) -> anyhow::Result<()> {
        let members: Vec<Value> = consul.get("/v1/agent/members").await?;
        for name in members.iter().filter(|member| member["Status"] == ALIVE).map(|member| text(member, "Name")) {
            let is_known = self.hosts.contains(name) || (!accepts_writes && self.state.without.contains(name));
            ensure!(
                is_known,
                "Consul runs on {name}, which is not prepared; prepare it before a switch, or stop Consul there"
            );
        }
        Ok(())
    }
}
