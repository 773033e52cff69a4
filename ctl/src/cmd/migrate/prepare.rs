//! `konsulctl migrate prepare`: sets up Konsul beside Consul on this host. It can be repeated until the switch.

use crate::{
    client::bearer,
    context::Context,
    exit::{Exit, precondition_error, usage_error},
    migration::{
        cluster::LiveCluster,
        effect_traits::PortTarget,
        host::{
            self, ConsulInstallation, HostSetupPlan, LiveHostEffects,
            system::{self, ReadableBy, write_file_durably},
        },
        loss::{LossKind, Losses},
        prepare::{
            LiveSetupEffects, START_TIMEOUT, TOKEN_SEPARATOR, check_may_begin_migration, check_same_cluster,
            create_join_tokens, create_token, is_member, join_token_for_host, wait_until_consul_replaced,
        },
        protocol,
        record::{self, Step, StoredMigrationState},
    },
    terminal::prompt::read_token,
};
use hyper::header::HeaderValue;
use konsul_api::{join_token::JoinRole, token::Token};
use serde::Serialize;
use std::env;

/// The service shows Consul the same certificate as this command.
const TLS_VARIABLES: [&str; 4] = ["CONSUL_CLIENT_CERT", "CONSUL_CLIENT_KEY", "KONSUL_CLIENT_CERT", "KONSUL_CLIENT_KEY"];

/// `konsulctl migrate prepare`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it first on one Consul server, with a management token if Consul has access control. That \
                  creates the Konsul cluster, and prints a token. Then run it with this token on each other host. \
                  Servers become servers, and clients become agents. They have to reach the servers on port 18300.\n\n\
                  The command writes /etc/konsul/konsul.toml from Consul's configuration, starts Konsul on ports of \
                  127.0.0.1 where it refuses clients, and registers the services and checks of this host in it. Checks \
                  run in both systems from then on. Consul keeps running, and its data is not changed.\n\n\
                  Repeat it after a change of Consul's settings, or on a server for a new token. After the switch, that \
                  token lets Konsul replace Consul on a client that was left out. `migrate cancel` undoes the command.\n\n\
                  Examples:\n  sudo konsulctl migrate prepare --token-file consul.token\n  \
                  sudo konsulctl migrate prepare -     # asks for the token of the first server"
)]
pub(crate) struct PrepareArgs {
    /// Token that this command printed on the first server; `-` reads it from standard input
    #[arg(value_name = "TOKEN")]
    join: Option<String>,
    /// On the first server: file with a management token of Consul [default: the token in the environment]
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    token_file: Option<String>,
    /// After the switch, on a client that was left out: accept losses of these kinds, separated by commas
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    accept_losses: Vec<LossKind>,
}

#[derive(Debug, Serialize)]
struct PrepareResult {
    host: String,
    stays_behind: Vec<String>,
    /// For the other hosts.
    token: Option<String>,
}

/// Checks that this host may form or join the cluster, sets up Konsul, and prints the result. After the switch, a server only prints a join
/// token, and on a client that was left out, Konsul replaces Consul at once.
pub(super) async fn run(args: &PrepareArgs, context: &Context) -> anyhow::Result<Exit> {
    let konsul = &context.client;
    system::require_root()?;
    let step = record::state_if_reachable(konsul).await.unwrap_or_default().step;
    let is_consul_blocked = host::attempt_that_blocked_consul()?.is_some();
    if step == Step::Switched && args.join.is_none() && ConsulInstallation::load()?.is_server {
        return print_late_join_token(context).await;
    }
    if is_consul_blocked || step.is_transient() {
        return Err(precondition_error("the switch has begun or is over; see `sudo konsulctl migrate status`"));
    }

    let setup = Box::pin(HostSetupPlan::derive()).await?;
    let installation = &setup.installation;
    // Consul has no servers after the switch. Konsul then replaces it at once, so no `switch` follows that could ask.
    if !setup.can_reach_consul_servers {
        require_accepted(&installation.losses, &args.accept_losses)?;
    }
    let join_token = match &args.join {
        Some(given) => Some(join_token_for_host(&read_token(Some(given.clone()), None, context)?, installation)?),
        None => None,
    };
    let is_member = is_member(konsul).await?;
    if is_member && let Some(token) = &join_token {
        check_same_cluster(&Token::parse(token)?, konsul).await?;
    }
    let consul = installation.consul_client(PortTarget::PortOwner, consul_token(args)?);
    let has_state = is_member && StoredMigrationState::read_with_retry(START_TIMEOUT, konsul).await?.index > 0;
    // `--token-file` repeats the beginning, which renews the management token.
    let begins_migration = join_token.is_none() && (!has_state || args.token_file.is_some());
    if begins_migration {
        let is_first = !is_member;
        check_may_begin_migration(installation, &consul, is_first).await?;
    }

    save_tls_variables()?;
    let creates_join_tokens = installation.is_server && join_token.is_none();
    let consul = begins_migration.then_some(consul);
    let mut setup_effects = LiveSetupEffects { setup: &setup, context, join_token, is_member, consul };
    let cluster = LiveCluster { installation, konsul: context };
    Box::pin(protocol::prepare(
        &mut setup_effects,
        &mut LiveHostEffects::new(installation, konsul)?,
        &cluster,
        &installation.base_report(),
    ))
    .await?;

    let token = if creates_join_tokens { create_join_tokens(installation, konsul).await? } else { None };
    let prepared = PrepareResult { host: installation.name.clone(), stays_behind: installation.losses.lines(), token };
    let is_late = StoredMigrationState::read_with_retry(START_TIMEOUT, konsul).await?.state.step == Step::Switched;
    if is_late {
        wait_until_consul_replaced(konsul).await?;
    }
    context.output.print_result(&prepared, || describe(&prepared, &installation.losses, is_late))
}

fn require_accepted(losses: &Losses, accepted: &[LossKind]) -> anyhow::Result<()> {
    if losses.kinds().all(|kind| accepted.contains(&kind)) {
        return Ok(());
    }
    Err(precondition_error(format!(
        "this would be lost; nothing was changed:\n{losses}\nIf no client needs it, repeat the command with {}",
        losses.accept_losses_argument()
    )))
}

/// Returns the token of `--token-file`, else that of the environment, else an empty one.
fn consul_token(args: &PrepareArgs) -> anyhow::Result<HeaderValue> {
    let from_file = args.token_file.as_deref().map(bearer::read_token_file).transpose()?;
    let from_environment = bearer::token().map_err(usage_error)?;
    Ok(from_file.or(from_environment).unwrap_or_else(|| HeaderValue::from_static("")))
}

fn save_tls_variables() -> anyhow::Result<()> {
    let mut text = String::new();
    for name in TLS_VARIABLES {
        if let Ok(value) = env::var(name) {
            text += &format!("{name}={value}\n");
        }
    }
    write_file_durably(&system::state_path("environment"), text, ReadableBy::Root)
}

/// Prints a token for the clients of Consul that the switch has left out.
async fn print_late_join_token(context: &Context) -> anyhow::Result<Exit> {
    let token = format!("{TOKEN_SEPARATOR}{}", create_token(JoinRole::Agent, None, &context.client).await?);
    let prepared =
        PrepareResult { host: ConsulInstallation::load()?.name, stays_behind: Vec::new(), token: Some(token.clone()) };
    context.output.print_result(&prepared, || {
        format!(
            "The switch is over. On a client of Consul that was left out, run `sudo konsulctl migrate prepare -` and paste \
             this token. Konsul then replaces Consul there at once, which ends the sessions of that host.\n\n{token}"
        )
    })
}

/// Describes the result and any next steps. `is_late`: the host was prepared after the switch, so no step remains.
fn describe(PrepareResult { host, token, .. }: &PrepareResult, losses: &Losses, is_late: bool) -> String {
    let mut text = if is_late {
        format!("{host} is switched. Konsul serves its clients.\n")
    } else {
        format!("{host} is prepared. Consul still serves its clients.\n")
    };
    if !losses.is_empty() {
        text.push_str(&format!("\nNot carried over:\n{losses}\n"));
    }
    if is_late {
        return text.trim_end().to_owned();
    }
    if let Some(token) = token {
        text.push_str(&format!(
            "\nOn each other host, run `sudo konsulctl migrate prepare -` and paste this token:\n\n{token}\n"
        ));
    }
    text + "\nWhen all hosts are prepared, run `sudo konsulctl migrate status` on a server."
}
