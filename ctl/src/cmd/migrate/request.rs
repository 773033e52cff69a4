//! `konsulctl migrate switch` and `back`: request an attempt, and show its progress. It continues if the command is interrupted.

use super::{
    consul::raft,
    copy,
    host::Installation,
    loss::{LossKind, Losses},
    record::{self, PROTOCOL_VERSION, Progress, Record, State, Step},
    seam::Target,
    status::on_server,
};
use crate::{
    bearer,
    client::{ApiRequest, Client},
    context::Context,
    exit::{Exit, Stopped, unmet},
    import::discovery::mirror,
};
use serde::Serialize;
use serde_json::{Value, json};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// The time for which the command waits for a leader, for Konsul, and for the hosts to finish.
const PATIENCE: Duration = Duration::from_secs(90);
const LOOK: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
struct Options {
    /// Go on without this client of Consul; may be repeated, or separated by commas
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    without: Vec<String>,
    /// Go on despite losses of these kinds, separated by commas; without kinds, despite all, even unseen ones
    #[arg(long, value_name = "KIND", value_delimiter = ',', num_args = 0..=1)]
    accept_losses: Option<Vec<LossKind>>,
}

/// `konsulctl migrate switch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it once, on any server. It copies everything while Consul runs. If something would stay behind, \
                  it lists that and stops. Otherwise it ends Consul, copies the last changes, and gives Konsul the ports. \
                  Writes pause for a few seconds, and open connections are closed. Tokens, sessions and locks stay.\n\n\
                  The hosts carry out the steps, also if this command is interrupted. If a step fails, or a host is \
                  lost, all of them start Consul again, and the command can be repeated. The services of a host in \
                  --without stay in the catalog, but their checks no longer run.\n\n\
                  Exit code 3 if Consul was not interrupted, 1 if it was started again, and 7 if Konsul serves the \
                  clients but a host has not finished.\n\n\
                  Examples:\n  sudo konsulctl migrate switch\n  sudo konsulctl migrate switch --without web7 --accept-losses=datacenters"
)]
pub(crate) struct Switch {
    #[command(flatten)]
    options: Options,
}

/// `konsulctl migrate back`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it once, on any server. It starts Consul on other ports, copies keys, access control, services \
                  and queries to it, and gives it its ports. Konsul keeps running beside it, ready for another switch.\n\n\
                  It writes only what has changed since the switch. Checks keep their status, and services their \
                  tokens. What Consul cannot keep is listed before clients have to wait.\n\n\
                  Consul cannot receive sessions. Those that were created after the switch end, and their locks are free \
                  after twice their TTL and their lock delay. All hosts of Konsul have to take part; first remove those \
                  that are off or have no Consul. On a host that the switch left out, stop Consul until this command has \
                  ended, and name the host in --without. The exit codes are those of `migrate switch`.\n\n\
                  Examples:\n  sudo konsulctl migrate back"
)]
pub(crate) struct Back {
    #[command(flatten)]
    options: Options,
    /// File with a management token that Consul had at the switch, if that of `migrate prepare` was deleted
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
}

#[derive(Debug, Serialize)]
struct Outcome {
    /// The longest time for which a host served no client.
    pause_ms: Option<u64>,
    stays_behind: Vec<String>,
    /// The hosts that have not finished.
    unfinished: Vec<String>,
}

pub(super) async fn switch(args: &Switch, context: &Context) -> anyhow::Result<Exit> {
    let (host, konsul) = (on_server()?, &context.client);
    let mut record = read(konsul).await?;
    if record.state.step == Step::Prepared {
        let consul = host.consul(Target::Owner, record.state.token(konsul).await?);
        wait_for_leader(&host, &consul).await?;
        let servers = raft::servers(&consul).await?;
        let names = servers.iter().map(|server| server.node.clone()).collect();
        check_hosts(&mirror::members(&consul).await?, &names, &args.options, konsul).await?;
        let leader = servers.iter().find(|server| server.leader).ok_or_else(|| unmet("Consul has no leader"))?;
        record.state.has_one_server = servers.iter().filter(|server| server.voter).count() == 1;
        if record.state.has_one_server && !args.options.without.is_empty() {
            return Err(unmet(
                "a single server of Consul cannot be kept from accepting the writes of a host in --without; \
                              prepare that host, or remove it from Consul",
            ));
        }
        request(&mut record, Step::Copying, &leader.node, &args.options, konsul).await?;
    }
    watch(record.state, Step::Switched, context).await
}

pub(super) async fn back(args: &Back, context: &Context) -> anyhow::Result<Exit> {
    let (host, konsul) = (on_server()?, &context.client);
    let mut record = read(konsul).await?;
    record.state.refuse_finished()?;
    if record.state.step == Step::Switched {
        check_return(&args.options, konsul).await?;
        if let Some(path) = args.token_file.as_ref().filter(|_| record.state.accessor.is_some()) {
            copy::offer_token(&bearer::in_file(path)?, &mut record.state, konsul).await?;
        }
        record.state.token(konsul).await?;
        request(&mut record, Step::StartingConsul, &host.name, &args.options, konsul).await?;
    }
    watch(record.state, Step::Prepared, context).await
}

/// Checks that no client would keep using Konsul, and that none would use Consul before it has all data.
async fn check_return(options: &Options, konsul: &Client) -> anyhow::Result<()> {
    let refuse = |why: String| Err(unmet(format!("{why}; nothing was changed")));
    let (joined, prepared) = (record::joined(konsul).await?, record::prepared(konsul).await?);
    let remove = "remove it first with `sudo konsulctl cluster remove`";
    if let Some(name) = joined.iter().find(|name| !prepared.contains_key(*name)) {
        return refuse(format!("{name} has no Consul, so its clients would keep using Konsul; {remove}"));
    }
    let left_out = &mirror::members(konsul).await? - &joined;
    match options.without.iter().find(|name| !left_out.contains(*name)) {
        Some(name) if joined.contains(name) => {
            return refuse(format!("{name} has to take part; if it is gone, {remove}"));
        }
        Some(name) => return refuse(format!("the switch has left out no host {name}")),
        None => {}
    }
    match left_out.iter().find(|name| !options.without.contains(name)) {
        Some(name) => refuse(format!(
            "the switch has left out {name}, whose clients would reach Consul before it has all data. Stop Consul there \
             until this command has ended, and add --without {name}"
        )),
        None => Ok(()),
    }
}

/// Reads the state. Konsul may be restarting on this host.
async fn read(konsul: &Client) -> anyhow::Result<Record> {
    Record::within(PATIENCE, konsul).await?;
    Record::read(konsul).await
}

/// Waits for Consul, which may be starting again after a failed attempt.
async fn wait_for_leader(host: &Installation, consul: &Client) -> anyhow::Result<()> {
    let led = consul.json_within::<Value>(&ApiRequest::get("/v1/catalog/services?consistent"), PATIENCE / 3).await;
    led.map(drop).map_err(|error| unmet(format!("Consul does not work on {}: {error}; nothing was changed", host.name)))
}

/// Checks that each host of Consul takes part, unless the operator has named it.
async fn check_hosts(
    hosts: &BTreeSet<String>,
    servers: &BTreeSet<String>,
    options: &Options,
    konsul: &Client,
) -> anyhow::Result<()> {
    let prepared = record::prepared(konsul).await?;
    let refuse = |why: String| Err(unmet(format!("{why}; nothing was changed")));
    for name in &options.without {
        if servers.contains(name) {
            return refuse(format!("{name} is a server, and has to take part; start it, or remove it from Consul"));
        } else if !hosts.contains(name) && !prepared.contains_key(name) {
            return refuse(format!("there is no host {name}"));
        }
    }
    let mut taking_part = prepared.iter().filter(|(name, _)| !options.without.contains(name));
    if let Some((name, _)) = taking_part.find(|(_, report)| report.version < PROTOCOL_VERSION) {
        return refuse(format!(
            "{name} has an older Konsul; upgrade it, and run `sudo konsulctl migrate prepare` there"
        ));
    }
    let all = hosts | servers;
    let missing = all.iter().filter(|name| !prepared.contains_key(*name) && !options.without.contains(name));
    let missing: Vec<&str> = missing.map(String::as_str).collect();
    if missing.is_empty() {
        return Ok(());
    }
    refuse(format!(
        "these hosts are not prepared: {}. Their clients would be left without Consul. Run `sudo konsulctl migrate prepare \
         -` there, or accept that with --without",
        missing.join(", ")
    ))
}

async fn request(
    record: &mut Record,
    step: Step,
    coordinator: &str,
    options: &Options,
    konsul: &Client,
) -> anyhow::Result<()> {
    record.state = State {
        without: options.without.iter().cloned().collect(),
        consent: record::Consent {
            accepts_losses: options.accept_losses.as_ref().is_some_and(Vec::is_empty),
            accepted_kinds: options.accept_losses.iter().flatten().copied().collect(),
        },
        ..record.state.next_attempt(step, coordinator)
    };
    if record.write(konsul).await? { Ok(()) } else { Err(unmet("another command has just begun an attempt")) }
}

/// Shows the steps until the attempt is over, and then waits for the hosts to finish.
async fn watch(mut state: State, goal: Step, context: &Context) -> anyhow::Result<Exit> {
    let (konsul, output) = (&context.client, context.output);
    if state.step.is_of_attempt() && state.step.origin() == goal {
        return Err(unmet(format!("an attempt in the other direction is running: {}", state.step.in_words())));
    }
    let (mut seen, mut shown, mut has_paused) = (0, None, false);
    let was_over = !state.step.is_of_attempt();
    while state.step.is_of_attempt() {
        if shown.replace(state.step) != Some(state.step) {
            let name = json!(state.step);
            output.step(name.as_str().unwrap_or_default(), &json!({}), || state.step.in_words().to_owned())?;
        }
        has_paused |= state.step.pauses_clients();
        let record = match Record::after(seen, PATIENCE, konsul).await {
            Ok(record) => record,
            Err(_restarting) => read(konsul).await?,
        };
        (state, seen) = (record.state, record.index);
    }
    let losses = if was_over { Losses::default() } else { state.losses.clone() };
    if !losses.is_empty() {
        let heading = if state.step == goal { "Stayed behind, or differs" } else { "Would stay behind, or differs" };
        output.step("losses", &json!({ "stays_behind": losses.lines(), "by_kind": losses.by_kind() }), || {
            format!("{heading}:\n{losses}")
        })?;
    }
    if state.step != goal {
        let why = state.failure.as_deref().unwrap_or("the attempt has failed");
        let exit = if has_paused { Exit::Failed } else { Exit::Precondition };
        return Err(Stopped::because(exit, format!("{why}\n{}, as before.", state.step.in_words())));
    }
    output.step("decided", &json!({}), || goal.in_words().to_owned())?;
    let outcome = Outcome { stays_behind: losses.lines(), ..wait_for_hosts(&state, context).await };
    let pause = outcome.pause_ms.filter(|_| !was_over).map(Duration::from_millis);
    let pause = pause.map(|pause| format!("; writes paused for up to {pause:.1?}")).unwrap_or_default();
    output.step("done", &outcome, || match outcome.unfinished.as_slice() {
        [] => format!("all hosts have finished{pause}"),
        names => format!("{} will finish when possible; see `sudo konsulctl migrate status`", names.join(", ")),
    })?;
    Ok(if outcome.unfinished.is_empty() { Exit::Done } else { Exit::Partial })
}

/// Waits for the hosts that took part. The outcome names those that have not finished in time.
async fn wait_for_hosts(state: &State, context: &Context) -> Outcome {
    let _busy = context.output.busy("waiting until each host has taken over the ports".to_owned());
    let end = Instant::now() + PATIENCE;
    let mut outcome =
        Outcome { pause_ms: state.pause_ms, stays_behind: Vec::new(), unfinished: vec!["all hosts".to_owned()] };
    while !outcome.unfinished.is_empty() && Instant::now() < end {
        // Konsul may be restarting on this host.
        if let Ok(reports) = record::prepared(&context.client).await {
            let reports = reports.into_iter().filter(|(name, _)| !state.without.contains(name));
            let (done, open): (Vec<_>, Vec<_>) = reports.partition(|(_, it)| *it.progress_in(state) == Progress::Done);
            outcome.pause_ms = done.iter().filter_map(|(_, report)| report.pause_ms).max().or(state.pause_ms);
            outcome.unfinished = open.into_iter().map(|(name, _)| name).collect();
        }
        sleep(LOOK).await;
    }
    outcome
}
