//! `konsulctl drain`: delays the stop of a unit until clients no longer use its instance.

use crate::{
    client::path::Path,
    cluster::availability::{fetch_host_name, is_critical_on_host},
    context::Context,
    exit::Exit,
    format::duration,
    host::program,
};
use anyhow::{Context as _, bail};
use konsul_api::catalog::{Check, SHUTDOWN_CHECK_ID};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The check of a unit turns critical within milliseconds after its stop has begun.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `konsulctl drain`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Use this as ExecStop= in a unit whose service has a `unit` check. That check turns critical when the \
    stop begins, and systemd ends the application only after this command. Meanwhile, DNS returns the instance only if no other \
    one passes. If the application has ended by itself, the command returns at once.\n\n\
    To take a service or a host out of DNS by hand, use `konsulctl maintenance on`.\n\n\
    Examples:\n  ExecStop=-+konsulctl drain web\n  ExecStop=-+konsulctl drain web --wait 30s"
)]
pub(crate) struct DrainArgs {
    /// Id of the service on this host
    #[arg(value_name = "SERVICE")]
    id: String,
    /// How long load balancers and resolvers get to learn that the instance is gone
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse)]
    wait: Duration,
}

pub(crate) async fn run(DrainArgs { id, wait }: &DrainArgs, context: &Context) -> anyhow::Result<Exit> {
    if has_ended(context) {
        return context.output.print_result(&false, || format!("{id} has ended already"));
    }
    wait_until_withdrawn(id, context).await?;
    // The delay runs in parallel and to its end, so that load balancers that ask this host get their time even without a leader.
    let (recorded, ()) =
        tokio::join!(timeout(WITHDRAWAL_TIMEOUT, Box::pin(wait_until_recorded(id, context))), sleep(*wait));
    let recorded_in_time = recorded.context("the cluster has not recorded its stop").flatten();
    recorded_in_time.with_context(|| format!("{id} may still be in DNS"))?;
    context.output.print_result(&true, || format!("clients have had {wait:?} to leave {id}"))
}

/// Waits until this host has a critical check of the instance.
async fn wait_until_withdrawn(id: &str, context: &Context) -> anyhow::Result<()> {
    let mut has_answered = false;
    let poll = async {
        loop {
            match is_critical_on_host(&context.client, id, None).await? {
                Some(true) => return anyhow::Ok(()),
                Some(false) => has_answered = true,
                None => bail!("this host has no service with the id {id}"),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    match timeout(WITHDRAWAL_TIMEOUT, poll).await {
        Ok(withdrawn) => withdrawn,
        Err(_) if has_answered => {
            bail!(
                "{id} is still in DNS; this command is for ExecStop= of a unit that a `unit` check of the service names"
            )
        }
        Err(_) => bail!("it is unknown whether {id} has left DNS, because konsuld has not answered"),
    }
}

/// Returns whether the application has ended by itself, so that a delay would only postpone its restart.
fn has_ended(context: &Context) -> bool {
    // systemd sets this if the main process has ended.
    if std::env::var_os("EXIT_CODE").is_none() {
        return false;
    }
    // With `RemainAfterExit=`, that process may be a start script, which leaves the application running.
    match program::own_unit_property("RemainAfterExit") {
        Ok(remains) => remains == "no",
        Err(error) => {
            context.output.warn(&format!("{error:#}; the application may still be running"));
            false
        }
    }
}

/// Waits until the catalog, from which DNS answers, has a critical check that withdraws the instance.
async fn wait_until_recorded(id: &str, context: &Context) -> anyhow::Result<()> {
    let host = fetch_host_name(&context.client).await?;
    loop {
        let checks: Vec<Check> = context.client.get(Path::of_object("/v1/health/node/", &host)).await?;
        if checks.iter().any(|check| withdraws_instance(check, id)) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn withdraws_instance(check: &Check, id: &str) -> bool {
    let applies = check.service_id.is_empty() || check.service_id.eq_ignore_ascii_case(id);
    applies && check.status == "critical" && check.check_id != SHUTDOWN_CHECK_ID
}
