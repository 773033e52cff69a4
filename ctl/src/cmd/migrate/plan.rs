//! `konsulctl migrate plan`: shows what `prepare` finds on this host, and what `switch` finds in Consul's cluster.

use crate::{
    client::{
        Client,
        server::{self, ServerAddress},
    },
    context::Context,
    exit::{Exit, is_precondition_error},
    import::transfer,
    migration::{
        consul::{
            configuration::{self, ConfigSource},
            finding::{self, Finding, MigrationImpact},
            objects,
            process::{self, ConsulProcess},
        },
        host::{self, HostSetupPlan, config::validation},
        loss::LossKind,
    },
    output::count_with_noun,
};
use konsul_api::number::to_u64;
use rustix::process::geteuid;
use serde::Serialize;
use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

/// The subject of findings about the part that needs the running agent.
const HOST_FINDING_SUBJECT: &str = "the unit, ports and certificates of Consul";

/// `konsulctl migrate plan`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads the objects of Consul's cluster, and the command line and configuration files of the Consul \
                  agent on this host. The plan lists the objects and settings that are lost or work differently in \
                  Konsul, and counts the rest; --json lists all. With sudo on a Consul host, it is a dry run of \
                  `prepare`; otherwise it says what it could not examine. The \
                  command changes nothing, prints no secrets, and needs no running Konsul. Run it on each host whose \
                  configuration differs.\n\n\
                  Exit code 7 if something would be lost or blocks the migration, and 3 if the token may not read everything.\n\n\
                  Examples:\n  sudo konsulctl migrate plan --token-file consul.token\n  \
                  konsulctl migrate plan http://consul.example:8500 --config ./consul.d --json"
)]
pub(crate) struct PlanArgs {
    /// A server or an agent of Consul [default: the agent on this host, else http://127.0.0.1:8500]
    #[arg(value_name = "URL")]
    from: Option<ServerAddress>,
    /// File with a management token of Consul; `-` reads stdin [default: the token in the environment]
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Read this file or directory of Consul's configuration, and not that of the running agent; may be repeated
    #[arg(long, value_name = "PATH")]
    config: Vec<PathBuf>,
}

/// The findings by their verdicts, for `--json`.
#[derive(Debug, Default, Serialize)]
struct GroupedFindings<'f> {
    comes_along: Vec<FindingRow<'f>>,
    not_needed: Vec<FindingRow<'f>>,
    differs: Vec<FindingRow<'f>>,
    until_finish: Vec<FindingRow<'f>>,
    not_examined: Vec<FindingRow<'f>>,
    /// Also has what cannot be read or blocks the migration, because scripts take an empty list for success.
    stays_behind: Vec<FindingRow<'f>>,
    stops: Vec<FindingRow<'f>>,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct FindingRow<'f> {
    what: &'f str,
    detail: &'f str,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<LossKind>,
}

pub(super) async fn run(args: &PlanArgs, context: &Context) -> anyhow::Result<Exit> {
    let documents = if args.config.is_empty() {
        configuration::read_all_agent_configs()?
    } else {
        configuration::read_paths(&args.config)?
    };
    let agents = process::find_running_agents()?;
    let (address, consul) = consul_address_and_client(args, &agents, &documents, context)?;
    // The cluster is read first, so that its certificate is verified. A setup accepts every certificate unless TLS is already in use.
    let mut findings = Box::pin(objects::cluster_findings(&consul, &address)).await?;
    match derive_setup(args, &agents).await {
        Ok(setup) => findings.extend(setup.findings),
        Err(obstacle) => {
            findings.extend(validation::config_file_findings(&documents).await?);
            findings.push(obstacle);
        }
    }
    let findings = objects::classify_by_feature_use(findings);
    let verdicts = GroupedFindings::from_findings(&findings);
    context.output.print_result(&verdicts, || describe(&findings))?;
    Ok(if verdicts.stays_behind.is_empty() { Exit::Done } else { Exit::PartlyDone })
}

/// Returns the address of Consul, and a client for it. Without `--from`, the client checks the owner of the local port, because any user
/// can open a free port.
fn consul_address_and_client(
    args: &PlanArgs,
    agents: &[ConsulProcess],
    documents: &[ConfigSource],
    context: &Context,
) -> anyhow::Result<(ServerAddress, Client)> {
    let token_file = args.token_file.as_deref();
    if let Some(named) = &args.from {
        return Ok((named.clone(), transfer::source(named, token_file, context)?));
    }
    let LocalApi { server, address, agent } = LocalApi::find(args, agents, documents);
    let agent_users = agents.iter().flat_map(ConsulProcess::uid_and_gid).map(|(user, _)| user);
    // Root and the caller can read the token anyway. They may publish the port of a container, or run a tunnel.
    let trusted: Vec<u32> = agent_users.chain([0, geteuid().as_raw()]).collect();
    let check_owner = Arc::new(move || check_port_owner(address, agent.as_ref(), &trusted));
    let guarded = transfer::source(&server, token_file, context)?.with_port_owner_check(check_owner);
    Ok((server, guarded))
}

/// The HTTP API of Consul on this host.
struct LocalApi {
    server: ServerAddress,
    address: SocketAddr,
    /// The agent whose configuration names that address.
    agent: Option<ConsulProcess>,
}

impl LocalApi {
    /// Returns the API of the only running agent, or else the default address.
    fn find(args: &PlanArgs, agents: &[ConsulProcess], documents: &[ConfigSource]) -> LocalApi {
        if args.config.is_empty()
            && let [agent] = agents
            && let Some((server, address)) = host::find_api_address(agent, documents)
        {
            return LocalApi { server, address, agent: Some(agent.clone()) };
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, server::DEFAULT_HTTP_PORT));
        let server = ServerAddress::Tcp { host: address.ip().to_string(), port: address.port(), tls: false };
        LocalApi { server, address, agent: None }
    }
}

/// Fails unless the port belongs to one of these users, and to the agent if its sockets are visible.
fn check_port_owner(address: SocketAddr, agent: Option<&ConsulProcess>, users: &[u32]) -> Result<(), String> {
    let is_trusted = process::uids_listening_on(address).iter().all(|user| users.contains(user));
    if is_trusted && agent.is_none_or(|agent| agent.listens_on(address)) {
        return Ok(());
    }
    Err("this port does not belong to Consul; name the URL of Consul".to_owned())
}

/// Derives the setup as `prepare` does, or returns the reason why only Consul's files can be judged.
async fn derive_setup(args: &PlanArgs, agents: &[ConsulProcess]) -> Result<HostSetupPlan, Finding> {
    if let Some(advice) = advice_if_not_examinable(args, agents) {
        return Err(MigrationImpact::NotExamined.into_finding(HOST_FINDING_SUBJECT, advice));
    }
    let error = match Box::pin(HostSetupPlan::derive_despite_blockers()).await {
        Ok(setup) => return Ok(setup),
        Err(error) => error,
    };
    // With `--from`, the error may only mean that the TLS settings for that URL do not suit the local agent.
    let would_prepare_fail = is_precondition_error(&error) || args.from.is_none();
    let impact = if would_prepare_fail { MigrationImpact::BlocksPrepare } else { MigrationImpact::NotExamined };
    Err(impact.into_finding("this host", format!("{error:#}")))
}

fn advice_if_not_examinable(args: &PlanArgs, agents: &[ConsulProcess]) -> Option<&'static str> {
    if !args.config.is_empty() || agents.is_empty() {
        Some("run the command on the host of the agent, without --config")
    } else if !geteuid().is_root() {
        Some("use sudo")
    } else if agents.iter().all(|agent| agent.unit().is_none()) {
        Some("`prepare` needs Consul to be a systemd service; from-consul.md describes the migration without systemd")
    } else {
        None
    }
}

impl<'f> GroupedFindings<'f> {
    fn from_findings(findings: &'f [Finding]) -> Self {
        let mut all = Self::default();
        for finding in findings {
            let line = FindingRow { what: &finding.subject, detail: &finding.detail, kind: finding.loss_kind() };
            match finding.impact {
                MigrationImpact::Copied => all.comes_along.push(line),
                MigrationImpact::NotNeeded | MigrationImpact::LostIfFeatureUsed(_) => all.not_needed.push(line),
                MigrationImpact::BehaviorDiffers => all.differs.push(line),
                MigrationImpact::NeedsConsulUntilFinish => all.until_finish.push(line),
                MigrationImpact::NotExamined => all.not_examined.push(line),
                MigrationImpact::Lost(_) | MigrationImpact::UnreadableConfig => all.stays_behind.push(line),
                MigrationImpact::BlocksPrepare => {
                    all.stays_behind.push(line);
                    all.stops.push(line);
                }
            }
        }
        all
    }
}

/// Lists what needs a decision, and counts the rest. The worst comes last, where it remains on the screen.
fn describe(findings: &[Finding]) -> String {
    let lines = |impact| report_lines(findings, impact).join("\n");
    let losses = finding::collect_losses(findings);
    let groups = [
        ("Works differently", lines(MigrationImpact::BehaviorDiffers)),
        ("Needs Consul's files until `migrate finish` takes it over", lines(MigrationImpact::NeedsConsulUntilFinish)),
        ("Not examined", lines(MigrationImpact::NotExamined)),
        ("Cannot be read", lines(MigrationImpact::UnreadableConfig)),
        ("Not carried over", losses.to_string()),
        ("Blocks the migration", lines(MigrationImpact::BlocksPrepare)),
    ];
    let has = |impact| count_with_impact(findings, impact) > 0;
    let summary = if has(MigrationImpact::BlocksPrepare) {
        "`migrate prepare` would refuse this host.".to_owned()
    } else if has(MigrationImpact::UnreadableConfig) {
        "The plan is incomplete without these settings.".to_owned()
    } else if losses.is_empty() {
        let scope = if has(MigrationImpact::NotExamined) { " that was examined" } else { "" };
        format!("Nothing{scope} would be lost. Check whether a client depends on what works differently.")
    } else {
        let count = count_with_noun(to_u64(losses.lines().len()), "item");
        format!("The migration would lose {count}. `migrate switch` then needs {}.", losses.accept_losses_argument())
    };
    let filled_groups = groups.iter().filter(|(_, text)| !text.is_empty());
    let paragraphs: String = filled_groups.map(|(heading, text)| format!("{heading}:\n{text}\n\n")).collect();
    let copied = count_with_noun(count_with_impact(findings, MigrationImpact::Copied), "item");
    let not_needed = count_with_noun(count_with_impact(findings, MigrationImpact::NotNeeded), "item");
    format!("Carried over: {copied}. Not needed: {not_needed}. --json lists them.\n\n{paragraphs}{summary}")
}

fn report_lines(findings: &[Finding], impact: MigrationImpact) -> Vec<String> {
    let selected = findings.iter().filter(|finding| finding.impact == impact);
    selected.map(|finding| format!("  {}", finding.report_line())).collect()
}

fn count_with_impact(findings: &[Finding], impact: MigrationImpact) -> u64 {
    to_u64(findings.iter().filter(|finding| finding.impact == impact).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_of_another_user_or_process_is_refused() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let user = geteuid().as_raw();
        let [own, ended] =
            ["/proc/self", "/proc/0"].map(|dir| ConsulProcess { proc_dir: dir.into(), arguments: Vec::new() });
        assert_eq!(check_port_owner(address, Some(&own), &[user]), Ok(()));
        check_port_owner(address, Some(&ended), &[user]).unwrap_err();
        check_port_owner(address, None, &[user + 1]).unwrap_err();
    }

    #[test]
    fn the_settings_of_an_unsupported_feature_are_a_loss_only_if_the_cluster_uses_the_feature() {
        let findings = objects::classify_by_feature_use(vec![
            MigrationImpact::LostIfFeatureUsed(LossKind::Mesh).into_finding("connect", "a"),
            MigrationImpact::LostIfFeatureUsed(LossKind::Datacenters).into_finding("retry_join_wan", "b"),
            MigrationImpact::Lost(LossKind::Datacenters).into_finding("dc2", "c"),
        ]);
        let expected = "Carried over: 0 items. Not needed: 1 item. --json lists them.\n\n\
                        Not carried over:\n  datacenters:\n    dc2: c\n    retry_join_wan: b\n\n\
                        The migration would lose 2 items. `migrate switch` then needs --accept-losses=datacenters.";
        assert_eq!(describe(&findings), expected);
    }
}
