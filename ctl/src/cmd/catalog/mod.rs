//! Tables of the catalog: services, hosts and checks, and events that clients send each other.

pub(crate) mod checks;
pub(crate) mod events;
pub(crate) mod grants;
mod import;
pub(crate) mod nodes;
pub(crate) mod registration;
pub(crate) mod services;

pub(super) use checks::StatusFilter;
pub(super) use services::instances_path;

use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    feed::{ChangeFeed, OptionalBody, decode_or_default},
    host::interrupt,
    output::{self, Cell},
};
use konsul_api::catalog::Check;
use serde::de::IgnoredAny;
use std::io::{self, IsTerminal as _};

/// Clears the screen and moves the cursor to the upper left corner.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// `--watch`, of every table.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WatchFlag {
    /// Print it again after each change, until Ctrl-C
    #[arg(long)]
    watch: bool,
}

impl WatchFlag {
    /// Prints what `show` makes of the responses: once, or again after each change.
    async fn show_once_or_watch(
        self,
        paths: Vec<Path>,
        context: &Context,
        show: impl Fn(&[OptionalBody]) -> anyhow::Result<Exit>,
    ) -> anyhow::Result<Exit> {
        let mut feed = ChangeFeed::new(paths, context);
        let shown = show(&feed.read().await?)?;
        if !self.watch {
            return Ok(shown);
        }
        let follow = async {
            loop {
                feed.changed().await?;
                let bodies = feed.read_with_retry().await?;
                if io::stdout().is_terminal() && !context.output.is_json() {
                    context.output.print_raw(CLEAR_SCREEN)?;
                }
                show(&bodies)?;
            }
        };
        interrupt::succeed_on_ctrl_c(Box::pin(follow)).await
    }
}

/// Returns the name to show in detail, or `None` for all. `list` means all, as in `konsulctl services list`, unless something has that
/// name.
async fn name_unless_list_keyword<'a>(
    name: Option<&'a String>,
    path: impl FnOnce(&String) -> Path,
    context: &Context,
) -> anyhow::Result<Option<&'a String>> {
    let Some(name) = name else { return Ok(None) };
    if name != "list" {
        return Ok(Some(name));
    }
    let named_list: Vec<IgnoredAny> = context.client.get(path(name)).await?;
    Ok(if named_list.is_empty() { None } else { Some(name) })
}

/// Returns a cell with `passing`, `warning` or `critical`.
fn status_cell(status: &str) -> Cell {
    if status == "passing" { Cell::new(status) } else { output::problem_cell(status) }
}

/// Returns a cell with the number of failing instances.
fn failing_count_cell(count: u64) -> Cell {
    if count == 0 { Cell::new(count) } else { output::problem_cell(count.to_string()) }
}

/// Returns the worst of several checks, or `None` if all are passing or there are none.
fn worst_failing_check(checks: &[Check]) -> Option<&Check> {
    let by_status = |status: &str| checks.iter().find(|check| check.status == status);
    by_status("critical").or_else(|| by_status("warning"))
}

/// Returns the first line of a check's output, shortened to fit into a table.
fn output_summary(check: &Check) -> String {
    let text = konsul_api::unit_report::text_of(&check.output);
    output::shorten_for_cell(text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default())
}

/// Returns address and port, as far as they are set.
fn format_address(address: &str, port: u16) -> String {
    match port {
        0 => address.to_owned(),
        port if address.contains(':') => format!("[{address}]:{port}"),
        port => format!("{address}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_output_is_summarized_by_its_first_non_blank_line() {
        let check = |output: &str| Check { output: output.to_owned(), ..Check::default() };
        assert_eq!(output_summary(&check("\n  \nHTTP 500\nmore")), "HTTP 500");
        assert_eq!(output_summary(&check(&"x".repeat(61))), format!("{}…", "x".repeat(60)));
        assert_eq!(output_summary(&check("a\u{1b}[31m")), "a\\u{1b}[31m");
    }

    #[test]
    fn the_port_of_an_ipv6_address_is_recognized() {
        for (address, port, shown) in [("10.0.0.1", 80, "10.0.0.1:80"), ("::1", 80, "[::1]:80"), ("web", 0, "web")] {
            assert_eq!(format_address(address, port), shown);
        }
    }
}
