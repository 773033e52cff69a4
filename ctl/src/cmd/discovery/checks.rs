//! `konsulctl checks`: health checks, of everything or in one state.

use super::{WatchFlag, decode_or_default, output_summary, status_cell};
use crate::{
    context::Context,
    exit::Exit,
    feed::Body,
    output::{self, ApiName},
    path::Path,
};
use clap::ValueEnum;
use konsul_api::catalog::Check;
use serde::Serialize;

/// `konsulctl checks`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl checks\n  konsulctl checks --state critical\n  \
    konsulctl checks --state critical --watch")]
pub(crate) struct Checks {
    /// Only checks in this state
    #[arg(long, value_name = "STATE", default_value = "any")]
    state: State,
    #[command(flatten)]
    watched: WatchFlag,
}

/// The status of a check.
#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    Any,
    Passing,
    Warning,
    Critical,
}

impl State {
    /// Returns the query for the checks in this state.
    pub(crate) fn path(self) -> Path {
        Path::new(&format!("/v1/health/state/{}", ApiName(self)))
    }
}

pub(crate) async fn run(args: &Checks, context: &Context) -> anyhow::Result<Exit> {
    let show = |bodies: &[Body]| {
        let checks: Vec<Check> = decode_or_default(&bodies[0])?;
        context.output.print_list(&checks, "no such checks", || checks_table(&checks))
    };
    args.watched.show_once_or_watch(vec![args.state.path()], context, show).await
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
