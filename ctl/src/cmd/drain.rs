//! `konsulctl drain`: delays the stop of a unit until clients no longer use its instance.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    format::duration,
};
use anyhow::{Context as _, bail};
use hyper::StatusCode;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The check of a unit turns critical within milliseconds after its stop has begun.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `konsulctl drain`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Use this as ExecStop= in a unit whose service has a `unit` check. That check turns critical when the \
    stop begins, and systemd ends the application only after this command. If the application has ended by itself, the command returns \
    at once.\n\n\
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
    // systemd sets this if the main process has ended.
    if std::env::var_os("EXIT_CODE").is_some() {
        return context.output.print_result(&false, || format!("{id} has ended already"));
    }
    let mut is_in_use = false;
    let withdrawn = timeout(WITHDRAWAL_TIMEOUT, async {
        while !is_critical(id, context).await? {
            is_in_use = true;
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    });
    match withdrawn.await {
        Ok(withdrawn) => withdrawn?,
        Err(_) if is_in_use => {
            bail!(
                "{id} is still in DNS; this command is for ExecStop= of a unit that a `unit` check of the service names"
            )
        }
        Err(_) => bail!("it is unknown whether {id} has left DNS, because konsuld has not answered"),
    }
    sleep(*wait).await;
    context.output.print_result(&true, || format!("{id} has been out of DNS for {wait:?}"))
}

/// Asks the host itself, which also answers without a leader.
async fn is_critical(id: &str, context: &Context) -> anyhow::Result<bool> {
    let request = ApiRequest::get(Path::of_object("/v1/agent/health/service/id/", id));
    let response = context.client.send(&request).await?;
    match response.status {
        StatusCode::SERVICE_UNAVAILABLE => Ok(true),
        StatusCode::OK | StatusCode::TOO_MANY_REQUESTS => Ok(response.bytes().await.map(|_| false)?),
        StatusCode::NOT_FOUND => bail!("this host has no service with the id {id}"),
        _ => Err(response.into_error().await).with_context(|| format!("read the status of {id}")),
    }
}
