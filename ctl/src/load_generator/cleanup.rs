//! Restores the cluster at the end of a run: removes the keys that the run wrote.

use super::{
    bulk_load::{self, BulkMethod},
    closed_loop::{self, RunPlan},
    data::Dataset,
};
use crate::{
    client::{ClientError, path::Path},
    context::Context,
};
use indicatif::ProgressBar;

/// Number of clients that remove keys.
const CLEANUP_CLIENT_COUNT: usize = 16;

/// Warns if the cluster holds other data. Returns whether the keys of the run are to be removed, because the run creates all of them.
pub(crate) async fn should_remove_keys(data: &Dataset, keep: bool, context: &Context) -> Result<bool, ClientError> {
    let top = list_keys("", "/", context).await?;
    let top_of_run = data.prefix.split_inclusive('/').next().unwrap_or_default();
    if top.iter().any(|key| key != top_of_run) {
        context.output.note("Warning: this cluster holds data; its clients wait longer while it is measured.");
    }
    if keep {
        return Ok(false);
    }
    if has_benchmark_keys(data, context).await? {
        let prefix = &data.prefix;
        context.output.note(&format!("Keys of an earlier run exist below {prefix}: they are used, and not removed."));
        return Ok(false);
    }
    Ok(true)
}

/// Returns whether there are keys that a run could have written.
async fn has_benchmark_keys(data: &Dataset, context: &Context) -> Result<bool, ClientError> {
    // The names end with digits. Listed with the separator 0, a million names become a few lines.
    let numbered = |key: &String| key.strip_prefix(&data.prefix).is_some_and(|rest| rest.starts_with(char::is_numeric));
    Ok(list_keys(&data.prefix, "0", context).await?.iter().any(numbered))
}

/// Lists the keys under a prefix, cut after the separator.
async fn list_keys(prefix: &str, separator: &str, context: &Context) -> Result<Vec<String>, ClientError> {
    // A stale read is enough: these keys have existed for a while.
    let path = Path::kv(prefix).with_flag("keys", true).with_param("separator", separator).with_flag("stale", true);
    context.client.list(path).await
}

/// Removes every key of the run, by name. A key that cannot be removed is reported, and the measurement stays valid.
pub(crate) async fn remove_keys(plan: &RunPlan, data: &Dataset, context: &Context) {
    let removed = async {
        // If nothing was written, for example without a leader, there is nothing to remove.
        if !has_benchmark_keys(data, context).await? {
            return Ok(());
        }
        let links = closed_loop::connect_clients(plan, CLEANUP_CLIENT_COUNT).await?;
        bulk_load::run(links, data, BulkMethod::Delete, &ProgressBar::hidden()).await
    };
    if let Err(error) = removed.await {
        let prefix = &data.prefix;
        context.output.note(&format!("The keys below {prefix} were not removed: {error:#}"));
    }
}
