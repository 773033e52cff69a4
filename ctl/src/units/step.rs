//! The steps of a plan. Each can be repeated.

use super::{await_result::Goal, files::OwnFile, request::Host, systemd::journal_of};
use crate::{file, host::program};
use anyhow::anyhow;
use std::{fs, path::PathBuf};

/// A change of the host, or a wait for its effect.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Write(OwnFile),
    Remove(PathBuf),
    /// Runs `systemctl` with these arguments, of which a unit is the last.
    Systemctl(Vec<String>),
    Await(Goal),
}

impl Step {
    pub(super) fn systemctl(arguments: &[&str]) -> Step {
        Step::Systemctl(arguments.iter().map(|argument| (*argument).to_owned()).collect())
    }

    /// Returns what the step changes, or `None` if it only waits.
    pub(crate) fn change(&self) -> Option<String> {
        match self {
            Step::Write(file) => Some(format!("write {}", file.path.display())),
            Step::Remove(path) => Some(format!("remove {}", path.display())),
            Step::Systemctl(arguments) => Some(format!("systemctl {}", arguments.join(" "))),
            Step::Await(_) => None,
        }
    }

    /// Returns what a wait has observed.
    pub(crate) async fn run(&self, host: &Host) -> anyhow::Result<Option<String>> {
        match self {
            Step::Write(file) => file.write()?,
            Step::Remove(path) => {
                file::remove_if_exists(path)?;
                let directory = file::parent_dir(path);
                if directory.extension().is_some_and(|end| end == "d") && directory != host.services_dir {
                    // This fails if the unit has other drop-ins.
                    drop(fs::remove_dir(directory));
                }
            }
            Step::Systemctl(arguments) => {
                let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
                if let Err(error) = program::run_async("systemctl", &arguments).await {
                    let unit = arguments.last().filter(|last| last.contains('.'));
                    return Err(anyhow!("{error:#}{}", unit.map(|unit| journal_of(unit)).unwrap_or_default()));
                }
            }
            Step::Await(goal) => return Box::pin(goal.reach(host)).await.map(Some),
        }
        Ok(None)
    }
}
