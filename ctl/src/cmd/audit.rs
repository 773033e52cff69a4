//! `konsulctl audit`: prints the changes of the cluster, with the client that made each.

use crate::{
    client::{is_transient, path::Path},
    context::Context,
    exit::Exit,
    host::interrupt,
    output::{self, Cell},
};
use konsul_api::audit::AuditRow;
use std::time::Duration;
use tokio::time;

/// Interval between requests for new rows: the audit grows by a few rows per second at most.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Rows per request while following.
const PAGE_ROWS: u32 = 1_000;

/// `konsulctl audit`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster keeps the newest 10,000 entries. For older events, see the journal of each node.\n\n\
                        Examples:\n  konsulctl audit\n  konsulctl audit --limit 1000 --json\n  \
                        konsulctl audit --follow"
)]
pub(crate) struct AuditArgs {
    /// Show at most this many of the newest entries
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Keep printing new entries until Ctrl-C; with --json one object per line
    #[arg(long, short)]
    follow: bool,
}

pub(crate) async fn run(args: &AuditArgs, context: &Context) -> anyhow::Result<Exit> {
    if !args.follow {
        let rows = fetch_rows(args.limit, None, context).await?;
        return context.output.print_list(&rows, "the audit is empty", || {
            let columns = ["TIME", "EVENT", "WHO", "FROM", "WHAT", "OUTCOME", "NODE"];
            output::table(&columns, rows.iter().map(|row| row_cells(row).map(Cell::new).into()))
        });
    }
    interrupt::succeed_on_ctrl_c(Box::pin(follow(args.limit, context))).await
}

async fn fetch_rows(limit: u32, after: Option<&str>, context: &Context) -> anyhow::Result<Vec<AuditRow>> {
    let path = Path::new("/v1/cluster/audit").with_param("limit", &limit).with_optional_param("after", after);
    Ok(context.client.get(path).await?)
}

/// Prints each row once, in order. After a failure it prints a note and retries.
async fn follow(limit: u32, context: &Context) -> anyhow::Result<Exit> {
    let mut rows = fetch_rows(limit, None, context).await?;
    // This id is before the first row: the audit of a new cluster may be empty.
    let mut last = "0.0".to_owned();
    loop {
        for row in &rows {
            if context.output.is_json() {
                context.output.print_json_line(row)?;
            } else {
                context.output.print_line(row_cells(row).join("  "))?;
            }
            last.clone_from(&row.id);
        }
        // After a full page, the next one is requested at once.
        if rows.len() < usize::try_from(PAGE_ROWS).unwrap_or(usize::MAX) {
            time::sleep(POLL_INTERVAL).await;
        }
        rows = match fetch_rows(PAGE_ROWS, Some(&last), context).await {
            Ok(rows) => rows,
            Err(e) if is_transient(&e) => {
                context.output.note(&format!("audit: {e:#}; trying again"));
                Vec::new()
            }
            Err(e) => return Err(e),
        };
    }
}

/// Returns the cells of a row. Empty ones become a dash, and control characters are replaced, because clients chose the text.
fn row_cells(row: &AuditRow) -> [String; 7] {
    [&row.time, &row.event, &row.who, &row.from, &row.what, &row.outcome, &row.node].map(|text| {
        let shown: String = text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect();
        if shown.is_empty() { "-".to_owned() } else { shown }
    })
}
