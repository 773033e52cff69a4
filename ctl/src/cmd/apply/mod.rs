//! `konsulctl diff` and `konsulctl apply`: the configuration of the cluster lies in a directory.

mod show;

use crate::{
    apply::{
        Differences, cluster,
        directory::{ConfigDirectory, UnappliableFile},
        find_differences, init, is_retryable,
        plan::{ApplyStep, StepId},
        read_directory,
    },
    client::ClientError,
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    output::{StdoutClosed, count_with_noun},
    terminal::prompt,
};
use anyhow::{Context as _, bail};
use konsul_api::{number::to_u64, text};
use show::StepStyle;
use std::{collections::HashSet, path::PathBuf, time::Duration};
use tokio::time::{self as clock, Instant};

/// How long steps are tried again while the cluster has no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// `konsulctl diff`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The directory holds keys as files such as kv/app/color, policies such as acl/policies/web.hcl, and \
                  roles such as acl/roles/web.json. Its file konsul-apply.toml names the prefixes that it owns, and the keys to \
                  ignore.\n\n\
                  Exit codes: 0 no difference, 1 a difference, 2 a file is invalid or the cluster cannot be read, 10 \
                  no leader\n\n\
                  Examples:\n  \
                  konsulctl diff config"
)]
pub(crate) struct DiffArgs {
    /// Directory with the configuration
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Do not print the values of keys, for example in the log of a CI job
    #[arg(long)]
    hide_values: bool,
    /// Read kv as 0.3.0 did: files such as README and *.bak are keys, and text is not converted to UTF-8
    #[arg(long)]
    literal: bool,
}

/// `konsulctl apply`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Shows the changes, asks for confirmation, and applies them. A key that another client changes meanwhile is not \
                  overwritten: the command shows the new difference and asks again.\n\n\
                  Exit codes: 0 done (any remaining differences are counted in the output), 1 failed or not confirmed, 2 wrong \
                  usage, an invalid file, or most keys would be deleted without --prune=all, 3 with --yes: another \
                  client changed a key meanwhile, 10 no leader\n\n\
                  Examples:\n  \
                  konsulctl apply --init app/ config   # begin: write the keys below app/ into the directory\n  \
                  konsulctl apply config\n  \
                  konsulctl apply config --yes --prune"
)]
pub(crate) struct ApplyArgs {
    /// Directory with the configuration
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Write the keys with this prefix into the directory, and change nothing in the cluster
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["prune", "yes", "hide_values"])]
    init: Option<String>,
    /// With --init: leave this key and those below it alone, now and later. `*` stands for any text. May be repeated
    #[arg(long, value_name = "KEY", requires = "init", conflicts_with_all = ["prune", "yes", "hide_values"])]
    ignore: Vec<String>,
    /// Also delete keys under the managed prefixes that are not in the directory. With `all`, even if that is most of them
    #[arg(long, value_name = "all", num_args = 0..=1, require_equals = true, default_missing_value = "some")]
    prune: Option<PruneLimit>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Do not print the values of keys, for example in the log of a CI job
    #[arg(long)]
    hide_values: bool,
    /// Read kv as 0.3.0 did: files such as README and *.bak are keys, and text is not converted to UTF-8
    #[arg(long, conflicts_with = "init")]
    literal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum PruneLimit {
    /// At most half of the keys of each prefix
    Some,
    All,
}

pub(crate) async fn run_diff(diff: &DiffArgs, context: &Context) -> anyhow::Result<Exit> {
    show_differences(diff, context).await.map_err(|error| {
        let has_own_code = error.is::<ExitError>() || error.is::<StdoutClosed>();
        let is_leaderless = error.chain().filter_map(|cause| cause.downcast_ref()).any(ClientError::is_leaderless);
        // As with diff(1), code 1 is a difference.
        if has_own_code || is_leaderless { error } else { ExitError::with_code(Exit::Usage, format!("{error:#}")) }
    })
}

async fn show_differences(diff: &DiffArgs, context: &Context) -> anyhow::Result<Exit> {
    let directory = read_directory(&diff.directory, diff.literal, context).await?;
    let Differences { steps, unappliable_files } = find_differences(&directory, context).await?;
    let style = StepStyle { will_be_applied: false, hides_values: diff.hide_values };
    let printed = show::print_steps(&steps, style, context).await;
    match printed.and_then(|()| show::print_skipped(&unappliable_files, context)) {
        // A closed pipe does not change the exit code.
        Err(error) if error.is::<StdoutClosed>() => {}
        printed => printed?,
    }
    if !steps.is_empty() || !unappliable_files.is_empty() {
        return Ok(Exit::Failed);
    }
    context.output.note(&format!("no difference in {}", directory.describe_scope()));
    Ok(Exit::Done)
}

/// What `apply` has shown and done so far.
#[derive(Debug, Default)]
struct ApplyProgress {
    shown_steps: HashSet<StepId>,
    /// The number of changes that were made.
    applied_count: usize,
    /// The number of differences that stay: keys that are locked, or would only be deleted with `--prune`, and files that are left
    /// out.
    remaining_differences: usize,
    unappliable_files: Vec<UnappliableFile>,
}

impl ApplyProgress {
    fn describe(&self) -> String {
        let made = count_with_noun(to_u64(self.applied_count), "change");
        if self.applied_count == 0 {
            "nothing was changed".to_owned()
        } else {
            format!("{made} made, the rest was not")
        }
    }
}

/// Applies the directory, or with `--init` writes it. The comparison is repeated after a concurrent change, and for a limited time
/// while the cluster does not answer.
pub(crate) async fn run(apply: &ApplyArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(prefix) = &apply.init {
        let count = init::run(&apply.directory, prefix, &apply.ignore, context).await?;
        let shown = format!("{} written to {}", count_with_noun(count, "key"), apply.directory.display());
        return context.output.print_result(&serde_json::json!({ "keys": count }), || shown);
    }
    let directory = read_directory(&apply.directory, apply.literal, context).await?;
    let mut progress = ApplyProgress::default();
    let mut outage_deadline = None;
    loop {
        match Box::pin(try_apply(apply, &directory, &mut progress, context)).await {
            Ok(true) => break,
            // Another client has changed something, so the cluster answers.
            Ok(false) => outage_deadline = None,
            // Each step names the wanted state, so the next plan contains what is still missing.
            Err(error) if !progress.shown_steps.is_empty() && is_retryable(&error) => {
                let deadline = *outage_deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
                if Instant::now() > deadline {
                    return Err(error.context(format!("{}; run this again to continue", progress.describe())));
                }
                context.output.print_wait_notice("the cluster does not answer; trying again");
                clock::sleep(RETRY_DELAY).await;
            }
            Err(error) if progress.applied_count > 0 => return Err(error.context(progress.describe())),
            Err(error) => return Err(error),
        }
    }
    print_summary(&progress, context)
}

/// Prints the skipped files, and the number of differences that remain after a successful `apply`.
fn print_summary(progress: &ApplyProgress, context: &Context) -> anyhow::Result<Exit> {
    show::print_skipped(&progress.unappliable_files, context)?;
    let ApplyProgress { applied_count, remaining_differences, .. } = *progress;
    let done =
        serde_json::json!({ "changed": applied_count > 0, "changes": applied_count, "left": remaining_differences });
    let same = "the cluster matches the directory";
    context.output.print_step_result("apply", &done, || match remaining_differences {
        0 => same.to_owned(),
        remaining_differences => format!(
            "{same}, except {} that `konsulctl diff` shows",
            count_with_noun(to_u64(remaining_differences), "difference")
        ),
    })?;
    Ok(Exit::Done)
}

/// Compares the directory with the cluster, asks about differences that were not shown before, and writes them. Returns `false` if another
/// client changed something meanwhile.
async fn try_apply(
    apply: &ApplyArgs,
    directory: &ConfigDirectory,
    progress: &mut ApplyProgress,
    context: &Context,
) -> anyhow::Result<bool> {
    let Differences { mut steps, unappliable_files } = find_differences(directory, context).await?;
    let difference_count = steps.len();
    steps.retain(|step| step.conflicting_lock().is_none());
    if apply.prune.is_none() {
        steps.retain(|step| !matches!(step, ApplyStep::Delete { .. }));
    }
    progress.remaining_differences = difference_count - steps.len() + unappliable_files.len();
    progress.unappliable_files = unappliable_files;
    if steps.is_empty() {
        return Ok(true);
    }
    if apply.prune != Some(PruneLimit::All) {
        refuse_mass_deletion(&steps, directory)?;
    }
    let new: Vec<ApplyStep> = steps.iter().filter(|step| !progress.shown_steps.contains(&step.id())).cloned().collect();
    if !new.is_empty() {
        confirm_new_steps(apply, &new, steps.len(), progress, context).await?;
        progress.shown_steps.extend(new.iter().map(ApplyStep::id));
    }
    let _busy = context.output.spinner(format!("making {}", count_with_noun(to_u64(steps.len()), "change")));
    cluster::apply_steps(steps, &mut progress.applied_count, context).await
}

fn refuse_mass_deletion(steps: &[ApplyStep], directory: &ConfigDirectory) -> anyhow::Result<()> {
    let Some(step) = steps.iter().find(|step| matches!(step, ApplyStep::Delete { is_mass_deletion: true, .. })) else {
        return Ok(());
    };
    let (_kind, key) = step.kind_and_name();
    let place = match directory.scope.owning_prefix(key).unwrap_or_default() {
        "" => "of the cluster".to_owned(),
        prefix => format!("below {prefix}"),
    };
    Err(usage_error(format!("this would delete more than half of the keys {place}; --prune=all confirms that")))
}

/// Shows the steps that the user has not seen yet, and fails unless they are permitted and confirmed. `step_count` also includes
/// the steps that were shown before.
async fn confirm_new_steps(
    apply: &ApplyArgs,
    new: &[ApplyStep],
    step_count: usize,
    progress: &ApplyProgress,
    context: &Context,
) -> anyhow::Result<()> {
    let is_repeated = !progress.shown_steps.is_empty();
    if apply.yes && is_repeated {
        return Err(concurrent_change_error(new, progress));
    }
    let style = StepStyle { will_be_applied: true, hides_values: apply.hide_values };
    match show::print_steps(new, style, context).await {
        // With --yes, the changes are confirmed even if the reader has closed the pipe.
        Err(error) if apply.yes && error.is::<StdoutClosed>() => {}
        printed => printed?,
    }
    let allowed = cluster::check_permissions(new, context).await;
    // If changes were already made, the caller adds their number to the error instead.
    if progress.applied_count == 0 {
        allowed.context("nothing was changed")?;
    } else {
        allowed?;
    }
    let changes = count_with_noun(to_u64(step_count), "change");
    let prompt = match step_count - new.len() {
        0 => format!("Make {changes}?"),
        before => format!("Other clients changed these meanwhile. Make {changes}, {before} of them as shown before?"),
    };
    if !apply.yes && !prompt::ask_confirmation(&prompt, "use --yes to confirm the changes", context.output)? {
        bail!(progress.describe());
    }
    Ok(())
}

fn concurrent_change_error(steps: &[ApplyStep], progress: &ApplyProgress) -> anyhow::Error {
    let names = steps.iter().map(ApplyStep::kind_and_name).map(|(_kind, name)| text::escape_single_line(name));
    let names = names.collect::<Vec<_>>().join(", ");
    let made = progress.describe();
    precondition_error(format!("another client changed this meanwhile, so it was not overwritten: {names}; {made}"))
}
