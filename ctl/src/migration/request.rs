//! Checks and requests an attempt of `switch` or `back`, and waits for the hosts.

use super::{
    host::ConsulInstallation,
    loss::LossKind,
    record::{self, MigrationState, PROTOCOL_VERSION, Step, StepProgress, StoredMigrationState},
};
use crate::{
    client::{ApiRequest, Client},
    context::Context,
    exit::precondition_error,
    import::discovery::mirror,
};
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// The time for which the command waits for a leader, for Konsul, and for the hosts to finish.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The hosts that an attempt leaves out, and the losses that it accepts. An empty list of kinds accepts all.
#[derive(Debug)]
pub(crate) struct AttemptOptions {
    pub(crate) excluded_hosts: Vec<String>,
    pub(crate) accept_losses: Option<Vec<LossKind>>,
}

#[derive(Debug, Serialize)]
pub(crate) struct AttemptOutcome {
    /// The longest time for which a host served no client.
    pub(crate) pause_ms: Option<u64>,
    pub(crate) stays_behind: Vec<String>,
    /// The hosts that have not finished.
    pub(crate) unfinished: Vec<String>,
}

/// Checks that no client would keep using Konsul, and that none would use Consul before it has all data.
pub(crate) async fn check_switch_back(options: &AttemptOptions, konsul: &Client) -> anyhow::Result<()> {
    let joined = record::joined_hosts(konsul).await?;
    let prepared = record::reports_of_current_hosts(konsul).await?;
    let remove = "remove it first with `sudo konsulctl cluster remove`";
    if let Some(name) = joined.iter().find(|name| !prepared.contains_key(*name)) {
        return refuse(format!("{name} has no Consul, so its clients would keep using Konsul; {remove}"));
    }
    let left_out = &mirror::read_member_names(konsul).await? - &joined;
    // `--without` has to name exactly the hosts that the switch has left out.
    match options.excluded_hosts.iter().find(|name| !left_out.contains(*name)) {
        Some(name) if joined.contains(name) => {
            return refuse(format!("{name} has to take part; if it is gone, {remove}"));
        }
        Some(name) => return refuse(format!("the switch has left out no host {name}")),
        None => {}
    }
    match left_out.iter().find(|name| !options.excluded_hosts.contains(name)) {
        Some(name) => refuse(format!(
            "the switch has left out {name}, whose clients would reach Consul before it has all data. Stop Consul there \
             until this command has ended, and add --without {name}"
        )),
        None => Ok(()),
    }
}

fn refuse(reason: String) -> anyhow::Result<()> {
    Err(precondition_error(format!("{reason}; nothing was changed")))
}

/// Reads the state. Konsul may be restarting on this host.
pub(crate) async fn read_state(konsul: &Client) -> anyhow::Result<StoredMigrationState> {
    StoredMigrationState::read_with_retry(PROGRESS_TIMEOUT, konsul).await?.require_existing()
}

/// Waits for Consul, which may be starting again after a failed attempt.
pub(crate) async fn wait_for_leader(host: &ConsulInstallation, consul: &Client) -> anyhow::Result<()> {
    let led = consul
        .json_with_retry::<Value>(&ApiRequest::get("/v1/catalog/services?consistent"), PROGRESS_TIMEOUT / 3)
        .await;
    led.map(drop).map_err(|error| {
        precondition_error(format!("Consul does not work on {}: {error}; nothing was changed", host.name))
    })
}

/// Checks that each host of Consul takes part, unless the operator has named it.
pub(crate) async fn check_hosts(
    hosts: &BTreeSet<String>,
    servers: &BTreeSet<String>,
    options: &AttemptOptions,
    konsul: &Client,
) -> anyhow::Result<()> {
    let prepared = record::reports_of_current_hosts(konsul).await?;
    for name in &options.excluded_hosts {
        if servers.contains(name) {
            return refuse(format!("{name} is a server, and has to take part; start it, or remove it from Consul"));
        } else if !hosts.contains(name) && !prepared.contains_key(name) {
            return refuse(format!("there is no host {name}"));
        }
    }
    let mut taking_part = prepared.iter().filter(|(name, _)| !options.excluded_hosts.contains(name));
    if let Some((name, _)) = taking_part.find(|(_, report)| report.version < PROTOCOL_VERSION) {
        return refuse(format!(
            "{name} has an older Konsul; upgrade it, and run `sudo konsulctl migrate prepare` there"
        ));
    }
    let all = hosts | servers;
    let missing = all.iter().filter(|name| !prepared.contains_key(*name) && !options.excluded_hosts.contains(name));
    let missing: Vec<&str> = missing.map(String::as_str).collect();
    if missing.is_empty() {
        return Ok(());
    }
    refuse(format!(
        "these hosts are not prepared: {}. Their clients would be left without Consul. Run `sudo konsulctl migrate prepare \
         -` there, or {}",
        missing.join(", "),
        if servers.len() > 1 { "accept that with --without" } else { "remove them from Consul" }
    ))
}

/// Writes a new attempt that begins with this step to the record. Fails if the record has changed since it was read.
pub(crate) async fn request_attempt(
    record: &mut StoredMigrationState,
    step: Step,
    coordinator: &str,
    options: &AttemptOptions,
    konsul: &Client,
) -> anyhow::Result<()> {
    // Until the first attempt to go back, the last change of the record is usually the switch.
    let switched_index = record.state.consent.switched_index.unwrap_or(record.index);
    record.state = MigrationState {
        without: options.excluded_hosts.iter().cloned().collect(),
        consent: record::AcceptedLosses {
            // The option without any kind accepts all of them.
            accepts_losses: options.accept_losses.as_ref().is_some_and(Vec::is_empty),
            accepted_kinds: options.accept_losses.iter().flatten().copied().collect(),
            switched_index: (step == Step::StartingConsul).then_some(switched_index),
        },
        ..record.state.next_attempt(step, coordinator)
    };
    if record.write(konsul).await? {
        Ok(())
    } else {
        Err(precondition_error("another command has just begun an attempt"))
    }
}

/// Waits for the hosts that took part. The outcome names those that have not finished in time.
pub(crate) async fn wait_for_hosts(state: &MigrationState, context: &Context) -> AttemptOutcome {
    let _busy = context.output.spinner("waiting until each host has taken over the ports".to_owned());
    let end = Instant::now() + PROGRESS_TIMEOUT;
    // The placeholder stays if no report can be read in time.
    let mut outcome =
        AttemptOutcome { pause_ms: state.pause_ms, stays_behind: Vec::new(), unfinished: vec!["all hosts".to_owned()] };
    while !outcome.unfinished.is_empty() && Instant::now() < end {
        // Konsul may be restarting on this host.
        if let Ok(reports) = record::reports_of_current_hosts(&context.client).await {
            let reports = reports.into_iter().filter(|(name, _)| !state.without.contains(name));
            let (done, open): (Vec<_>, Vec<_>) =
                reports.partition(|(_, report)| *report.progress_in(state) == StepProgress::Done);
            outcome.pause_ms = done.iter().filter_map(|(_, report)| report.pause_ms).max().or(state.pause_ms);
            outcome.unfinished = open.into_iter().map(|(name, _)| name).collect();
        }
        sleep(POLL_INTERVAL).await;
    }
    outcome
}
