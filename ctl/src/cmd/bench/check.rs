//! `konsulctl bench check`: checks on every server that all acknowledged keys still exist.

use crate::{
    context::Context,
    exit::Exit,
    load_generator::{acked, check::find_missing_keys, data::ReadConsistency},
    output::{self, ApiNameCell},
};
use anyhow::bail;
use serde::Serialize;
use std::{path::PathBuf, time::Instant};

/// The number of missing keys that the result lists by name.
const LISTED_KEYS_MAX: usize = 10;

/// `konsulctl bench check`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 0 if every server has every key, 1 if one is missing or could not be read.\n\n\
    Examples:\n  konsulctl bench put --acked acked.txt --duration 30s\n  konsulctl bench check --acked acked.txt")]
pub(crate) struct CheckArgs {
    /// File with the keys, written by `bench put --acked`
    #[arg(long, value_name = "FILE")]
    acked: PathBuf,
    /// Consistency of the reads
    #[arg(long, value_enum, default_value_t = ReadConsistency::Strong)]
    mode: ReadConsistency,
    /// Number of clients, each with one request at a time
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
}

/// The result, as `--json` prints it.
#[derive(Debug, Serialize)]
struct CheckReport {
    op: &'static str,
    mode: ReadConsistency,
    keys: usize,
    seconds: f64,
    /// Missing keys, summed over all servers.
    missing: usize,
    /// The first missing keys.
    missing_keys: Vec<String>,
    servers: Vec<MissingKeyCount>,
}

#[derive(Debug, Serialize)]
struct MissingKeyCount {
    server: String,
    missing: usize,
}

pub(super) async fn run(args: &CheckArgs, context: &Context) -> anyhow::Result<Exit> {
    let keys = acked::read_keys(&args.acked)?;
    if keys.is_empty() {
        bail!("{} contains no keys: nothing was acknowledged, so nothing can be checked", args.acked.display());
    }
    let begin = Instant::now();
    let mut checked = CheckReport {
        op: "check",
        mode: args.mode,
        keys: keys.len(),
        seconds: 0.0,
        missing: 0,
        missing_keys: Vec::new(),
        servers: Vec::new(),
    };
    for server in context.client.servers() {
        let missing = find_missing_keys(server, &keys, args.mode, args.clients, context.client.timeout()).await?;
        checked.missing += missing.len();
        checked.servers.push(MissingKeyCount { server: server.to_string(), missing: missing.len() });
        let room = LISTED_KEYS_MAX - checked.missing_keys.len();
        checked.missing_keys.extend(missing.into_iter().take(room).map(|at| keys[at].clone()));
    }
    checked.seconds = (begin.elapsed().as_secs_f64() * 1000.0).round() / 1000.0;
    context.output.print_result(&checked, || checked.describe())?;
    Ok(if checked.missing == 0 { Exit::Done } else { Exit::Failed })
}

impl CheckReport {
    fn describe(&self) -> String {
        let pairs = [
            (
                "Run",
                format!(
                    "check, {} reads of {} keys from each server, {} s",
                    ApiNameCell(self.mode),
                    self.keys,
                    self.seconds
                ),
            ),
            ("Missing", if self.missing == 0 { "none".to_owned() } else { self.missing.to_string() }),
        ];
        let named: Vec<String> = self.missing_keys.iter().map(|key| format!("  {key}\n")).collect();
        let rows = self.servers.iter().map(|s| output::row(&[&s.server, &s.missing]));
        format!(
            "{}\n{}\n{}",
            output::format_fields(&pairs),
            named.concat(),
            output::table(&["SERVER", "MISSING"], rows)
        )
    }
}
