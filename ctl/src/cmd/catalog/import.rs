//! `konsulctl services import`.

use crate::{
    client::server::ServerAddress,
    context::Context,
    exit::Exit,
    host::interrupt,
    import::{
        discovery::{ImportSummary, Importer},
        transfer,
    },
    output::count_with_noun,
};
use konsul_api::number::to_u64;

/// `konsulctl services import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Copies hosts, services, the status of their checks, and prepared queries, which get new ids. The \
                  command lists what it cannot import, such as a different datacenter name.\n\n\
                  Hosts and queries that are already registered here stay unchanged. If both clusters have a host of \
                  the same name, its services are imported on a host NAME-consul, except those that are registered \
                  here, too. Imported hosts and services that the other cluster no longer has are removed.\n\n\
                  This cluster does not run imported checks: they keep their status until the next import. When a host \
                  has joined this cluster, the next import removes its copies.\n\n\
                  Examples:\n  konsulctl services import http://consul.example:8500\n  \
                  konsulctl services import http://127.0.0.1:8500 --watch     # while clients move, one after the other"
)]
pub(crate) struct ImportArgs {
    /// A server or an agent of the other cluster
    #[arg(value_name = "URL")]
    from: ServerAddress,
    /// File with a management token of the other cluster; `-` reads stdin [default: the same token as here]
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Keep importing changes until Ctrl-C
    #[arg(long)]
    watch: bool,
}

pub(crate) async fn run(args: &ImportArgs, context: &Context) -> anyhow::Result<Exit> {
    // An import into a Consul agent would change nothing, and look like a success.
    context.client.reject_unintended_consul().await?;
    let from = transfer::source(&args.from, args.token_file.as_deref(), context)?;
    let mut importer = Importer::new(from, args.from.to_string(), context);
    let imported = Box::pin(importer.sync()).await?;
    let shown = context.output.print_result(&imported, || describe(&imported))?;
    // An interrupted change is repeated by the next import.
    if args.watch {
        interrupt::succeed_on_ctrl_c(Box::pin(importer.import_continuously(imported.report.left))).await
    } else {
        Ok(shown)
    }
}

fn describe(imported: &ImportSummary) -> String {
    let ImportSummary { hosts, services, queries, renamed, kept: _, removed, unchecked, report } = imported;
    let counted = |count: &usize, noun| count_with_noun(to_u64(*count), noun);
    let mut text = format!(
        "imported: {} on {}, {}",
        counted(services, "service"),
        counted(hosts, "host"),
        counted(queries, "prepared query")
    );
    if !renamed.is_empty() {
        let renamed: Vec<String> = renamed.iter().map(|(there, here)| format!("{there} as {here}")).collect();
        text.push_str(&format!("\nunder another name, because both clusters have such a host: {}", renamed.join(", ")));
    }
    if !removed.is_empty() {
        text.push_str(&format!("\nremoved, because the other cluster no longer has them: {}", removed.join(", ")));
    }
    if !unchecked.is_empty() {
        text.push_str(&format!(
            "\nthis cluster does not run the checks of these hosts, so only an import changes their status: {}",
            unchecked.join(", ")
        ));
    }
    text + &report.describe()
}
