//! Asks systemd about a unit.

use crate::host::program;
use anyhow::Context as _;
use std::{collections::BTreeMap, fs, path::PathBuf};

const PROPERTIES: &str = "Id,LoadState,LoadError,ActiveState,SubState,Result,Job,StatusText,UnitFileState,Transient,\
    FragmentPath,DropInPaths,Type,RemainAfterExit,User,DynamicUser,ProtectHome,PrivateTmp,CanReload,Restart,TimeoutStartUSec,\
    MainPID,ExecStart,ConsistsOf,TriggeredBy,WantedBy,RequiredBy,Unit,Requires,Wants,BindsTo,TimersCalendar,NextElapseUSecRealtime";
/// How many lines of the journal explain a failure.
const JOURNAL_LINES: &str = "8";

/// The properties of a unit at one time.
#[derive(Debug)]
pub(super) struct Unit {
    properties: BTreeMap<String, String>,
}

/// One of the files that define a unit.
#[derive(Debug)]
pub(super) struct UnitFile {
    pub(super) path: PathBuf,
    pub(super) is_drop_in: bool,
    pub(super) text: String,
}

impl Unit {
    /// systemd resolves an alias, and also describes a unit that does not exist.
    pub(super) fn show(name: &str) -> anyhow::Result<Unit> {
        Ok(Unit::parse(&program::run("systemctl", &["show", "--property", PROPERTIES, "--", name])?))
    }

    /// Joins the values of a property that has several lines.
    pub(super) fn parse(shown: &str) -> Unit {
        let mut properties = BTreeMap::<String, String>::new();
        for (name, value) in shown.lines().filter_map(|line| line.split_once('=')) {
            let known = properties.entry(name.to_owned()).or_default();
            *known = format!("{known} {value}").trim().to_owned();
        }
        Unit { properties }
    }

    /// Returns an empty text for a property that is not set.
    pub(super) fn get(&self, property: &str) -> &str {
        self.properties.get(property).map_or("", String::as_str)
    }

    pub(super) fn words(&self, property: &str) -> impl Iterator<Item = &str> {
        self.get(property).split_whitespace()
    }

    pub(super) fn is(&self, property: &str) -> bool {
        self.get(property) == "yes"
    }

    pub(super) fn id(&self) -> &str {
        self.get("Id")
    }

    /// Returns the name without `.service` or `.timer`.
    pub(super) fn stem(&self) -> &str {
        self.id().rsplit_once('.').map_or_else(|| self.id(), |(stem, _)| stem)
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.get("ActiveState"), "active" | "reloading")
    }

    pub(super) fn is_active_or_starting(&self) -> bool {
        self.is_active() || self.get("ActiveState") == "activating"
    }

    /// Returns whether its last start or run has failed, also if systemd is about to try again.
    pub(super) fn has_failed(&self) -> bool {
        let has_ended = self.get("ActiveState") == "failed" || self.get("SubState") == "auto-restart";
        has_ended && self.get("Job").is_empty()
    }

    /// Returns its files, in the order in which systemd applies them.
    pub(super) fn files(&self) -> anyhow::Result<Vec<UnitFile>> {
        let fragment = self.words("FragmentPath").map(|path| (path, false));
        let drop_ins = self.words("DropInPaths").map(|path| (path, true));
        let mut files = Vec::new();
        for (path, is_drop_in) in fragment.chain(drop_ins) {
            let bytes = match fs::read(path) {
                // systemd lists a deleted file until its next reload.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                read => read.with_context(|| format!("read {path}"))?,
            };
            files.push(UnitFile { path: path.into(), is_drop_in, text: String::from_utf8_lossy(&bytes).into_owned() });
        }
        Ok(files)
    }
}

impl UnitFile {
    /// Returns whether systemd applies this file after a drop-in with that name.
    pub(super) fn comes_after(&self, drop_in: &str) -> bool {
        self.is_drop_in && self.path.file_name().is_some_and(|name| name > drop_in)
    }

    /// Returns the names and values of a section as they are written. `systemctl show` has lost their quotes and specifiers.
    pub(super) fn assignments(&self, section: &str) -> Vec<(String, String)> {
        let mut assignments = Vec::new();
        let mut is_in_section = false;
        let mut line = String::new();
        for part in self.text.lines().map(str::trim).filter(|part| !part.starts_with(['#', ';'])) {
            line.push_str(part);
            if part.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1 {
                line.pop();
                line.push(' ');
                continue;
            }
            if let Some(header) = line.strip_prefix('[') {
                is_in_section = header.strip_suffix(']') == Some(section);
            } else if is_in_section && let Some((name, value)) = line.split_once('=') {
                assignments.push((name.trim().to_owned(), value.trim().to_owned()));
            }
            line.clear();
        }
        assignments
    }
}

/// Returns the last lines that a unit has logged, to end a message.
pub(super) fn journal_of(unit: &str) -> String {
    let arguments = ["--quiet", "--no-pager", "--output", "cat", "--lines", JOURNAL_LINES, "--unit", unit];
    match program::run("journalctl", &arguments) {
        Ok(lines) if lines.trim().is_empty() => String::new(),
        Ok(lines) => format!("\nThe journal of {unit} ends with:\n  {}", lines.trim().replace('\n', "\n  ")),
        Err(error) => format!("\nIts journal cannot be read: {error:#}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_keep_their_text_across_continuations_and_comments() {
        let text =
            "[Unit]\nExecStop=other\n[Service]\n ExecStop = -kill \\\n# note\n  \"%i\" $MAINPID\n;ExecStop=no\nUser=\n";
        let file = UnitFile { path: "a.service".into(), is_drop_in: false, text: text.to_owned() };
        let expected = [("ExecStop", "-kill  \"%i\" $MAINPID"), ("User", "")];
        assert_eq!(file.assignments("Service"), expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
