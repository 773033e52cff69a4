//! `konsulctl checks`: health checks, of everything or in one state.

use super::{WatchFlag, decode_or_default, output_summary, status_cell};
use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    feed::OptionalBody,
    output::{self, ApiNameCell},
};
use clap::ValueEnum;
use konsul_api::catalog::Check;
use serde::Serialize;

/// `konsulctl checks`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl checks\n  konsulctl checks --state critical\n  \
    konsulctl checks --state critical --watch")]
pub(crate) struct ChecksArgs {
    /// Only checks in this state
    #[arg(long, value_name = "STATE", default_value = "any")]
    state: StatusFilter,
    #[command(flatten)]
    watch_flag: WatchFlag,
}

/// The status of a check.
#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StatusFilter {
    Any,
    Passing,
    Warning,
    Critical,
}

impl StatusFilter {
    /// Returns the query for the checks in this state.
    pub(crate) fn path(self) -> Path {
        Path::new(&format!("/v1/health/state/{}", ApiNameCell(self)))
    }
}

pub(crate) async fn run(args: &ChecksArgs, context: &Context) -> anyhow::Result<Exit> {
    let show = |bodies: &[OptionalBody]| {
        let checks: Vec<Check> = decode_or_default(&bodies[0])?;
        context.output.print_list(&checks, "no such checks", || checks_table(&checks))
    };
    args.watch_flag.show_once_or_watch(vec![args.state.path()], context, show).await
}

pub(super) fn checks_table(checks: &[Check]) -> String {
    let row = |check: &Check| {
        output::row(&[&check.node, &check.name, &status_cell(&check.status), &check.service_id, &output_summary(check)])
    };
    output::table_with_optional_columns(
        &["NODE", "CHECK", "STATUS", "SERVICE", "OUTPUT"],
        &["SERVICE"],
        checks.iter().map(row),
    )
}
