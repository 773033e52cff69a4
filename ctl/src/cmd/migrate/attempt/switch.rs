//! The attempt to replace Consul by Konsul. It runs on the host of Consul's leader, the only one that has every acknowledged write.

use super::{
    conductor::{Conductor, STEP, copy_limit},
    keys,
};
use crate::{
    client::{ApiRequest, Client},
    cmd::{
        acl::import::{DnsTokens, Mirror as AclMirror},
        discovery::import::mirror::{self, Mirror, To},
        migrate::{
            consul::objects,
            host::{Raft, Target},
            record::{self, Reports, Step},
        },
        transfer::{Datacenters, Item, may_hide_entries},
    },
};
use anyhow::{Context as _, ensure};
use konsul_api::{
    acl::{Administration, Mode, ModeAnswer, ModeRequest},
    cluster::ClusterStatus,
};
use serde::Deserialize;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time for hosts to become ready, also after a failed attempt, and for new servers of Konsul to get their votes.
const READY: Duration = Duration::from_secs(30);
/// The time for which a difference may be due to a check that one system has not run yet.
const AGREE: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(100);
/// Consul writes fewer entries between the two copies. So Konsul's log need not jump while clients wait.
const MARGIN: u64 = 1_000_000;

/// A server of Consul.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Server {
    pub(crate) node: String,
    pub(crate) leader: bool,
    pub(crate) voter: bool,
}

pub(crate) async fn servers(consul: &Client) -> anyhow::Result<Vec<Server>> {
    let mut configuration: serde_json::Value = consul.get("/v1/operator/raft/configuration").await?;
    Ok(serde_json::from_value(configuration["Servers"].take())?)
}

/// Copies everything but the registrations of the hosts, which they copy themselves.
struct Copy {
    access: AclMirror,
    dns_tokens: DnsTokens,
    catalog: Mirror,
}

impl Copy {
    async fn pass(&mut self, consul: &Client, beyond: u64, conductor: &mut Conductor<'_>) -> anyhow::Result<()> {
        let konsul = conductor.konsul;
        if conductor.state.accessor.is_some() {
            conductor.losses.extend(Box::pin(self.access.copy_to_konsul(consul, konsul, &self.dns_tokens)).await?);
        }
        conductor.losses.extend(Box::pin(self.catalog.copy(consul, &konsul.client)).await?);
        conductor.losses.extend(mirror::copy_tags(&conductor.hosts, consul, &konsul.client).await?);
        conductor.losses.extend(Box::pin(keys::copy_to_konsul(consul, &konsul.client, beyond)).await?);
        Ok(())
    }
}

pub(super) async fn run(mut conductor: Conductor<'_>) -> anyhow::Result<()> {
    let (host, konsul) = (conductor.host, &conductor.konsul.client);
    let consul = host.consul(Target::Owner, conductor.token.clone());
    let reports = conductor.confirmed(READY).await?;
    Box::pin(check(&mut conductor, &reports, &consul)).await?;
    let dns_tokens = reports.into_iter().map(|(name, report)| (name, report.dns_token)).collect();
    let catalog = Mirror::new(To::Konsul, &record::joined(konsul).await?);
    let mut copy = Copy { access: AclMirror::default(), dns_tokens, catalog };
    // The first copy finds every obstacle while clients still use Consul.
    let began = Instant::now();
    copy.pass(&consul, Raft::of(&consul).await?.last_index + MARGIN, &mut conductor).await?;
    let limit = copy_limit(began.elapsed());
    keys::clear_sessions(konsul).await?;
    conductor.refuse_losses().await?;
    if conductor.state.accessor.is_none() {
        open_administration(konsul).await?;
    }

    let began = Instant::now();
    let frozen = freeze(&mut conductor, &consul).await?;
    let before = Raft::settled(&frozen).await?;
    let copied = timeout(limit, copy.pass(&frozen, before.last_index, &mut conductor)).await;
    copied.with_context(|| format!("the last copy took more than {limit:?}"))??;
    // A single server keeps its majority, so it may expire a session. No client can see that.
    let is_unchanged = conductor.state.has_one_server || Raft::of(&frozen).await?.applied_index == before.applied_index;
    ensure!(is_unchanged, "Consul has changed during the last copy; does one of its servers still run?");
    conductor.refuse_strangers(&frozen, conductor.state.has_one_server).await?;
    let reports = conductor.take(Step::EndingLeader, STEP).await?;
    conductor.note_losses_of(&reports);
    conductor.refuse_losses().await?;
    conductor.commit(Step::Switched, began.elapsed()).await
}

/// Without access control, Consul lets each client save snapshots and reload. Backup jobs and deployments depend on that.
async fn open_administration(konsul: &Client) -> anyhow::Result<()> {
    if konsul.get::<ModeAnswer>("/v1/acl/mode").await?.mode == Mode::Off {
        let wanted = ModeRequest { mode: Mode::Off, administration: Some(Administration::Everyone), key_list: None };
        konsul.json::<ModeAnswer>(&ApiRequest::put("/v1/acl/mode").json(&wanted)?).await?;
    }
    Ok(())
}

/// Checks the preconditions, and notes the losses that the copy does not find.
async fn check(conductor: &mut Conductor<'_>, reports: &Reports, consul: &Client) -> anyhow::Result<()> {
    let konsul = &conductor.konsul.client;
    ensure!(
        !may_hide_entries(consul).await?,
        "the stored token may not read everything in Consul; run `sudo konsulctl migrate prepare --token-file FILE` with \
         a management token"
    );
    conductor.note_losses_of(reports);
    conductor.losses.extend(objects::unsupported(consul).await?.into_iter().filter_map(Item::loss));
    let others = Datacenters::read(consul).await?.others.into_iter();
    conductor.losses.extend(others.map(|name| format!("datacenter {name}: requests to and from it fail")));
    if conductor.state.has_one_server {
        conductor.losses.extend(keys::bound_to_checks(consul).await?);
    }
    let voters = servers(consul).await?.iter().filter(|server| server.voter).count();
    let end = Instant::now() + READY;
    while usize::try_from(konsul.get::<ClusterStatus>("/v1/cluster/status").await?.failure_tolerance)?
        < (voters - 1) / 2
    {
        ensure!(
            Instant::now() < end,
            "Konsul survives fewer failures than Consul; see `sudo konsulctl cluster status`"
        );
        sleep(LOOK).await;
    }
    let end = Instant::now() + AGREE;
    let mut lasting = mirror::differences(&conductor.hosts, consul, konsul).await?;
    while !lasting.is_empty() && Instant::now() < end {
        sleep(AGREE / 10).await;
        let now = mirror::differences(&conductor.hosts, consul, konsul).await?;
        lasting.retain(|difference| now.contains(difference));
    }
    conductor.losses.extend(lasting);
    Ok(())
}

/// Keeps Consul from accepting writes. Returns a client that reads all that it has acknowledged.
async fn freeze(conductor: &mut Conductor<'_>, consul: &Client) -> anyhow::Result<Client> {
    let (host, token) = (conductor.host, conductor.token.clone());
    let raft = Raft::of(consul).await?;
    ensure!(raft.is_leader, "Consul has elected another leader meanwhile; repeat the command");
    let has_one_server = conductor.state.has_one_server;
    let reports = conductor.take(Step::EndingServers, STEP).await?;
    // A follower with another term may have followed another leader, whose writes this server lacks.
    let mut followers = reports.iter().filter(|(name, report)| report.is_server && **name != host.name);
    let is_same_term = followers.all(|(_, report)| report.term == Some(raft.term));
    ensure!(is_same_term, "Consul has begun an election meanwhile; repeat the command");
    conductor.take(Step::EndingClients, STEP).await?;
    Ok(if has_one_server { host.consul(Target::ConsulAside, token) } else { host.consul(Target::Owner, token).stale() })
}
