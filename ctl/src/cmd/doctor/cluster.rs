//! Checks the cluster: which nodes answer, how many may fail, whether all run the same version, whether their clocks agree, and how long
//! the certificates are valid.

use super::{
    finding::{AGENT_PERMISSION_REMEDY, Finding, SUDO_REMEDY, ok, problem, unknown, warning},
    settings::{DaemonSettings, installed_version},
};
use crate::{
    client::{ApiRequest, Client, ClientError, server},
    cluster::{self, leaderless},
    context::Context,
    host::program,
};
use konsul_api::{
    ca::file_warning_period,
    cluster::{ClusterStatus, Role},
    number::to_u64,
    text_formats::node::awaits_operator,
    upgrade::{UpgradeMember, UpgradeStatus},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use x509_parser::pem::Pem;

/// A larger difference is a wrong clock: the header has whole seconds, and the response takes time.
const CLOCK_SKEW_WARNING: Duration = Duration::from_secs(3);
const CLOCK_SKEW_CRITICAL: Duration = Duration::from_secs(60);
const START_REMEDY: &str = "start these servers";
/// A service that restarted as often does not work.
const CRASH_LOOP_RESTARTS_MIN: u64 = 3;
const DAY_S: i64 = 24 * 3600;

/// The status that a node reported, and the difference of its clock.
struct NodeReport {
    status: ClusterStatus,
    /// The difference between the node's clock and this one, in either direction.
    clock_skew: Option<Duration>,
}

/// The findings, and the facts that other checks need.
pub(super) struct ClusterFindings {
    pub(super) findings: Vec<Finding>,
    /// The addresses at which members reach each other.
    pub(super) peer_addresses: Vec<String>,
    pub(super) is_leaderless: bool,
}

/// `is_agent`: the status is that of the server that this host uses.
pub(super) async fn check(settings: &DaemonSettings, is_agent: bool, context: &Context) -> ClusterFindings {
    let only = |findings| ClusterFindings { findings, peer_addresses: Vec::new(), is_leaderless: false };
    let mut findings = check_certificate_files(settings);
    let reported = match fetch_report(&context.client).await {
        Ok(reported) => reported,
        Err(error) if is_agent => {
            let is_refused = error.downcast_ref::<ClientError>().and_then(ClientError::status) == Some(403);
            let remedy = if is_refused {
                AGENT_PERMISSION_REMEDY
            } else {
                "let this host reach a server first: see the check `server`"
            };
            findings.push(unknown("cluster", error.to_string(), remedy));
            return only(findings);
        }
        Err(error) => {
            findings.push(diagnose_no_status(&error, settings));
            return only(findings);
        }
    };
    let status = &reported.status;
    if status.members.is_empty() {
        findings.push(diagnose_no_cluster(status.node.waiting.as_deref()));
        return only(findings);
    }
    findings.push(check_quorum(status));
    findings.extend(status.node.read_only.as_ref().map(|why| {
        let found = format!("{} accepts no writes: {why}", status.node.name);
        problem("writes", found, "free space on its disk; runbooks/disk-full.md describes how")
    }));
    findings.extend(check_versions_and_clocks(&reported, is_agent, context).await);
    if !is_agent {
        findings.extend(check_node_certificate(status, settings.certificate_lifetime()));
        findings.extend(check_learner_takeover(status, &settings.sealing_key_path()));
    }
    // A node that has always been alone in its cluster has no address for others.
    let addresses = status.members.iter().map(|member| member.rpc.clone()).filter(|rpc| !rpc.is_empty());
    ClusterFindings { findings, peer_addresses: addresses.collect(), is_leaderless: !status.has_quorum }
}

/// `activity`: what the node says that it does meanwhile.
fn diagnose_no_cluster(activity: Option<&str>) -> Finding {
    let sudo = server::sudo_prefix();
    // A node that is already joining refuses `cluster init`.
    let remedy = if activity.is_none_or(awaits_operator) {
        format!("{sudo}konsulctl cluster init on the first node, {sudo}konsulctl cluster join - on the others")
    } else {
        "fix the cause, if one is named; the node retries by itself. To follow it: sudo journalctl --unit konsul --follow"
            .to_owned()
    };
    warning("cluster", activity.unwrap_or("this node is not in a cluster yet"), remedy)
}

/// Reports whether a learner could continue the cluster if all voters were lost. Returns `None` for other nodes.
fn check_learner_takeover(status: &ClusterStatus, key: &Path) -> Option<Finding> {
    const CHECK_NAME: &str = "take-over";
    if status.node.role != Role::Learner {
        return None;
    }
    // Only root may look for the key, so an error does not mean that it is missing.
    if matches!(key.try_exists(), Ok(false)) {
        let found = "this learner lacks the key with which it could admit other hosts";
        return Some(warning(CHECK_NAME, found, "start the leader"));
    }
    let newest = status.node.newest_write.as_deref().unwrap_or("an unknown time");
    Some(ok(
        CHECK_NAME,
        format!("if all voters are lost, `konsulctl recover run` continues here, with all writes up to {newest}"),
    ))
}

/// Describes a host whose server does not answer, without another request to it.
pub(super) fn unreachable_findings(error: &anyhow::Error, settings: &DaemonSettings) -> ClusterFindings {
    let mut findings = check_certificate_files(settings);
    findings.push(diagnose_no_status(error, settings));
    ClusterFindings { findings, peer_addresses: Vec::new(), is_leaderless: false }
}

fn check_certificate_files(settings: &DaemonSettings) -> Vec<Finding> {
    settings.certificate_paths().into_iter().map(|(key, path)| check_certificate_file(key, &path)).collect()
}

/// Explains why the server gave no status, as far as systemd and the journal of this host know it.
fn diagnose_no_status(error: &anyhow::Error, settings: &DaemonSettings) -> Finding {
    let is_refused = error.downcast_ref::<ClientError>().and_then(ClientError::status) == Some(403);
    if is_refused {
        return unknown("cluster", error.to_string(), SUDO_REMEDY);
    }
    if let Some(service) = SystemdUnitProperties::query()
        && let Some(finding) = explain_exit(service.exit_code(), settings).or_else(|| check_restart_loop(&service))
    {
        return finding;
    }
    unknown("cluster", error.to_string(), "start it (systemctl start konsul), or name a node with --server URL")
}

/// The daemon's service, as systemd describes it.
pub(super) struct SystemdUnitProperties(String);

impl SystemdUnitProperties {
    /// Returns `None` if systemd cannot be asked, as in a container.
    pub(super) fn query() -> Option<SystemdUnitProperties> {
        const PROPERTY_OPTION: &str = "--property=ExecMainPID,ExecMainStatus,MainPID,NRestarts";
        program::run("systemctl", &["show", PROPERTY_OPTION, "konsul.service"]).ok().map(SystemdUnitProperties)
    }

    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns the exit code of the daemon, if it has ended.
    fn exit_code(&self) -> Option<u8> {
        let has_ended = self.value("MainPID") == Some("0") && self.value("ExecMainPID") != Some("0");
        if has_ended { self.value("ExecMainStatus")?.parse().ok() } else { None }
    }
}

/// Reports a server that systemd starts again and again, with the last error in its journal.
fn check_restart_loop(service: &SystemdUnitProperties) -> Option<Finding> {
    let count = service.value("NRestarts")?.parse::<u64>().ok().filter(|count| *count >= CRASH_LOOP_RESTARTS_MIN)?;
    let arguments = ["--unit=konsul", "--priority=err", "--lines=3", "--output=cat", "--quiet", "--no-pager"];
    let journal = program::run("journalctl", &arguments).ok();
    let why = journal.as_deref().and_then(last_error).map(|line| format!(": {line}")).unwrap_or_default();
    let found = format!("konsul.service does not answer, and has restarted {count} times{why}");
    Some(problem("cluster", found, "correct that; for more, see: sudo journalctl --unit konsul"))
}

/// Returns the last error in a journal, apart from the summaries that systemd adds after the cause.
fn last_error(journal: &str) -> Option<&str> {
    journal.lines().rfind(|line| !line.starts_with("Failed to start ") && !line.contains("Failed at step "))
}

/// Explains why a node stays stopped, if another start would not help.
fn explain_exit(code: Option<u8>, settings: &DaemonSettings) -> Option<Finding> {
    let (found, remedy) = match code? {
        2 => (
            "the node stopped: its configuration is wrong, its data directory belongs to another user, or another process uses one \
             of its ports",
            "systemctl status konsul names the reason; correct it, then systemctl start konsul".to_owned(),
        ),
        3 => {
            let data = settings.data_dir();
            let data = data.display();
            // The directory itself may be a disk.
            let remedy = format!(
                "to join again, as root: konsulctl recover rejoin - (on an agent, or with static peers or certificate \
                 files: mkdir {data}.old && mv {data}/* {data}.old && systemctl start konsul && konsulctl cluster join -); \
                 otherwise remove the package"
            );
            ("the node stopped: its cluster has removed it, or continued without it", remedy)
        }
        5 => (
            "the node stopped: its version is too old for its cluster",
            "install the version that the other nodes have, then systemctl start konsul".to_owned(),
        ),
        _ => return None,
    };
    Some(problem("cluster", found, remedy))
}

async fn fetch_report(client: &Client) -> anyhow::Result<NodeReport> {
    let response = client.send_expecting_success(&ApiRequest::get("/v1/cluster/status")).await?;
    let clock_skew = response.date().map(|there| {
        let here = SystemTime::now();
        here.duration_since(there).or_else(|_| there.duration_since(here)).unwrap_or_default()
    });
    Ok(NodeReport { status: response.json().await?, clock_skew })
}

/// Compares the versions and clocks of the members. The node asks them, because they usually serve HTTP only to their own hosts.
async fn check_versions_and_clocks(reported: &NodeReport, is_agent: bool, context: &Context) -> Vec<Finding> {
    match context.client.get::<UpgradeStatus>("/v1/cluster/upgrade").await {
        Ok(all) if is_agent => vec![check_versions(&reported.status, &all.members, None)],
        Ok(all) => vec![
            check_versions(&reported.status, &all.members, installed_version()),
            check_clocks(reported, &all.members),
        ],
        Err(error) => {
            let remedy = match error.status() {
                Some(403) if is_agent => AGENT_PERMISSION_REMEDY,
                Some(403) => SUDO_REMEDY,
                _ => "run this again in a moment",
            };
            ["versions", "clocks"].map(|check| unknown(check, error.to_string(), remedy)).into()
        }
    }
}

fn check_quorum(status: &ClusterStatus) -> Finding {
    const CHECK_NAME: &str = "quorum";
    let voters = status.members.iter().filter(|member| member.voter).count();
    let see = "see `konsulctl cluster status`, and run this on the hosts that are down; they may be stopped, cut off, or have a \
               wrong clock";
    if !status.has_quorum {
        return problem(CHECK_NAME, format!("no leader: {}", leaderless::describe_reachability(status)), see);
    }
    if status.healthy.is_none() {
        return unknown(
            CHECK_NAME,
            "the leader has not reported the health of the other nodes yet",
            "run this again in a moment",
        );
    }
    let found = cluster::describe_tolerance(to_u64(voters), status.failure_tolerance.into());
    match (voters, status.failure_tolerance) {
        (1, _) => {
            warning(CHECK_NAME, "one voter: if it fails, the cluster stops", add_nodes_hint(status, "add two nodes", 2))
        }
        (2, _) => {
            warning(CHECK_NAME, found, add_nodes_hint(status, "two nodes are less safe than one: add a third", 1))
        }
        (_, 0) => problem(
            CHECK_NAME,
            format!("{voters} voters, but the next failure stops the cluster{}", unhealthy_members(status)),
            see,
        ),
        (_, _) if status.healthy == Some(false) => {
            warning(CHECK_NAME, format!("{found}; not all voters are healthy{}", unhealthy_members(status)), see)
        }
        (_, _) => ok(CHECK_NAME, found),
    }
}

/// Describes how to add nodes to this cluster. Tokens need a cluster that signs certificates itself, now or later: a node that is alone has
/// no certificate until it creates its first token.
fn add_nodes_hint(status: &ClusterStatus, what: &str, count: u64) -> String {
    let takes_tokens = match &status.node.certificate {
        Some(own) => own.authority.is_some(),
        None => status.members.len() == 1,
    };
    let how = if takes_tokens {
        format!("{}konsulctl cluster generate-token --uses {count}", server::sudo_prefix())
    } else {
        "add them to cluster.peers, with certificates from the same CA".to_owned()
    };
    format!("{what}: {how}")
}

/// Lists the members with a problem, and the problem.
fn unhealthy_members(status: &ClusterStatus) -> String {
    let problems =
        status.members.iter().filter_map(|member| Some(format!("{}: {}", member.name, member.problem.as_ref()?)));
    let problems: Vec<String> = problems.collect();
    if problems.is_empty() { String::new() } else { format!(" ({})", problems.join("; ")) }
}

/// `installed`: the version of the binary on the host of the answering node, if it is this host.
fn check_versions(status: &ClusterStatus, others: &[UpgradeMember], installed: Option<String>) -> Finding {
    const CHECK_NAME: &str = "versions";
    let own = &status.node;
    if let Some(installed) = installed
        && installed != own.version
    {
        let found = format!("{} runs {}, but {installed} is installed here", own.name, own.version);
        let remedy = "the package restarts it as soon as the cluster can do without it; `konsulctl cluster can-restart` \
                      names the reason if it cannot";
        return warning(CHECK_NAME, found, remedy);
    }
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::from([(own.version.as_str(), vec![own.name.as_str()])]);
    let mut silent = Vec::new();
    for UpgradeMember { name, version, .. } in others.iter().filter(|member| member.name != own.name) {
        match version {
            Some(version) => by_version.entry(version).or_default().push(name),
            None => silent.push(name.as_str()),
        }
    }
    let all: Vec<String> =
        by_version.iter().map(|(version, nodes)| format!("{version} on {}", nodes.join(", "))).collect();
    let all = all.join("; ");
    if by_version.len() > 1 {
        return warning(
            CHECK_NAME,
            all,
            "upgrade the other nodes; different versions are only supported during an upgrade",
        );
    }
    if !silent.is_empty() {
        let found = format!("{all}; {} did not answer", silent.join(", "));
        return unknown(CHECK_NAME, found, START_REMEDY);
    }
    ok(CHECK_NAME, all)
}

/// Judges the largest difference between two clocks: that of the answering node, and that of this host or of another member.
fn check_clocks(reported: &NodeReport, others: &[UpgradeMember]) -> Finding {
    const CHECK_NAME: &str = "clocks";
    let own_name = reported.status.node.name.as_str();
    let of_others = others.iter().filter_map(|member| {
        Some((format!("{} and {own_name}", member.name), Duration::from_millis(member.clock_skew_ms?)))
    });
    let own = reported.clock_skew.map(|skew| (format!("{own_name} and this host"), skew));
    let Some((hosts, skew)) = own.into_iter().chain(of_others).max_by_key(|(_, skew)| *skew) else {
        return unknown(CHECK_NAME, "no node reports its time", "is that a Konsul server? see --server");
    };
    let is_silent = |member: &&UpgradeMember| member.clock_skew_ms.is_none() && member.name != own_name;
    let silent: Vec<&str> = others.iter().filter(is_silent).map(|member| member.name.as_str()).collect();
    let found = format!("the clocks of {hosts} differ by {} s", skew.as_secs());
    let remedy = "run chrony or systemd-timesyncd on both: the validity of certificates and tokens depends on the \
                  clocks";
    if skew >= CLOCK_SKEW_CRITICAL {
        problem(CHECK_NAME, found, remedy)
    } else if skew >= CLOCK_SKEW_WARNING {
        warning(CHECK_NAME, found, remedy)
    } else if silent.is_empty() {
        ok(CHECK_NAME, "the clocks of all nodes agree with this host")
    } else {
        let found = format!("the clocks of the other nodes agree with this host; {} did not answer", silent.join(", "));
        unknown(CHECK_NAME, found, START_REMEDY)
    }
}

/// Checks the certificate from the cluster's own CA. The node renews it when a third of its lifetime is left.
fn check_node_certificate(status: &ClusterStatus, life: Duration) -> Option<Finding> {
    const CHECK_NAME: &str = "certificate";
    let certificate = status.node.certificate.as_ref()?;
    let left = Duration::from_secs(certificate.expires_in_s);
    let found = format!("the certificate of {} is valid until {}", status.node.name, certificate.not_after);
    let remedy = "find out why it is not renewed: journalctl -u konsul, konsulctl ca status";
    if left.is_zero() {
        return Some(problem(CHECK_NAME, found, remedy));
    }
    // Half of the last third has passed without a renewal.
    let is_renewal_overdue = certificate.authority.is_some() && left * 6 < life;
    if is_renewal_overdue {
        return Some(warning(CHECK_NAME, format!("{found}, and should have been renewed"), remedy));
    }
    Some(ok(CHECK_NAME, found))
}

fn check_certificate_file(key: &'static str, path: &PathBuf) -> Finding {
    const CHECK_NAME: &str = "certificate";
    let shown = format!("{key} {}", path.display());
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) => {
            return problem(
                CHECK_NAME,
                format!("{shown}: {error}"),
                "create the file, and let the user of konsuld read it",
            );
        }
    };
    let ends: Result<Vec<(i64, i64)>, String> = Pem::iter_from_buffer(&bytes).map(end_and_lifetime).collect();
    let remedy = "replace it by a PEM file with certificates";
    let ends = match ends {
        Ok(ends) => ends,
        Err(error) => return problem(CHECK_NAME, format!("{shown}: {error}"), remedy),
    };
    // A chain needs all of its certificates, so the earliest end counts. A CA bundle often contains former roots, so the latest one counts.
    let decisive = if key == "tls.ca_file" { ends.into_iter().max() } else { ends.into_iter().min() };
    match decisive {
        Some((end_s, lifetime_s)) => check_expiry(&shown, end_s, lifetime_s),
        None => problem(CHECK_NAME, format!("{shown}: no certificate in it"), remedy),
    }
}

/// Judges the time until a certificate from a file expires. `shown` names the file.
fn check_expiry(shown: &str, end_s: i64, lifetime_s: i64) -> Finding {
    const CHECK_NAME: &str = "certificate";
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let left_s = end_s - i64::try_from(now_s).unwrap_or(i64::MAX);
    let remedy = "renew it and replace the file; the node notices the new file by itself";
    if left_s < 0 {
        return problem(CHECK_NAME, format!("{shown} has expired"), remedy);
    }
    let text = match left_s / DAY_S {
        ..2 => format!("{shown} is valid for {} hours", left_s / 3_600),
        days => format!("{shown} is valid for {days} days"),
    };
    // The daemon warns at the same time.
    let warning_period = file_warning_period(Duration::from_secs(lifetime_s.unsigned_abs()));
    if left_s.unsigned_abs() < warning_period.as_secs() {
        warning(CHECK_NAME, text, remedy)
    } else {
        ok(CHECK_NAME, text)
    }
}

/// Returns both in seconds.
fn end_and_lifetime(pem: Result<Pem, x509_parser::error::PEMError>) -> Result<(i64, i64), String> {
    let pem = pem.map_err(|error| error.to_string())?;
    let certificate = pem.parse_x509().map_err(|error| error.to_string())?;
    let [start, end] = [certificate.validity().not_before, certificate.validity().not_after].map(|at| at.timestamp());
    Ok((end, end - start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_takes_the_cause_of_a_failed_start_from_the_journal_and_skips_systemds_summary() {
        let first = "konsul.service: Failed to set up mount namespacing: /bin/kill: No such file or directory";
        let journal = format!("{first}\nkonsul.service: Failed at step NAMESPACE\nFailed to start konsul.service.\n");
        assert_eq!(last_error(&journal), Some(first));
    }

    #[test]
    fn doctor_does_not_advise_a_removed_node_to_restart() {
        let settings = DaemonSettings::parse("");
        let removed = explain_exit(Some(3), &settings).expect("a finding").remedy.expect("a remedy");
        assert!(removed.starts_with("to join again, as root: konsulctl recover rejoin -"), "{removed}");
        assert!(removed.contains("mv /var/lib/konsul/*") && removed.contains("cluster join"), "{removed}");
        assert_eq!((explain_exit(Some(0), &settings), explain_exit(None, &settings)), (None, None));
    }
}
