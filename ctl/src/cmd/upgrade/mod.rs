//! `konsulctl upgrade`: upgrades the nodes of a cluster, and finalizes the upgrade.

mod agents;
mod checks;
mod install_method;
mod nodes;
mod old_releases;
mod plan;
mod progress_file;
mod run;
mod ssh_runner;

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    output::{self, Cell, yes_no},
};
use agents::AgentVersions;
use konsul_api::upgrade::{FinalizeResponse, UpgradeMember, UpgradeStatus};
use serde::Serialize;
use std::time::Duration;

/// Finalizing waits for the services of the servers, which read and try their settings.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(180);

/// `konsulctl upgrade …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the version of every server and agent, and what finalizing the upgrade would enable
    #[command(after_help = "Examples:\n  konsulctl upgrade status\n  konsulctl upgrade status --json")]
    Status,
    /// Raise the cluster version to the newest that all members support; older binaries cannot run afterwards
    #[command(
        after_help = "Refused while a member is too old, or does not answer. Until the upgrade is finalized, every \
                      node can return to its previous version. After an upgrade from 1.1.0, it first imports the \
                      settings in /etc/konsul/backup.conf, and refuses if the voters differ.\n\n\
                      Examples:\n  konsulctl upgrade finalize"
    )]
    Finalize {
        /// Do not ask for confirmation on a terminal, as with --json
        #[arg(long)]
        yes: bool,
    },
    /// Upgrade the servers one at a time, and roll back if one becomes unhealthy
    #[command(
        after_help = "The command begins with a follower, which it watches for the longest time, and ends with the \
                      leader, after a transfer of leadership. It continues with the next node only if the upgraded one \
                      is ready, has caught up and holds the same state as the others. A node that is not healthy is \
                      rolled back, and no other node is changed. After an interruption, the same command \
                      continues the upgrade. It lists the agents and their versions, but does not upgrade them. It refuses \
                      to begin while a server, an agent or a linked datacenter runs a Konsul before 1.1.0.\n\n\
                      The upgrade is not finalized: until `konsulctl upgrade finalize`, every node can return to the \
                      old version.\n\n\
                      Examples:\n  \
                      konsulctl upgrade run --dry-run --via n1.example.net --user admin --package \
                      konsul_2.0.0-1_amd64.deb --old-package konsul_1.1.0-1_amd64.deb\n  \
                      konsulctl upgrade run --upgrade 'ssh $HOST sudo dnf -y upgrade /srv/konsul-2.0.0-1.x86_64.rpm' \
                      --rollback 'ssh $HOST sudo dnf -y downgrade /srv/konsul-1.1.0-1.x86_64.rpm'\n\n\
                      Exit codes: 0 every server runs the new version, 1 failed before a node was changed, 2 wrong \
                      usage, 3 a precondition is not met: no node was changed, 6 a node was not healthy with the new \
                      version and runs the old one again, 7 that node is not healthy with the old version either: see \
                      runbooks/rolling-upgrade.md, 10 no leader, 130 interrupted"
    )]
    Run(Box<run::UpgradeRunArgs>),
}

pub(crate) async fn run(upgrade: UpgradeCommand, context: &Context) -> anyhow::Result<Exit> {
    match upgrade {
        UpgradeCommand::Status => show_status(context).await,
        UpgradeCommand::Finalize { yes } => {
            if !yes {
                let question = "Finalize the upgrade? No server can return to its previous version afterwards.";
                crate::terminal::prompt::confirm_at_terminal(question, context.output)?;
            }
            context
                .send_and_print(
                    &ApiRequest::post("/v1/cluster/upgrade").extend_timeout(IMPORT_TIMEOUT),
                    describe_finalize,
                )
                .await
        }
        UpgradeCommand::Run(args) => run::run(*args, context).await,
    }
}

/// The result of `upgrade status`.
#[derive(Serialize)]
struct ServerAndAgentVersions {
    #[serde(flatten)]
    servers: UpgradeStatus,
    #[serde(flatten)]
    agents: AgentVersions,
}

async fn show_status(context: &Context) -> anyhow::Result<Exit> {
    let servers = context.client.get("/v1/cluster/upgrade").await?;
    let hosts = context.client.get(Path::new("/v1/cluster/nodes").with_flag("stale", true)).await;
    let agents = match hosts {
        Ok(hosts) => AgentVersions::from_hosts(hosts),
        Err(error) => AgentVersions::Unknown(format!("{error:#}")),
    };
    let versions = ServerAndAgentVersions { servers, agents };
    context.output.print_result(&versions, || {
        let mut parts = vec![status_summary(&versions.servers), members_table(&versions.servers.members)];
        parts.extend(versions.agents.describe());
        parts.join("\n\n")
    })
}

fn status_summary(status: &UpgradeStatus) -> String {
    let mut pairs = vec![("Cluster version", status.cluster_version.to_string())];
    if status.newest == status.cluster_version {
        pairs.push(("To finalize", "nothing".to_owned()));
        return output::format_fields(&pairs);
    }
    pairs.push(("To finalize", format!("version {}", status.newest)));
    pairs.extend(status.brings.iter().map(|what| ("Enables", what.clone())));
    match status.blocked.as_slice() {
        [] => pairs.push((
            "Next",
            "konsulctl upgrade finalize, once the new version has proved itself; older binaries cannot run afterwards"
                .to_owned(),
        )),
        blocked => pairs.extend(blocked.iter().map(|why| ("Blocked", why.clone()))),
    }
    output::format_fields(&pairs)
}

fn members_table(members: &[UpgradeMember]) -> String {
    output::table(&["NODE", "ID", "VOTER", "VERSION", "SUPPORTED CLUSTER VERSIONS", ""], members.iter().map(member_row))
}

fn member_row(member: &UpgradeMember) -> Vec<Cell> {
    let supported = match (member.oldest, member.newest) {
        (Some(oldest), Some(newest)) => format!("{oldest} to {newest}"),
        _ => "-".to_owned(),
    };
    let version = member.version.as_deref().unwrap_or("-");
    let why = member.why.as_deref().unwrap_or_default();
    output::row(&[&member.name, &member.id, &yes_no(member.voter), &version, &supported, &why])
}

fn describe_finalize(FinalizeResponse { from, to }: &FinalizeResponse) -> String {
    if from == to {
        format!("The cluster is at version {to} already: nothing to finalize.")
    } else {
        format!("The cluster is now at version {to}, after {from}. Older binaries can no longer run.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_table_tells_the_version_of_the_binary_from_the_cluster_versions() {
        let member = json!({ "id": 1, "name": "n1", "voter": true, "version": "0.7.0", "oldest": 1, "newest": 5 });
        assert_eq!(
            members_table(&[serde_json::from_value(member).expect("a member")]),
            "NODE  ID  VOTER  VERSION  SUPPORTED CLUSTER VERSIONS\nn1    1   yes    0.7.0    1 to 5"
        );
    }
}
