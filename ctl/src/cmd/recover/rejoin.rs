//! `konsulctl recover rejoin`: lets a member that its cluster has left behind join it again.

use super::{
    node::LocalNodeArgs,
    service::{ServiceControlArgs, check_recovery_needed},
};
use crate::{context::Context, exit::Exit, output::count_with_noun, terminal::prompt::read_token};
use konsul_api::{recover::DiscardedWrites, token::Token};
use std::path::PathBuf;

/// `konsulctl recover rejoin`.
#[derive(Debug, clap::Args)]
pub(crate) struct RejoinArgs {
    /// Token that `konsulctl cluster generate-token` printed on a member; `-` reads it from standard input
    #[arg(value_name = "TOKEN", required_unless_present = "token_file", conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Continue although this node works, is the only voter, or belongs to another cluster. Writes that only its side has are discarded
    #[arg(long)]
    allow_lost_writes: bool,
    #[command(flatten)]
    service: ServiceControlArgs,
    #[command(flatten)]
    node: LocalNodeArgs,
}

/// Stops the node if it runs, sets its data aside, and starts it so that it joins with the token.
pub(super) async fn run(rejoin: RejoinArgs, context: &Context) -> anyhow::Result<Exit> {
    let RejoinArgs { token, token_file, allow_lost_writes, service, node } = rejoin;
    node.check_readable()?;
    let token = Token::parse(&read_token(token, token_file, context)?)?.render();
    let is_running = node.inspect_if_stopped()?.is_none();
    if is_running && !allow_lost_writes {
        check_recovery_needed(context, " (override: --allow-lost-writes)").await?;
    }
    let mut halted = service.halt(is_running, context.output)?;
    let done = match halted.run_step(|| node.rejoin(&token, allow_lost_writes)).await {
        Ok(done) => done,
        Err(error) => return Err(halted.restart_after_error(error)),
    };
    let discarded = describe(&done.discarded);
    let text = format!("{} joins with the token; its former data stays in {}\n{discarded}", done.name, done.data_dir);
    context.output.print_step_result("rejoin", &done, || text)?;
    halted.start("the node joins again", context).await?;
    context.output.print_step_result("ready", &done.name, || format!("{} is a member again", done.name))?;
    Ok(Exit::Done)
}

fn describe(DiscardedWrites { count, file, incomplete }: &DiscardedWrites) -> String {
    let writes = count_with_noun(*count, "write");
    match (file, incomplete) {
        (None, None) => "Discarded: no write of this host".to_owned(),
        (None, Some(why)) => format!("Discarded: an unknown number of writes; {why}"),
        (Some(file), None) => format!("Discarded: {writes} of this host, listed in {file}"),
        (Some(file), Some(why)) => format!("Discarded: at least {writes} of this host, listed in {file}; {why}"),
    }
}
