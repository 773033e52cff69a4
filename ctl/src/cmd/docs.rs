//! Generated documentation of konsulctl: shell completions and man pages.

mod manual;

use crate::{context::Context, exit::Exit, terminal::complete};
use anyhow::Context as _;
use clap_complete::Shell;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// `konsulctl completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Completes commands and options, and the keys and nodes of the server in the command line.\n\n\
                        Examples:\n  source <(konsulctl completion bash)\n  \
                        konsulctl completion bash > /etc/bash_completion.d/konsulctl")]
pub(crate) struct CompletionArgs {
    /// The shell
    shell: Shell,
}

/// `konsulctl man`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl man /usr/share/man/man1")]
pub(crate) struct ManArgs {
    /// An existing directory
    dir: PathBuf,
}

pub(crate) fn run_completion(completion: &CompletionArgs, context: &Context) -> anyhow::Result<Exit> {
    context.output.print_raw(&complete::shell_script(completion.shell).context("generate the script")?)?;
    Ok(Exit::Done)
}

pub(crate) fn run_man(man: &ManArgs, whole: clap::Command, context: &Context) -> anyhow::Result<Exit> {
    let mut whole = whole.disable_help_subcommand(true);
    whole.build();
    write_pages(whole, &man.dir)?;
    context.output.note(&format!("man pages written to {}", man.dir.display()));
    Ok(Exit::Done)
}

/// Writes the man page of a command, and those of its subcommands.
fn write_pages(command: clap::Command, dir: &Path) -> anyhow::Result<()> {
    for below in command.get_subcommands() {
        write_pages(below.clone(), dir)?;
    }
    let path = dir.join(clap_mangen::Man::new(command.clone()).get_filename());
    let page = manual::render_page(command).with_context(|| format!("make {}", path.display()))?;
    #[expect(clippy::disallowed_methods, reason = "the same command makes it again")]
    fs::write(&path, page).with_context(|| format!("write {}", path.display()))
}
