//! `konsulctl kv forget`: removes old values from the history, for example secrets.

use super::{history::no_history_message, key::Key};
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    keys::prefix::check_prefix,
    terminal::prompt::YesArg,
};
use anyhow::{bail, ensure};
use konsul_api::history::History;

/// `konsulctl kv forget`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The current values stay. Backups and the log keep their copies until they expire.\n\n\
    Examples:\n  konsulctl kv forget app/password\n  konsulctl kv forget vault/ --recurse --always\n  \
    konsulctl kv forget vault/ --recurse --always=false   # keep old values again")]
pub(crate) struct ForgetArgs {
    /// The key; with --recurse a prefix
    #[arg(required_unless_present = "all", value_parser = Key::parser())]
    key: Option<Key>,
    /// Forget the old values of every key under the prefix, which ends with a slash
    #[arg(long)]
    recurse: bool,
    /// Forget the old values of every key of the cluster
    #[arg(long)]
    all: bool,
    /// Also stop recording old values; `false` resumes recording and deletes nothing
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    always: Option<bool>,
    #[command(flatten)]
    confirmation: YesArg,
}

/// Removes the old values of a key or a tree. With `--always=false`, it resumes their recording instead, and checks that this has worked.
pub(super) async fn run(args: &ForgetArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = &args.key.clone().unwrap_or_default();
    match (args.all, key.is_empty()) {
        (true, false) => return Err(usage_error("--all needs no key; use one of them")),
        (false, true) => return Err(usage_error("the key is empty; use --all for all keys")),
        (true, true) | (false, false) => {}
    }
    let is_tree = args.recurse || args.all;
    if is_tree {
        check_prefix(key)?;
    }
    let is_like_prefix = !is_tree && key.as_ref().ends_with(b"/");
    // A key without a history is probably a typing error, and the old values of the intended key would stay. But `--always` may exclude a
    // key before it exists.
    let may_lack_history = args.all || (args.always.is_some() && !is_like_prefix);
    if !may_lack_history && fetch_newest_change(key, is_tree, context).await?.changes.is_empty() {
        let hint = if is_like_prefix { "; to name all keys that start with it, add --recurse" } else { "" };
        bail!("{}{hint}", no_history_message(key));
    }
    let subject = if args.all { "all keys".to_owned() } else { key.to_string() };
    let resumes_recording = args.always == Some(false);
    if !resumes_recording {
        let question = format!("Remove the old values of {subject}? `konsulctl kv undo` cannot bring them back.");
        args.confirmation.confirm(&question, context.output)?;
    }
    forget_old_values(key, is_tree, args.always, context).await?;
    if !resumes_recording {
        return context.output.print_result(&true, || format!("forgot the old values: {subject}"));
    }
    if let Some(why_not) = fetch_newest_change(key, is_tree, context).await?.why_not {
        bail!("no old values are kept of {subject}: {why_not}");
    }
    context.output.print_result(&true, || format!("old values are kept again: {subject}"))
}

/// Returns the newest change of a key, or of all keys under a prefix, and whether old values are kept.
pub(super) async fn fetch_newest_change(key: &Key, is_tree: bool, context: &Context) -> anyhow::Result<History> {
    let path = Path::history(key).with_flag("recurse", is_tree).with_param("limit", "1");
    Ok(context.client.get(path).await?)
}

/// Removes the old values of a key, or of all keys under a prefix. `always` sets whether new ones are kept.
pub(super) async fn forget_old_values(
    key: &Key,
    is_tree: bool,
    always: Option<bool>,
    context: &Context,
) -> anyhow::Result<()> {
    let path = Path::history(key).with_flag("recurse", is_tree).with_optional_param("always", always);
    let forgotten: bool = context.client.send_for_json(&ApiRequest::delete(path)).await?;
    ensure!(forgotten, "the old values were not removed");
    Ok(())
}
