//! `konsulctl migrate status`: shows how far each host is, and where the two systems differ.

use super::{
    host::{Installation, Target},
    record::{self, Progress, Record, Report, State, Step},
};
use crate::{
    cmd::discovery::import::mirror,
    context::Context,
    exit::{Exit, unmet},
    output,
};
use konsul_api::catalog::NodeOverview;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Serialize)]
struct Status {
    step: Step,
    /// The reason why the last attempt has failed.
    failure: Option<String>,
    hosts: BTreeMap<String, String>,
    /// Before the switch: what of the hosts would stay behind.
    stays_behind: Vec<String>,
    /// Before the switch: services and checks that clients would see differently.
    differences: Vec<String>,
    /// What could not be asked.
    unknown: Option<String>,
}

/// Returns this host, which must be a server.
pub(super) fn on_server() -> anyhow::Result<Installation> {
    Some(Installation::load()?)
        .filter(|host| host.is_server)
        .ok_or_else(|| unmet("this host is an agent; run this on a server"))
}

pub(super) async fn run(context: &Context) -> anyhow::Result<Exit> {
    let (host, konsul) = (on_server()?, &context.client);
    let Record { state, .. } = Record::read(konsul).await?;
    let reports = record::prepared(konsul).await?;
    let nodes: Vec<NodeOverview> = konsul.get("/v1/cluster/nodes").await?;
    let mut names = record::joined(konsul).await?;
    let (step, failure) = (state.step, state.failure.clone());
    let mut status = Status {
        step,
        failure,
        hosts: BTreeMap::new(),
        stays_behind: Vec::new(),
        differences: Vec::new(),
        unknown: None,
    };
    if step == Step::Prepared {
        let of_host = |(name, report): (&String, &Report)| {
            report.losses.iter().map(|it| format!("on {name}, {it}")).collect::<Vec<_>>()
        };
        status.stays_behind = reports.iter().flat_map(of_host).collect();
        let compared = async {
            let consul = host.consul(Target::Owner, state.token(konsul).await?);
            let prepared: BTreeSet<String> = reports.keys().cloned().collect();
            anyhow::Ok((mirror::members(&consul).await?, mirror::differences(&prepared, &consul, konsul).await?))
        };
        match Box::pin(compared).await {
            Ok((members, differences)) => {
                names.extend(members);
                status.differences = differences;
            }
            Err(error) => {
                status.unknown = Some(format!("the hosts of Consul and the differences are unknown: {error:#}"))
            }
        }
    }
    for name in names {
        let is_silent = nodes.iter().any(|node| node.name == name && node.silent);
        status.hosts.insert(name.clone(), condition(reports.get(&name), is_silent, &state));
    }
    context.output.result(&status, || in_words(&status))
}

fn condition(report: Option<&Report>, is_silent: bool, state: &State) -> String {
    let words = match (report.map(|report| report.progress_in(state)), state.step) {
        (None, _) => "not prepared",
        (Some(_), _) if is_silent => "does not respond",
        (Some(Progress::Failed(why)), _) => return format!("failed: {why}"),
        (Some(Progress::Done), Step::Prepared) => "prepared",
        (Some(Progress::Working), Step::Prepared) => "waits for Consul",
        (Some(Progress::Done), Step::Switched) => "switched",
        (Some(Progress::Working), Step::Switched) => "waits for its turn to restart Konsul",
        (Some(Progress::Done), _) => "has taken this step",
        (Some(Progress::Working), _) => "takes this step",
    };
    words.to_owned()
}

fn in_words(status: &Status) -> String {
    let rows = status.hosts.iter().map(|(name, condition)| output::row(&[name, condition]));
    let mut parts = vec![format!("Now: {}", status.step.in_words()), output::table(&["HOST", "STATE"], rows)];
    parts.extend(status.failure.iter().map(|why| format!("The last attempt has failed: {why}")));
    for (heading, lines) in [("Stays behind", &status.stays_behind), ("Differs", &status.differences)] {
        parts.extend((!lines.is_empty()).then(|| format!("{heading}:\n  {}", lines.join("\n  "))));
    }
    parts.extend(status.unknown.clone());
    let is_ready = status.hosts.values().all(|condition| condition == "prepared") && status.differences.is_empty();
    if is_ready && status.unknown.is_none() {
        parts.push("Both systems have the same services and checks. Next: sudo konsulctl migrate switch".to_owned());
    }
    parts.join("\n\n")
}
