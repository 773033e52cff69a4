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
    /// Show what of a running Consul comes along, and what stays behind
    Plan(plan::PlanArgs),
    /// Set up Konsul beside Consul on this host; clients notice nothing
    Prepare(prepare::PrepareArgs),
    /// Show how far each host is, and where Consul and Konsul differ
    #[command(after_help = "Run it on a server. It changes nothing.\n\nExamples:\n  sudo konsulctl migrate status")]
    Status,
    /// Give Konsul the data and the ports of Consul, on all hosts
    Switch(switch_and_back::SwitchArgs),
    /// Give Consul the data and its ports again, on all hosts
    Back(switch_and_back::SwitchBackArgs),
    /// End the move for good, on all hosts, so that Consul can be removed
    Finish(finish::FinishArgs),
    /// Give up the move on this host, and delete Konsul's copy of the data
    Cancel(cancel::CancelArgs),
    /// Read the service files of Consul again; after the switch, the unit of Consul runs this command
    #[command(after_help = "Examples:\n  sudo konsulctl migrate reload")]
    Reload,
    /// Carry out the switch and the way back on this host; konsul-migrate.service runs this command
    Follow(follow::FollowArgs),
}

pub(crate) async fn run(migrate: &MigrateCommand, context: &Context) -> anyhow::Result<Exit> {
    // The environment of an operator usually names Consul.
    let konsul = &Context::new(host::konsul_admin_client(), context.output);
    // A host that has finished has no files of the move, and would count as not prepared.
    if !matches!(migrate, MigrateCommand::Plan(_) | MigrateCommand::Finish(_) | MigrateCommand::Follow(_))
        && let Some(state) = record::state_if_reachable(&konsul.client).await
    {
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
