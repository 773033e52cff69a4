//! `konsulctl cluster check`: checks within seconds whether a cluster is healthy. Changes nothing unless writing is allowed.

use crate::{
    client::{
        ApiRequest, Client,
        path::Path,
        server::{ServerAddress, host_name},
    },
    cluster::{fetch_health, leaderless},
    context::Context,
    exit::{Exit, precondition_error},
};
use anyhow::Context as _;
use futures_util::future;
use hyper::StatusCode;
use konsul_api::{
    cluster::{ClusterStatus, Leader},
    problems::{ProblemKind, ProblemReason, Problems},
    text::escape_single_line,
};
use serde::Serialize;
use std::{
    process,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// Timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A larger difference between two clocks is reported.
const CLOCK_SKEW_S_MAX: f64 = 2.0;
/// A node renews its certificate before its remaining lifetime is this short, unless the certificate is short-lived.
const CERTIFICATE_HOURS_MIN: f64 = 8.0;
const HOUR_S: f64 = 3600.0;
const STATUS_FORBIDDEN: u16 = 403;
const NO_LEADER_MESSAGE: &str = "no leader: see runbooks/no-leader.md";

/// `konsulctl cluster check`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct CheckArgs {
    /// Also write one key below smoke/, read it back from each server, and delete it
    #[arg(long)]
    write: bool,
    /// List the checks without running them
    #[arg(long)]
    dry_run: bool,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    ok: bool,
    /// A description of the correct state, or of the problem and its remedy.
    found: String,
}

/// The results of one server.
struct ServerFindings {
    server: ServerAddress,
    /// `None` if the server does not answer.
    cluster_id: Option<String>,
    findings: Vec<Finding>,
}

fn ok_finding(found: String) -> Finding {
    Finding { ok: true, found }
}

fn bad_finding(found: String) -> Finding {
    Finding { ok: false, found }
}

fn ok_or_bad(is_ok: bool, ok_text: String, wrong: String) -> Finding {
    if is_ok { ok_finding(ok_text) } else { bad_finding(wrong) }
}

/// Checks each server, and then the cluster. Stops early if no server answers, or if there is no leader.
pub(crate) async fn run(check: &CheckArgs, context: &Context) -> anyhow::Result<Exit> {
    let servers = context.client.servers();
    if check.dry_run {
        let plan = planned_checks(servers, check.write);
        return context.output.print_result(&plan, || plan.join("\n"));
    }
    let checked = future::join_all(servers.iter().map(|server| check_server(server, context))).await;
    let is_reached = checked.iter().any(|checked| checked.cluster_id.is_some());
    let mut findings = merge_findings(checked);
    if !is_reached {
        print_findings(&findings, context)?;
        return Err(precondition_error("no server answers; name others with --server, or start konsuld"));
    }
    let client = context.client.with_servers(servers.to_vec(), REQUEST_TIMEOUT);
    let leader = check_leader(&client).await;
    let has_leader = leader.ok;
    findings.push(leader);
    if !has_leader {
        print_findings(&findings, context)?;
        return Ok(leaderless::report_failure(context).await);
    }
    match check_voters(&client).await {
        Some(voters) => findings.push(voters),
        None => context.output.note("unknown: whether all servers are healthy; to see it, run this with sudo"),
    }
    findings.push(check_linearizable_read(&client).await);
    if check.write {
        findings.extend(check_write_round_trip(&client, context).await?);
    }
    print_findings(&findings, context)?;
    Ok(if findings.iter().all(|finding| finding.ok) { Exit::Done } else { Exit::Failed })
}

fn print_findings(findings: &[Finding], context: &Context) -> anyhow::Result<Exit> {
    let line = |finding: &Finding| format!("{}  {}", if finding.ok { "ok " } else { "BAD" }, finding.found);
    context.output.print_result(&findings, || findings.iter().map(line).collect::<Vec<_>>().join("\n"))
}

fn planned_checks(servers: &[ServerAddress], write: bool) -> Vec<String> {
    let mut plan: Vec<String> =
        servers.iter().map(|server| format!("would ask {server} for health and metrics")).collect();
    plan.push("would ask for the leader, the servers' health, and one linearizable read".to_owned());
    if write {
        plan.push("would write, read and delete one key below smoke/".to_owned());
    }
    plan
}

async fn check_server(server: &ServerAddress, context: &Context) -> ServerFindings {
    let client = context.client.with_servers(vec![server.clone()], REQUEST_TIMEOUT);

    if let Err(error) = fetch_health(&client, "/health/live").await {
        let text = format!("{server} does not answer ({error:#}): is konsuld running there? journalctl -u konsul");
        return ServerFindings { server: server.clone(), cluster_id: None, findings: vec![bad_finding(text)] };
    }
    let mut findings = vec![match fetch_health(&client, "/health/ready").await {
        Ok(health) => ok_or_bad(
            health.ok,
            format!("{server} is ready"),
            format!("{server} is not ready: {}", health.reasons.join("; ")),
        ),
        Err(error) => bad_finding(format!("{server} is not ready: {error:#}")),
    }];
    let status = client.get::<ClusterStatus>("/v1/cluster/status").await;
    let cluster_id = status.map(|status| status.cluster_id).unwrap_or_default();
    // The time is taken before the request, so that a slow response does not look like a slow clock.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    match fetch_metrics(&client).await {
        Ok(metrics) => findings.extend(check_metrics(server, &metrics, now)),
        Err(error) => findings.push(bad_finding(format!("{server} returns no metrics: {error:#}"))),
    }
    ServerFindings { server: server.clone(), cluster_id: Some(cluster_id), findings }
}

/// Returns all findings in order. A server that belongs to another cluster than the first one adds a finding.
fn merge_findings(checked: Vec<ServerFindings>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut first: Option<(ServerAddress, String)> = None;
    for ServerFindings { server, cluster_id, findings: own } in checked {
        findings.extend(own);
        let Some(cluster_id) = cluster_id else { continue };
        match &first {
            None => first = Some((server, cluster_id)),
            Some((_, known)) if *known == cluster_id => {}
            Some((other, known)) => findings.push(bad_finding(format!(
                "{server} belongs to cluster {}, but {other} to {known}: specify servers of one cluster with --server",
                if cluster_id.is_empty() { "-" } else { &cluster_id }
            ))),
        }
    }
    findings
}

async fn fetch_metrics(client: &Client) -> anyhow::Result<String> {
    let body = client.send_expecting_success(&ApiRequest::get("/metrics")).await?.bytes().await?;
    String::from_utf8(body).context("they are not text")
}

/// Returns the value of a metric with this label.
fn metric_value(metrics: &str, name: &str, label: &str) -> Option<f64> {
    metrics.lines().find_map(|line| {
        let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' ')?;
        if labels.contains(label) { value.parse().ok() } else { None }
    })
}

/// Returns the findings about the server's disk, clock and certificate. `now` is the time of this host.
fn check_metrics(server: &ServerAddress, metrics: &str, now: f64) -> Vec<Finding> {
    let mut findings = vec![ok_or_bad(
        // An agent does not have this metric.
        metric_value(metrics, "konsul_store_read_only", "") != Some(1.0),
        format!("the disk of {server} has enough space"),
        format!("{server} refuses writes, because its disk is full: see runbooks/disk-full.md"),
    )];
    let skew = (metric_value(metrics, "konsul_node_time_seconds", "").unwrap_or_default() - now).abs();
    findings.push(ok_or_bad(
        skew < CLOCK_SKEW_S_MAX,
        format!("the clock of {server} agrees with this host"),
        format!("the clock of {server} differs by {skew:.3} s from this host: see runbooks/local-fault.md"),
    ));
    for (label, what) in [("cert=\"node\"", "certificate"), ("cert=\"https\"", "HTTPS certificate")] {
        let Some(end) = metric_value(metrics, "konsul_tls_cert_not_after_timestamp_seconds", label) else { continue };
        let period = metric_value(metrics, "konsul_tls_cert_warning_period_seconds", label).unwrap_or(f64::MAX);
        let hours = (end - now) / HOUR_S;
        let text = format!("the {what} of {server} is valid for {:.0} more hours", hours.trunc());
        findings.push(ok_or_bad(
            hours >= CERTIFICATE_HOURS_MIN.min(period / HOUR_S),
            text.clone(),
            format!("{text}: see runbooks/certificates.md"),
        ));
    }
    findings
}

/// Reports the leader by its name, or by its address if the client may not read the name.
async fn check_leader(client: &Client) -> Finding {
    match client.get::<Option<Leader>>("/v1/cluster/leader").await {
        Ok(Some(leader)) => return ok_finding(format!("leader: {}", leader.name)),
        Err(error) if error.status() == Some(STATUS_FORBIDDEN) => {}
        Ok(None) | Err(_) => return bad_finding(NO_LEADER_MESSAGE.to_owned()),
    }
    // Every client may read the leader's address.
    match client.get::<String>("/v1/status/leader").await {
        Ok(address) if !address.is_empty() => ok_finding(format!("leader: {address}")),
        Ok(_) | Err(_) => bad_finding(NO_LEADER_MESSAGE.to_owned()),
    }
}

/// Reports whether autopilot finds all servers healthy, and else looks up the cause. Returns `None` if the client may not read that health.
async fn check_voters(client: &Client) -> Option<Finding> {
    match client.send_expecting_success(&ApiRequest::get("/v1/operator/autopilot/health")).await {
        Ok(_) => return Some(ok_finding("all servers are healthy".to_owned())),
        Err(error) if error.status() == Some(STATUS_FORBIDDEN) => return None,
        Err(_) => {}
    }
    let problems = client.get::<Problems>("/v1/cluster/problems").await.map(|response| response.problems);
    let server_problem = problems
        .unwrap_or_default()
        .into_iter()
        .find(|problem| matches!(problem.kind, ProblemKind::Member | ProblemKind::Quorum));
    let (title, reason) = match server_problem {
        Some(problem) => (escape_single_line(problem.explanation.title.as_bytes()), problem.reason),
        // The list has no cause if the client may not read it, or if the health has just changed.
        None => ("a server is not healthy".to_owned(), None),
    };
    let runbook = reason.unwrap_or(ProblemReason::MemberUnhealthy).runbook();
    Some(bad_finding(format!("{title}; see `konsulctl autopilot state` and runbooks/{runbook}")))
}

/// Performs a linearizable read. The key does not matter: a majority has to confirm the leader.
async fn check_linearizable_read(client: &Client) -> Finding {
    let request = ApiRequest::get(Path::kv("smoke").with_flag("consistent", true));
    match client.send_expecting_success(&request).await {
        Err(error) if error.status() != Some(StatusCode::NOT_FOUND.as_u16()) => {
            bad_finding(format!("a linearizable read failed: {error:#}"))
        }
        Ok(_) | Err(_) => ok_finding("a linearizable read succeeded".to_owned()),
    }
}

/// Writes one key, reads it from each server, and deletes it.
async fn check_write_round_trip(client: &Client, context: &Context) -> anyhow::Result<Vec<Finding>> {
    let key = format!("smoke/{}-{}", host_name(), process::id());
    let request = ApiRequest::put(Path::kv(&key)).bytes(key.clone());
    if let Err(error) = client.send_expecting_success(&request).await {
        return Ok(vec![bad_finding(format!("could not write {key}: {error:#}"))]);
    }
    let mut findings = Vec::new();
    for server in context.client.servers() {
        findings.push(check_written_key(server, &key, context).await);
    }
    findings.push(match client.send_expecting_success(&ApiRequest::delete(Path::kv(&key))).await {
        Ok(_) => ok_finding("the written key was deleted".to_owned()),
        Err(error) => bad_finding(format!("could not delete {key}: {error:#}")),
    });
    Ok(findings)
}

/// Checks that this server returns the written key, whose value is its name.
async fn check_written_key(server: &ServerAddress, key: &str, context: &Context) -> Finding {
    let client = context.client.with_servers(vec![server.clone()], REQUEST_TIMEOUT);
    match read_consistently(key, &client).await {
        Ok(value) if value == key.as_bytes() => ok_finding(format!("{server} returns the written key")),
        Ok(value) => bad_finding(format!("{server} does not return {key}: {}", String::from_utf8_lossy(&value))),
        Err(error) => bad_finding(format!("{server} does not return {key}: {error:#}")),
    }
}

async fn read_consistently(key: &str, client: &Client) -> anyhow::Result<Vec<u8>> {
    let request = ApiRequest::get(Path::kv(key).with_flag("consistent", true).with_flag("raw", true));
    Ok(client.send_expecting_success(&request).await?.bytes().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY_METRICS: &str = "# HELP konsul_store_read_only …\nkonsul_store_read_only{node=\"n1\"} 0\n\
        konsul_node_time_seconds{node=\"n1\"} 1000000.5\n\
        konsul_tls_cert_not_after_timestamp_seconds{cert=\"ca\",node=\"n1\"} 1\n\
        konsul_tls_cert_not_after_timestamp_seconds{cert=\"node\",node=\"n1\"} 1259200\n";

    fn findings_for(metrics: &str) -> Vec<Finding> {
        check_metrics(&"n1".parse().expect("a server"), metrics, 1_000_000.0)
    }

    #[test]
    fn cluster_check_finds_disk_clock_and_certificate_problems_in_the_metrics() {
        let all_ok = findings_for(HEALTHY_METRICS);
        assert!(all_ok.len() == 3 && all_ok.iter().all(|finding| finding.ok), "{all_ok:?}");
        assert_eq!(all_ok[2].found, "the certificate of http://n1:8500 is valid for 72 more hours");
        for (from, to, runbook) in [
            ("read_only{node=\"n1\"} 0", "read_only{node=\"n1\"} 1", "disk-full"),
            ("1000000.5", "1000002.5", "local-fault"),
            ("1259200", "1028799", "certificates"),
        ] {
            let findings = findings_for(&HEALTHY_METRICS.replace(from, to));
            let wrong: Vec<&Finding> = findings.iter().filter(|finding| !finding.ok).collect();
            assert!(wrong.len() == 1 && wrong[0].found.contains(runbook), "{findings:?}");
        }
        let without_certificate: String = HEALTHY_METRICS.lines().take(3).map(|line| format!("{line}\n")).collect();
        assert_eq!(findings_for(&without_certificate).len(), 2);
    }

    #[test]
    fn servers_of_two_clusters_are_reported() {
        let checked = |name: &str, cluster_id: Option<&str>| ServerFindings {
            server: name.parse().expect("a server"),
            cluster_id: cluster_id.map(str::to_owned),
            findings: Vec::new(),
        };
        let of = |second| merge_findings(vec![checked("n0", None), checked("n1", Some("c")), checked("n2", second)]);
        assert_eq!(of(Some("c")), []);
        assert_eq!(of(None), []);
        assert!(of(Some("d"))[0].found.starts_with("http://n2:8500 belongs to cluster d, but http://n1:8500 to c: "));
    }
}
