//! Prompts for a user at the terminal.

use crate::{context::Context, exit::usage_error, file, output::Output};
use anyhow::Context as _;
use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    process::Command,
};

/// Returns whether there is a user who can answer a question.
pub(crate) fn is_interactive(output: Output) -> bool {
    io::stdin().is_terminal() && !output.is_json()
}

/// Returns whether the user confirms the question. Without a terminal or with --json, returns the usage error `refusal`, which names the
/// option that replaces the reply.
pub(crate) fn ask_confirmation(question: &str, refusal: &str, output: Output) -> anyhow::Result<bool> {
    if !is_interactive(output) {
        return Err(usage_error(refusal));
    }
    let reply = read_line(&format!("{question} [y/N] "), output)?;
    Ok(matches!(reply.trim(), "y" | "Y" | "yes"))
}

/// Asks before an irreversible step that scripts take without an option. Returns an error if the user declines.
pub(crate) fn confirm_at_terminal(question: &str, output: Output) -> anyhow::Result<()> {
    // A script that was started from a terminal inherits its input, but usually captures or logs the output.
    if is_interactive(output) && io::stdout().is_terminal() && !ask_confirmation(question, "", output)? {
        anyhow::bail!("not confirmed; nothing was changed");
    }
    Ok(())
}

/// The option of a command that destroys something for good.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct YesArg {
    /// Do not ask for confirmation on a terminal
    #[arg(long)]
    pub(crate) yes: bool,
}

impl YesArg {
    /// Asks like [`confirm_at_terminal`], unless the option is given.
    pub(crate) fn confirm(self, question: &str, output: Output) -> anyhow::Result<()> {
        if self.yes { Ok(()) } else { confirm_at_terminal(question, output) }
    }
}

/// Reads one line from the terminal.
pub(crate) fn read_line(question: &str, output: Output) -> anyhow::Result<String> {
    output.prompt(question)?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply).context("read the reply from the terminal")?;
    Ok(reply)
}

/// Reads one line that the terminal does not show.
pub(crate) fn read_hidden_line(question: &str, output: Output) -> anyhow::Result<String> {
    let stty = |setting: &str| Command::new("stty").arg(setting).status().context("run stty to hide the input");
    stty("-echo")?;
    let line = read_line(question, output);
    stty("echo")?;
    output.prompt("\n")?;
    Ok(line?.trim().to_owned())
}

/// Reads a token. Tokens from a file or standard input appear neither in the process list nor in the shell history or the log of sudo.
pub(crate) fn read_token(
    given: Option<String>,
    token_file: Option<PathBuf>,
    context: &Context,
) -> anyhow::Result<String> {
    if let Some(path) = token_file {
        return file::read_any_encoding(&path).with_context(|| format!("read the token from {}", path.display()));
    }
    match given {
        Some(token) if token != "-" => Ok(token),
        Some(_) | None if io::stdin().is_terminal() => read_line("Paste the token: ", context.output),
        Some(_) | None => file::read_text("-").context("read the token from standard input"),
    }
}
