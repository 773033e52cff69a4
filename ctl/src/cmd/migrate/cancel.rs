//! `konsulctl migrate cancel`: undoes `prepare` on this host.

use crate::{
    context::Context,
    exit::Exit,
    migration::{
        cancel::{check_preconditions, leave_cluster},
        host::{
            ConsulInstallation,
            removal::{self, MIGRATION_UNIT},
            system::{self, systemctl},
        },
    },
    terminal::prompt,
};
use anyhow::ensure;
use serde_json::json;

/// `konsulctl migrate cancel`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on each prepared host, servers last, before the switch or after `migrate back`. It needs no other \
                  host. It stops and disables Konsul, restores its configuration, and deletes its copy of Consul's data, \
                  the backups of that in /var/lib/konsul-backup, and the files of `migrate prepare`. Consul keeps running, \
                  and `migrate prepare` can begin again.\n\n\
                  Examples:\n  sudo konsulctl migrate cancel"
)]
pub(crate) struct CancelArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(args: &CancelArgs, context: &Context) -> anyhow::Result<Exit> {
    let output = context.output;
    system::require_root()?;
    if !system::state_path("").exists() {
        return output
            .print_result(&json!({ "deleted": [] }), || "This host is not prepared; nothing was changed.".to_owned());
    }
    check_preconditions(&context.client).await?;
    let deleted: Vec<String> = removal::prepared_files()?.iter().map(|path| path.display().to_string()).collect();
    if !args.yes {
        let prompt =
            format!("This stops Konsul, and deletes:\n  {}\nCancel the migration on this host?", deleted.join("\n  "));
        let refusal = "this deletes the data of Konsul on this host; confirm it with --yes";
        ensure!(prompt::ask_confirmation(&prompt, refusal, output)?, "not confirmed; nothing was changed");
    }
    // An attempt may have begun meanwhile. Without the service, none can stop Consul here.
    systemctl(&["stop", MIGRATION_UNIT]).await?;
    if let Err(refusal) = check_preconditions(&context.client).await {
        systemctl(&["start", MIGRATION_UNIT]).await?;
        return Err(refusal);
    }
    if let Ok(host) = ConsulInstallation::load()
        && let Err(error) = leave_cluster(&context.client).await
    {
        let step =
            format!("if other hosts stay prepared, run `sudo konsulctl cluster remove {}` on a server", host.name);
        output.warn(&format!("{error:#}; {step}"));
    }
    removal::undo_preparation().await?;
    output.print_result(&json!({ "deleted": deleted }), || {
        "The migration is cancelled on this host. Backups outside /var/lib/konsul-backup were not deleted.".to_owned()
    })
}
