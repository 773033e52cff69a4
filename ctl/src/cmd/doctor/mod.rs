//! `konsulctl doctor`: finds problems of this host and its cluster, and suggests remedies.
//!
//! The doctor changes nothing. It also works before a node runs, and reports every check that it could not perform.

mod access;
mod agent;
mod backup;
mod cluster;
mod cluster_problems;
mod definitions;
mod disk;
mod finding;
mod host;
mod locked_units;
mod net;
mod notifications;
mod settings;

use crate::{
    backup_conf::{BackupConf, SettingsUser},
    cluster::host_settings,
    context::Context,
    exit::Exit,
    format::duration::now_ms,
    output,
};
use agent::DetectedNode;
use finding::{Finding, FindingLevel};
use host::DaemonProcess;
use konsul_api::text::{escape_multiline, escape_single_line};
use serde::Serialize;
use settings::DaemonSettings;
use std::path::PathBuf;

/// `konsulctl doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit code 0 if no problem was found, 1 if there is one, 10 if the cluster has no leader. With \
                  --strict, warnings count as problems.\n\n\
                  Examples:\n  konsulctl doctor\n  konsulctl doctor --json --strict\n  \
                  konsulctl doctor --config ./konsul.toml"
)]
pub(crate) struct DoctorArgs {
    /// Configuration file to check [default: that of konsuld on this host]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Also fail on warnings
    #[arg(long)]
    strict: bool,
}

#[derive(Serialize)]
struct Report {
    /// What fails now, in one sentence.
    headline: String,
    /// The worst verdict of all findings.
    verdict: FindingLevel,
    findings: Vec<Finding>,
}

/// Checks this host, then the cluster, and prints all findings. Checks that need a response are left out if no node answers.
pub(crate) async fn run(doctor: &DoctorArgs, context: &Context) -> anyhow::Result<Exit> {
    let (settings, settings_finding) = DaemonSettings::load(doctor.config.as_deref(), context);
    let mut findings = vec![settings_finding];
    let node = agent::detect_node(context).await;
    let is_agent = matches!(node, DetectedNode::Agent(_));
    let is_reachable = !matches!(node, DetectedNode::Unreachable(_));
    if matches!(node, DetectedNode::Server) {
        // The other checks report a server that has stopped answering.
        host_settings::load(SettingsUser::Command, context).await.unwrap_or(());
    }
    let conf = BackupConf::read_configured();
    if !is_agent {
        // An agent stores no data of the cluster.
        findings.extend(disk::check(&settings));
        findings.extend(backup::check_settings(&conf));
        findings.extend(backup::check_encryption(&conf));
    }
    if matches!(node, DetectedNode::Server) {
        findings.extend(backup::check_files(&conf, context).await);
        findings.extend(notifications::check(context).await);
    }
    let process = DaemonProcess::find(&settings);
    findings.extend(host::check(&settings, process.as_ref()));
    findings.extend(locked_units::check());
    let running_pid = if is_reachable { process.map(|process| process.pid) } else { None };
    findings.extend(net::check_ports(&settings, is_agent, running_pid));
    let cluster = match node {
        DetectedNode::Unreachable(error) => cluster::unreachable_findings(&error, &settings),
        DetectedNode::Agent(found) => {
            findings.push(found);
            cluster::check(&settings, true, context).await
        }
        DetectedNode::Server => cluster::check(&settings, false, context).await,
    };
    findings.push(net::check_name_resolution(&settings, cluster.peer_addresses).await);
    findings.extend(cluster.findings);
    let mut problems = None;
    if is_reachable {
        problems = crate::cluster::fetch_problems(&context.client).await;
        if cluster.is_leaderless {
            // A response that does not report the missing leader is outdated.
            problems = problems.filter(cluster_problems::reports_no_leader);
        }
        findings.extend(definitions::check(context, problems.as_mut()).await);
        findings.extend(access::check(&settings, is_agent, context).await);
        findings.extend(access::check_join_tokens(context).await);
        findings.extend(access::check_default_token(&settings, context).await);
        let of_cluster = problems.iter().flat_map(|response| cluster_problems::findings(response, now_ms()));
        findings.extend(of_cluster.map(|found| if is_agent { finding::with_agent_remedy(found) } else { found }));
    }
    findings.push(net::check_service_dns(&settings).await);
    findings.extend(net::check_recursor_loop(&settings));

    let findings = finding::merge_sudo_findings(findings);
    let verdict = findings.iter().map(|finding| finding.verdict).max().unwrap_or(FindingLevel::Ok);
    let report = Report { headline: cluster_problems::headline(problems.as_ref(), &findings), verdict, findings };
    context.output.print_result(&report, || describe(&report))?;
    context.has_printed_reachability.set(true);
    let failing_level = if doctor.strict { FindingLevel::Warning } else { FindingLevel::Problem };
    if verdict < failing_level {
        return Ok(Exit::Done);
    }
    Ok(if cluster.is_leaderless { Exit::Leaderless } else { Exit::Failed })
}

/// Prints the verdict in one sentence, a table of all findings, then the remedies, the worst problem first.
fn describe(report: &Report) -> String {
    let row = |f: &Finding| output::row(&[&f.check, &f.verdict.as_str(), &f.found.replace('\n', "; ")]);
    let table = output::table(&["CHECK", "VERDICT", "FOUND"], report.findings.iter().map(row));
    let mut to_do: Vec<&Finding> = report.findings.iter().filter(|finding| finding.remedy.is_some()).collect();
    to_do.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    let lines: Vec<String> = to_do
        .into_iter()
        .map(|finding| {
            let remedy = escape_multiline(finding.remedy.as_deref().unwrap_or_default().as_bytes());
            format!("{} ({}): {remedy}", finding.check, finding.verdict.as_str())
        })
        .collect();
    let first = format!("{}.\n\n{table}", escape_single_line(report.headline.as_bytes()));
    if lines.is_empty() { first } else { format!("{first}\n\nWhat to do:\n  {}", lines.join("\n  ")) }
}
