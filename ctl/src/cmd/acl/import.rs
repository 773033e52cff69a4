//! `konsulctl acl import`.

use crate::{
    client::server::ServerAddress,
    context::Context,
    exit::Exit,
    import::{
        acl::{self, ImportSummary},
        transfer,
    },
    output::count_with_noun,
};
use konsul_api::number::to_u64;

/// `konsulctl acl import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Tokens keep their secrets and their permissions, so clients need no changes. The rules of a legacy \
                  token become a policy, and so does each templated policy. A token whose rules cannot all be imported is left out. Clients without a \
                  token also keep the policies that they have here, because DNS needs them. Another import updates the \
                  objects of an earlier one, and deletes none.\n\n\
                  If some objects or settings cannot be imported, the command lists them and exits with code 1. With a \
                  token that may not read all secrets, it changes nothing and exits with code 3. First run `sudo \
                  konsulctl acl enable --watch` here, because tokens exist only while access control is in watch mode or on.\n\n\
                  Examples:\n  konsulctl acl import http://consul.example:8500 --token-file management.token"
)]
pub(crate) struct ImportArgs {
    /// A server or an agent of the other cluster
    #[arg(value_name = "URL")]
    from: ServerAddress,
    /// File with a management token of the other cluster; `-` reads stdin
    #[arg(long, value_name = "FILE")]
    token_file: String,
}

pub(super) async fn run(args: &ImportArgs, context: &Context) -> anyhow::Result<Exit> {
    let source = transfer::source(&args.from, Some(&args.token_file), context)?;
    let done = acl::import(&source, context).await?;
    context.output.print_result(&done, || describe(&done))?;
    Ok(if done.report.left.is_empty() { Exit::Done } else { Exit::Failed })
}

fn describe(done: &ImportSummary) -> String {
    let ImportSummary { policies, roles, tokens, auth_methods, binding_rules, report } = done;
    let counts = [
        (policies, "policy"),
        (roles, "role"),
        (tokens, "token"),
        (auth_methods, "auth method"),
        (binding_rules, "binding rule"),
    ];
    let counts = counts.map(|(count, noun)| count_with_noun(to_u64(*count), noun));
    format!("imported: {}{}", counts.join(", "), report.describe())
}
