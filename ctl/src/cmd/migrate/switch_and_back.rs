//! `konsulctl migrate switch` and `back`: request an attempt, and show its progress. It continues if the command is interrupted.

use super::status::server_installation;
use crate::{
    client::bearer,
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    import::discovery::mirror,
    migration::{
        consul::raft,
        copy,
        effect_traits::PortTarget,
        loss::{LossKind, Losses},
        record::{MigrationState, Step, StoredMigrationState},
        request::{
            AttemptOptions, AttemptOutcome, PROGRESS_TIMEOUT, check_hosts, check_switch_back, read_state,
            request_attempt, wait_for_hosts, wait_for_leader,
        },
    },
};
use serde_json::json;
use std::time::Duration;

/// `konsulctl migrate switch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it once, on any server. It copies everything while Consul runs. If something would be lost, \
                  it lists that and stops. Otherwise it stops Consul, copies the last changes, and gives Konsul the ports. \
                  Writes pause for a few seconds, and open connections are closed. Tokens, sessions and locks stay.\n\n\
                  The hosts run the steps themselves, even if this command is interrupted. If a step fails, or a host is \
                  lost, all of them start Consul again, which can end sessions. The command can be repeated. The services of a host in \
                  --without stay in the catalog, but their checks no longer run.\n\n\
                  Exit code 3 if Consul was not interrupted, 1 if it was started again, and 7 if Konsul serves the \
                  clients but a host has not finished.\n\n\
                  Examples:\n  sudo konsulctl migrate switch\n  sudo konsulctl migrate switch --without web7 --accept-losses=datacenters"
)]
pub(crate) struct SwitchArgs {
    #[command(flatten)]
    options: SwitchAttemptArgs,
}

/// `konsulctl migrate back`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it once, on any server. It starts Consul on other ports, copies keys, access control, services \
                  and queries to it, and gives it its ports. Konsul keeps running beside it, ready for another switch.\n\n\
                  It writes only what has changed since the switch. Checks keep their status, and services their \
                  tokens. What Consul cannot keep is listed before clients have to wait.\n\n\
                  Consul cannot receive sessions. Those that were created after the switch end, and older ones may, as \
                  on clients with auto_encrypt. The command lists their locks. Those of an older session, or of one without \
                  a TTL, are losses of the kind `sessions`. It also stops if a token in Consul's files no longer exists.\n\n\
                  All hosts of Konsul have to take part; first remove those \
                  that are off or have no Consul. On a host that the switch left out, stop Consul until this command has \
                  ended, and name the host in --without. The exit codes are those of `migrate switch`.\n\n\
                  Examples:\n  sudo konsulctl migrate back"
)]
pub(crate) struct SwitchBackArgs {
    #[command(flatten)]
    options: SwitchAttemptArgs,
    /// File with a management token that Consul had at the switch, if that of `migrate prepare` was deleted
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
}

#[derive(Debug, clap::Args)]
struct SwitchAttemptArgs {
    /// Continue without this Consul client; may be repeated, or separated by commas
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    without: Vec<String>,
    /// Accept losses of these kinds, separated by commas; without a list, accept all, even those not shown yet
    #[arg(long, value_name = "KIND", value_delimiter = ',', num_args = 0..=1)]
    accept_losses: Option<Vec<LossKind>>,
}

impl SwitchAttemptArgs {
    fn options(&self) -> AttemptOptions {
        AttemptOptions { excluded_hosts: self.without.clone(), accept_losses: self.accept_losses.clone() }
    }
}

/// Requests the switch, unless an attempt is running or has succeeded, and shows its progress.
pub(super) async fn switch_to_konsul(args: &SwitchArgs, context: &Context) -> anyhow::Result<Exit> {
    let host = server_installation()?;
    let konsul = &context.client;
    let options = args.options.options();
    let mut record = read_state(konsul).await?;
    if record.state.step == Step::Prepared {
        let consul = host.consul_client(PortTarget::PortOwner, record.state.read_management_token(konsul).await?);
        wait_for_leader(&host, &consul).await?;
        let servers = raft::read_servers(&consul).await?;
        let server_names = servers.iter().map(|server| server.node.clone()).collect();
        check_hosts(&mirror::read_member_names(&consul).await?, &server_names, &options, konsul).await?;
        let leader =
            servers.iter().find(|server| server.leader).ok_or_else(|| precondition_error("Consul has no leader"))?;
        record.state.has_one_server = servers.iter().filter(|server| server.voter).count() == 1;
        if record.state.has_one_server && !options.excluded_hosts.is_empty() {
            return Err(precondition_error(
                "a single server of Consul cannot be kept from accepting the writes of a host in --without; \
                 prepare that host, or remove it from Consul",
            ));
        }
        request_attempt(&mut record, Step::Copying, &leader.node, &options, konsul).await?;
    }
    watch_attempt(record.state, Step::Switched, context).await
}

/// Requests the rollback if the cluster is switched, and shows its progress. In any other step, it requests nothing and only watches.
pub(super) async fn switch_back_to_consul(args: &SwitchBackArgs, context: &Context) -> anyhow::Result<Exit> {
    let host = server_installation()?;
    let konsul = &context.client;
    let options = args.options.options();
    let mut record = read_state(konsul).await?;
    record.state.refuse_finished()?;
    if record.state.step == Step::Switched {
        check_switch_back(&options, konsul).await?;
        if record.state.accessor.is_some()
            && let Some(path) = &args.token_file
        {
            copy::offer_token(&bearer::read_token_file(path)?, &mut record.state, konsul).await?;
        }
        record.state.read_management_token(konsul).await?;
        request_attempt(&mut record, Step::StartingConsul, &host.name, &options, konsul).await?;
    }
    watch_attempt(record.state, Step::Prepared, context).await
}

/// Shows the steps until the attempt is over, and then waits for the hosts to finish.
async fn watch_attempt(mut state: MigrationState, goal: Step, context: &Context) -> anyhow::Result<Exit> {
    let output = context.output;
    let runs_in_other_direction = state.step.is_transient() && state.step.rollback_step() == goal;
    if runs_in_other_direction {
        return Err(precondition_error(format!(
            "an attempt in the other direction is running: {}",
            state.step.describe()
        )));
    }
    let was_already_over = !state.step.is_transient();
    let has_paused_clients = show_steps(&mut state, context).await?;
    let losses = if was_already_over { Losses::default() } else { state.losses.clone() };
    if !losses.is_empty() {
        let heading = if state.step == goal { "Not carried over, or different" } else { "Would be lost, or differ" };
        output.print_step_result(
            "losses",
            &json!({ "stays_behind": losses.lines(), "by_kind": losses.lines_by_kind() }),
            || format!("{heading}:\n{losses}"),
        )?;
    }
    if state.step != goal {
        return Err(failed_attempt_error(&state, goal, has_paused_clients));
    }
    output.print_step_result("decided", &json!({}), || goal.describe().to_owned())?;
    let outcome = AttemptOutcome { stays_behind: losses.lines(), ..wait_for_hosts(&state, context).await };
    let pause = match outcome.pause_ms {
        Some(pause_ms) if !was_already_over => {
            format!("; writes paused for up to {:.1?}", Duration::from_millis(pause_ms))
        }
        Some(_) | None => String::new(),
    };
    output.print_step_result("done", &outcome, || match outcome.unfinished.as_slice() {
        [] => format!("all hosts have finished{pause}"),
        names => format!("{} will finish when possible; see `sudo konsulctl migrate status`", names.join(", ")),
    })?;
    Ok(if outcome.unfinished.is_empty() { Exit::Done } else { Exit::PartlyDone })
}

/// Describes why an attempt has not reached its goal, and which system serves the clients now.
fn failed_attempt_error(state: &MigrationState, goal: Step, has_paused_clients: bool) -> anyhow::Error {
    let why = state.failure.as_deref().unwrap_or("the attempt has failed");
    let exit = if has_paused_clients { Exit::Failed } else { Exit::UnmetPrecondition };
    let outcome = if has_paused_clients && goal == Step::Switched {
        "Consul restarts, and serves the clients again. Their sessions may have ended.".to_owned()
    } else {
        format!("{}, as before.", state.step.describe())
    };
    ExitError::with_code(exit, format!("{why}\n{outcome}"))
}

/// Prints each step, and updates `state`, until the attempt is over. Returns whether clients had to wait during a step.
async fn show_steps(state: &mut MigrationState, context: &Context) -> anyhow::Result<bool> {
    let konsul = &context.client;
    let mut seen_index = 0;
    let mut shown_step = None;
    let mut has_paused = false;
    while state.step.is_transient() {
        let step = state.step;
        if shown_step != Some(step) {
            shown_step = Some(step);
            let name = json!(step);
            let name = name.as_str().unwrap_or_default();
            context.output.print_step_result(name, &json!({}), || step.describe().to_owned())?;
        }
        has_paused |= step.pauses_clients();
        let record = match StoredMigrationState::read_blocking(seen_index, PROGRESS_TIMEOUT, konsul).await {
            Ok(record) => record,
            Err(_restarting) => read_state(konsul).await?,
        };
        *state = record.state;
        seen_index = record.index;
    }
    Ok(has_paused)
}
