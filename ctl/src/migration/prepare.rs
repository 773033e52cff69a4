//! The checks and effects of `prepare` on the real host, and the token for the other hosts.

use super::{
    consul::raft::{self, RaftStatus},
    copy,
    effect_traits::{PortTarget, SetupEffects, SetupStep},
    host::{
        self, ConsulInstallation, HostSetupPlan, KONSUL_CONFIG_PATH, PEER_PORT, removal,
        system::{self, ReadableBy, systemctl, write_file_durably},
    },
    record::{self, StoredMigrationState},
};
use crate::{
    client::{ApiRequest, Client},
    context::Context,
    exit::{precondition_error, usage_error},
    file,
    format::json::str_field,
    host::program,
    import::{
        acl::{AclMirror, DnsTokenByHost},
        transfer::may_filter_lists_silently,
    },
};
use anyhow::Context as _;
use konsul_api::{
    cluster::{ClusterStatus, JoinClusterRequest},
    join_token::{JoinRole, JoinTokenInfo, JoinTokenRequest, JoinTokenResponse},
    token::{Purpose, Token},
};
use serde_json::Value;
use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

/// Konsul's indexes begin this far beyond Consul's, which go on rising until the switch.
const RAFT_INDEX_HEADROOM: u64 = 100_000_000;
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const AGENT_IDENTITY_PATH: &str = "/var/lib/konsul/agent.json";
/// Separates the join token for servers from that for agents.
pub(crate) const TOKEN_SEPARATOR: char = '+';

pub(crate) async fn wait_until_consul_replaced(konsul: &Client) -> anyhow::Result<()> {
    let end = Instant::now() + START_TIMEOUT;
    while !host::has_consul_placeholder(&ConsulInstallation::load()?) {
        anyhow::ensure!(
            Instant::now() < end,
            "Konsul has not replaced Consul yet; see `journalctl --unit konsul-migrate`"
        );
        sleep(POLL_INTERVAL).await;
    }
    StoredMigrationState::read_with_retry(START_TIMEOUT, konsul).await.map(drop)
}

/// Fails unless the token belongs to the cluster that this host has already joined.
pub(crate) async fn check_same_cluster(token: &Token, konsul: &Client) -> anyhow::Result<()> {
    let is_same = if let Purpose::Agent { ca_pin } = token.purpose() {
        let identity = file::read_regular(Path::new(AGENT_IDENTITY_PATH))
            .with_context(|| format!("read {AGENT_IDENTITY_PATH}"))?;
        serde_json::from_slice::<Value>(&identity)?["pin"] == serde_json::json!(ca_pin)
    } else {
        let known: Vec<JoinTokenInfo> =
            konsul.json_with_retry(&ApiRequest::get("/v1/cluster/join-token"), START_TIMEOUT).await?;
        known.iter().any(|known| known.id == token.id().as_str())
    };
    if is_same {
        return Ok(());
    }
    Err(precondition_error(
        "this host is already prepared, in a cluster that does not know this token; nothing was changed. To join the \
         other cluster, first run `sudo konsulctl migrate cancel` here. To stay, omit the token",
    ))
}

/// Forms or joins the cluster. A node that has just started responds a moment before it accepts that.
async fn form_or_join_cluster(request: &ApiRequest, konsul: &Client) -> anyhow::Result<()> {
    let end = Instant::now() + START_TIMEOUT;
    loop {
        match konsul.send_for_json::<Value>(request).await {
            Err(error) if error.is_starting() && Instant::now() < end => sleep(POLL_INTERVAL).await,
            entered => return Ok(entered.map(drop)?),
        }
    }
}

/// Returns the part of the token that is for this kind of host.
pub(crate) fn join_token_for_host(given: &str, host: &ConsulInstallation) -> anyhow::Result<String> {
    let wrong = || usage_error("this is not the token that `konsulctl migrate prepare` printed on the first server");
    let (for_servers, for_agents) = given.trim().split_once(TOKEN_SEPARATOR).ok_or_else(wrong)?;
    Ok(Token::parse(if host.is_server { for_servers } else { for_agents }).map_err(|_| wrong())?.render())
}

/// Returns whether an earlier run has brought this host into the cluster. Fails if it belongs to a cluster of other origin.
pub(crate) async fn is_member(konsul: &Client) -> anyhow::Result<bool> {
    let is_prepared = ConsulInstallation::path().exists();
    if is_prepared {
        systemctl(&["start", "--no-block", "konsul.service"]).await?;
    }
    let timeout = if is_prepared { START_TIMEOUT } else { Duration::ZERO };
    let request = ApiRequest::get("/v1/cluster/status");
    // An agent has an identity file. A server reports the id of its cluster, or has it in its data directory if it is stopped.
    let is_in_cluster = Path::new(AGENT_IDENTITY_PATH).exists()
        || match konsul.json_with_retry::<ClusterStatus>(&request, timeout).await {
            Ok(status) => !status.cluster_id.is_empty(),
            Err(error) if is_prepared => return Err(error.into()),
            Err(_stopped) => {
                let data = program::run_async("konsuld", &["data", "inspect"]).await.unwrap_or_default();
                data.parse::<Value>().is_ok_and(|data| !str_field(&data, "cluster_id").is_empty())
            }
        };
    if is_in_cluster && !is_prepared {
        return Err(precondition_error(
            "this host already belongs to a cluster of Konsul, and the switch would replace its data; nothing was changed. \
             To use it for the migration, stop Konsul, and move /var/lib/konsul away",
        ));
    }
    Ok(is_in_cluster)
}

/// Checks that this host may form the cluster, or renew its management token.
pub(crate) async fn check_may_begin_migration(
    host: &ConsulInstallation,
    consul: &Client,
    forms: bool,
) -> anyhow::Result<()> {
    if !host.is_server {
        return Err(precondition_error(
            "this host is a client of Consul; prepare a server first, and give this command the token that it prints",
        ));
    }
    if forms && let Some(peer) = find_prepared_server(consul).await? {
        return Err(precondition_error(format!(
            "the server {peer} is already prepared, and this would form a second cluster; nothing was changed. Use \
             `sudo konsulctl migrate prepare -` with the token that the command prints there"
        )));
    }
    if may_filter_lists_silently(consul).await? {
        return Err(precondition_error(
            "the migration needs a Consul management token; pass its file with --token-file",
        ));
    }
    Ok(())
}

/// Returns another server of Consul on whose host Konsul listens.
async fn find_prepared_server(consul: &Client) -> anyhow::Result<Option<IpAddr>> {
    let peers: Vec<SocketAddr> = consul.get("/v1/status/peers").await?;
    for peer in peers.iter().map(SocketAddr::ip) {
        let is_this_host = std::net::UdpSocket::bind((peer, 0)).is_ok();
        if !is_this_host && let Ok(Ok(_)) = timeout(Duration::from_secs(1), TcpStream::connect((peer, PEER_PORT))).await
        {
            return Ok(Some(peer));
        }
    }
    Ok(None)
}

/// The effects of `prepare` on the real host.
pub(crate) struct LiveSetupEffects<'s> {
    pub(crate) setup: &'s HostSetupPlan,
    pub(crate) context: &'s Context,
    /// The join token; `None`: this host forms the cluster.
    pub(crate) join_token: Option<String>,
    pub(crate) is_member: bool,
    /// A client with the management token, if this run begins the move or renews that token.
    pub(crate) consul: Option<Client>,
}

impl SetupEffects for LiveSetupEffects<'_> {
    fn is_installation_recorded(&self) -> bool {
        ConsulInstallation::load().is_ok_and(|before| before == self.setup.installation)
            && self.setup.files.iter().all(|file| file.path.exists())
    }

    async fn run_step(&mut self, step: SetupStep) -> anyhow::Result<()> {
        let konsul = &self.context.client;
        let host = &self.setup.installation;
        let (config, others): (Vec<_>, Vec<_>) =
            self.setup.files.iter().partition(|file| file.path == Path::new(KONSUL_CONFIG_PATH));
        let config = config.first().context("the setup has no configuration")?;
        match step {
            SetupStep::WriteFiles => {
                for file in others {
                    write_file_durably(&file.path, &file.content, file.readers)?;
                }
                let draft = system::state_path("konsul.toml");
                write_file_durably(&draft, &config.content, ReadableBy::Root)?;
                let checked =
                    program::run_async("konsuld", &["--check-config", "--config", &draft.display().to_string()]).await;
                checked
                    .map_err(|error| precondition_error(format!("Konsul refuses the settings of Consul: {error}")))?;
                system::remove_file_durably(&draft)
            }
            SetupStep::WriteConfiguration => {
                if let Ok(before) = fs::read(KONSUL_CONFIG_PATH)
                    && before != config.content
                {
                    removal::back_up_config(&before)?;
                }
                write_file_durably(&config.path, &config.content, config.readers)
            }
            SetupStep::RecordInstallation => {
                let started = konsul.json_with_retry::<Value>(&ApiRequest::get("/health/live"), START_TIMEOUT).await;
                started.context("Konsul does not start; see `journalctl --unit konsul`")?;
                write_file_durably(&ConsulInstallation::path(), serde_json::to_vec_pretty(host)?, ReadableBy::Root)
            }
            SetupStep::FormOrJoinCluster if self.is_member => Ok(()),
            SetupStep::FormOrJoinCluster => {
                let request = match self.join_token.clone() {
                    Some(token) => {
                        ApiRequest::post("/v1/cluster/join").json(&JoinClusterRequest::with_token(token, Vec::new()))?
                    }
                    // The cluster adopts Consul's mode: the next step closes it if Consul has access control.
                    None => ApiRequest::post("/v1/cluster/init?open"),
                };
                form_or_join_cluster(&request.extend_timeout(START_TIMEOUT), konsul).await
            }
            SetupStep::BeginMigration => {
                StoredMigrationState::read_with_retry(START_TIMEOUT, konsul).await?;
                if let Some(consul) = &self.consul {
                    Box::pin(begin_migration(host, consul, self.context)).await?;
                }
                StoredMigrationState::read(konsul).await.map(drop)
            }
        }
    }
}

/// Copies Consul's access control to the new cluster, and stores the state of the migration with this host as its coordinator. The
/// coordinator keeps that copy current.
async fn begin_migration(host: &ConsulInstallation, consul: &Client, context: &Context) -> anyhow::Result<()> {
    let konsul = &context.client;
    let mut record = StoredMigrationState::read_blocking(0, Duration::ZERO, konsul).await?;
    record.state.accessor = match consul.get::<Value>("/v1/acl/token/self").await {
        Ok(token) => Some(str_field(&token, "AccessorID").to_owned()),
        // Access control is off.
        Err(error) if error.status() == Some(401) => None,
        Err(error) => return Err(error.into()),
    };
    if record.state.accessor.is_some() {
        AclMirror::default().copy_to_konsul(consul, context, &DnsTokenByHost::new()).await?;
    }
    record.state.coordinator.clone_from(&host.name);
    // Index 0 means that no state was stored yet, so this is the first run.
    if record.index == 0 {
        copy::raise_index_of_konsul(RaftStatus::read(consul).await?.last_index + RAFT_INDEX_HEADROOM, konsul).await?;
    }
    anyhow::ensure!(
        record.write(konsul).await?,
        "another command has changed the migration meanwhile; repeat this one"
    );
    Ok(())
}

/// Waits until this host is in Konsul's catalog, and returns the token for the other hosts, or `None` if all have joined.
///
/// The token has two parts. The part for servers has one use for each server that has not joined, and is empty if there is none. The part
/// for agents has no such limit.
pub(crate) async fn create_join_tokens(host: &ConsulInstallation, konsul: &Client) -> anyhow::Result<Option<String>> {
    let end = Instant::now() + START_TIMEOUT;
    while !record::reports_of_current_hosts(konsul).await?.contains_key(&host.name) {
        anyhow::ensure!(Instant::now() < end, "this host is not in Konsul's catalog; see `journalctl --unit konsul`");
        sleep(POLL_INTERVAL).await;
    }
    let state = StoredMigrationState::read(konsul).await?.state;
    let consul = host.consul_client(PortTarget::PortOwner, state.read_management_token(konsul).await?);
    let joined = record::joined_hosts(konsul).await?;
    if crate::import::discovery::mirror::read_member_names(&consul).await?.is_subset(&joined) {
        return Ok(None);
    }
    let missing_server_count =
        raft::read_servers(&consul).await?.iter().filter(|server| !joined.contains(&server.node)).count();
    let for_servers = if missing_server_count > 0 {
        create_token(JoinRole::Voter, Some(u32::try_from(missing_server_count)?), konsul).await?
    } else {
        String::new()
    };
    let for_agents = create_token(JoinRole::Agent, None, konsul).await?;
    Ok(Some(format!("{for_servers}{TOKEN_SEPARATOR}{for_agents}")))
}

pub(crate) async fn create_token(role: JoinRole, uses: Option<u32>, konsul: &Client) -> anyhow::Result<String> {
    let request =
        JoinTokenRequest { ttl: Some("24h".to_owned()), uses, role: Some(role), ..JoinTokenRequest::default() };
    let response: JoinTokenResponse =
        konsul.send_for_json(&ApiRequest::post("/v1/cluster/join-token").json(&request)?).await?;
    removal::record_join_token(&response.id)?;
    Ok(response.token)
}
