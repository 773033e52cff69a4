//! `konsulctl migrate`: replaces Consul in place.

mod cancel;
mod finish;
mod follow;
mod plan;
mod prepare;
mod status;
mod switch_and_back;

use crate::{
    context::Context,
    exit::Exit,
    migration::{host, record},
};

/// `konsulctl migrate …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MigrateCommand {
    /// Show what can be migrated from a running Consul cluster, and what cannot
    Plan(plan::PlanArgs),
    /// Set up Konsul alongside Consul on this host, without affecting clients
    Prepare(prepare::PrepareArgs),
    /// Show the progress of each host, and where Consul and Konsul differ
    #[command(after_help = "Run it on a server. It changes nothing.\n\nExamples:\n  sudo konsulctl migrate status")]
    Status,
    /// Switch all hosts to Konsul, which takes over Consul's data and ports
    Switch(switch_and_back::SwitchArgs),
    /// Roll all hosts back to Consul, with the current data
    Back(switch_and_back::SwitchBackArgs),
    /// Make the migration permanent on all hosts, so that Consul can be removed
    Finish(finish::FinishArgs),
    /// Cancel the migration on this host, and delete Konsul's copy of the data
    Cancel(cancel::CancelArgs),
    /// Reload Consul's service files; after the switch, Consul's unit runs this command
    #[command(after_help = "Examples:\n  sudo konsulctl migrate reload")]
    Reload,
    /// Run the steps of a switch or rollback on this host; konsul-migrate.service runs this command
    Follow(follow::FollowArgs),
}

pub(crate) async fn run(migrate: &MigrateCommand, context: &Context) -> anyhow::Result<Exit> {
    // The environment of an operator usually names Consul.
    let konsul = &Context::new(host::konsul_admin_client(), context.output);
    // A host that has finished has no files of the move, and would count as not prepared.
    let needs_prepared_host =
        !matches!(migrate, MigrateCommand::Plan(_) | MigrateCommand::Finish(_) | MigrateCommand::Follow(_));
    if needs_prepared_host && let Some(state) = record::state_if_reachable(&konsul.client).await {
        if state.is_finished() && matches!(migrate, MigrateCommand::Status) {
            return Box::pin(finish::show_status(&state, konsul)).await;
        }
        state.refuse_finished()?;
    }
    match migrate {
        MigrateCommand::Plan(args) => Box::pin(plan::run(args, context)).await,
        MigrateCommand::Prepare(args) => Box::pin(prepare::run(args, konsul)).await,
        MigrateCommand::Status => Box::pin(status::run(konsul)).await,
        MigrateCommand::Switch(args) => Box::pin(switch_and_back::switch_to_konsul(args, konsul)).await,
        MigrateCommand::Back(args) => Box::pin(switch_and_back::switch_back_to_consul(args, konsul)).await,
        MigrateCommand::Finish(args) => Box::pin(finish::run(args, konsul)).await,
        MigrateCommand::Cancel(args) => Box::pin(cancel::run(args, konsul)).await,
        MigrateCommand::Reload => Box::pin(follow::reload_service_files(konsul)).await,
        MigrateCommand::Follow(args) => Box::pin(follow::run(args, konsul)).await,
    }
}
