//! Checks the form of the runbooks, and that a pasted block of a runbook or guide destroys nothing by surprise.

use super::{files_under, root};
use std::fs;

/// A command deletes or overwrites data, or cannot be undone, if it has all parts of one entry and is not a dry run.
const DESTRUCTIVE: &[&[&str]] = &[
    &["snapshot restore"],
    &["snapshot get", "--restore"],
    &["snapshot prune"],
    &["scripts/restore"],
    &["scripts/recovery"],
    &["recover run"],
    &["recover rejoin"],
    &["kv delete"],
    &["kv forget"],
    &["kv import"],
    &["kv undo"],
    &["konsulctl apply", "--prune"],
    &["konsulctl acl", " delete"],
    &["cluster leave"],
    &["cluster remove"],
    &["nodes remove"],
    &["deregister"],
    &["sessions end"],
    &["--compromised"],
    &["--delete-old"],
    &["upgrade finalize"],
    &["migrate back"],
    &["migrate cancel"],
    &["migrate finish"],
    &["migrate switch"],
    &["apt purge"],
    &["rm ", "/var/lib/konsul"],
    &["mv ", "/var/lib/konsul"],
    &["-delete", "/var/lib/konsul"],
];

/// A fenced block.
struct Block<'a> {
    kind: &'a str,
    lines: Vec<&'a str>,
}

impl Block<'_> {
    /// Returns the commands without prompts and comments. A pipeline is one command, and setting a variable is none.
    fn commands(&self) -> Vec<String> {
        let text = self.lines.join("\n").replace("\\\n", " ");
        let lines: Vec<&str> = match self.kind {
            "console" => text.lines().filter_map(after_prompt).collect(),
            "bash" | "sh" => text.lines().collect(),
            _ => Vec::new(),
        };
        lines
            .into_iter()
            .map(|line| line.split_once(" #").map_or(line, |(code, _)| code))
            .flat_map(|line| line.split("&&").flat_map(|part| part.split("||")).flat_map(|part| part.split("; ")))
            .map(str::trim)
            .filter(|command| !command.is_empty() && !command.starts_with('#') && !command.starts_with("export "))
            .map(str::to_owned)
            .collect()
    }
}

/// Returns the command of a line that begins with a prompt, such as `$ ` or `n1$ `.
fn after_prompt(line: &str) -> Option<&str> {
    let (host, command) = line.split_once("$ ")?;
    host.chars().all(char::is_alphanumeric).then_some(command)
}

fn blocks(page: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().map(str::trim_start);
    while let Some(kind) = lines.find_map(|line| line.strip_prefix("```")) {
        blocks.push(Block { kind, lines: lines.by_ref().take_while(|line| !line.starts_with("```")).collect() });
    }
    blocks
}

fn is_destructive(command: &str) -> bool {
    !command.contains("--dry-run") && DESTRUCTIVE.iter().any(|parts| parts.iter().all(|part| command.contains(part)))
}

/// Returns the destructive commands that share their block with another command.
fn destructive_beside_others(page: &str) -> Vec<String> {
    let shared = blocks(page).iter().map(Block::commands).filter(|commands| commands.len() > 1).collect::<Vec<_>>();
    shared.into_iter().flatten().filter(|command| is_destructive(command)).collect()
}

/// Returns the page without the comments that direct its test.
fn visible_text(page: &str) -> String {
    page.lines().filter(|line| !line.starts_with("<!--")).collect::<Vec<_>>().join("\n")
}

/// Returns the file name and the visible text of each runbook.
fn runbooks() -> Vec<(String, String)> {
    let pages = files_under("runbooks", "md");
    assert!(pages.len() > 15, "{} runbooks", pages.len());
    pages
        .iter()
        .map(|(path, text)| (path.file_name().unwrap().to_str().unwrap().to_owned(), visible_text(text)))
        .collect()
}

#[test]
fn a_planted_destructive_command_beside_another_is_noticed() {
    let restore = "konsulctl snapshot restore a.kbs --yes";
    for planted in [
        format!("```bash\nkonsulctl snapshot restore a.kbs --dry-run\n{restore}\n```"),
        format!("```bash\nkonsulctl snapshot save b.kbs && {restore}\n```"),
        format!("```console\nn1$ {restore}    # replaces all keys\nrestored\nn1$ konsulctl status\n```"),
        format!("- In a list:\n\n  ```sh\n  {restore}\n  date\n  ```"),
    ] {
        assert_eq!(destructive_beside_others(&planted), [restore], "{planted}");
    }
    for harmless in [
        format!("```bash\nkonsulctl status\n```\n\nIf it agrees:\n\n```bash\n{restore} \\\n  --only policy:shop\n```"),
        format!("```console\n$ {restore}\nto undo this, run `konsulctl kv undo`\n```"),
        "```bash\nkonsulctl snapshot save b.kbs\nkonsulctl snapshot restore a.kbs --dry-run\n```".to_owned(),
    ] {
        assert!(destructive_beside_others(&harmless).is_empty(), "{harmless}");
    }
}

#[test]
fn a_destructive_command_has_a_block_of_its_own() {
    let mut wrong = Vec::new();
    for (path, text) in [files_under("runbooks", "md"), files_under("daemon/docs", "md")].concat() {
        wrong.extend(destructive_beside_others(&text).iter().map(|command| format!("{}: {command}", path.display())));
    }
    assert!(wrong.is_empty(), "a block is pasted as a whole, so give these their own:\n{}", wrong.join("\n"));
}

#[test]
fn the_runbooks_of_the_backup_alerts_destroy_nothing() {
    let rules = fs::read_to_string(root().join("grafana/alerts/konsul.rules.yml")).unwrap();
    let is_about_backups = |alert: &&str| alert.starts_with("KonsulBackup") || alert.starts_with("KonsulLogNotKept");
    let alerts: Vec<&str> = rules.split("- alert: ").filter(is_about_backups).collect();
    assert!(alerts.len() >= 5, "{} alerts", alerts.len());
    for alert in alerts {
        let (name, _) = alert.split_once("/ui/runbooks/").unwrap().1.split_once('\'').unwrap();
        let page = fs::read_to_string(root().join("runbooks").join(name)).unwrap();
        for command in blocks(&page).iter().flat_map(Block::commands) {
            assert!(!is_destructive(&command), "{name}: {command}");
        }
    }
}

#[test]
fn a_runbook_shows_only_tested_commands_and_nothing_of_its_test() {
    for (name, text) in runbooks() {
        for block in blocks(&text) {
            // Tests run the commands of `bash` and `console` blocks, and compare `text` with their output. The rest are files.
            let is_known = ["bash", "console", "text", "conf", "ini", "toml"].contains(&block.kind);
            assert!(is_known, "{name}: no test would run the commands of a `{}` block", block.kind);
            // These pages are read on hosts where only the packages are installed, which contain neither of these.
            for command in block.commands() {
                let is_missing = command.contains("scripts/") || command.contains("jq ");
                assert!(!is_missing, "{name}: the packages lack a program of: {command}");
            }
        }
        for idiom in [" || ", "app/color", "127.0.0.1"] {
            assert!(!text.contains(idiom), "{name}: move `{idiom}` into a test comment");
        }
    }
}

#[test]
fn every_runbook_is_listed_and_has_the_sections_of_its_kind() {
    let index = fs::read_to_string(root().join("runbooks/README.md")).unwrap();
    let (incidents, planned) = index.split_once("## Planned changes").unwrap();
    for (name, text) in runbooks() {
        if name == "README.md" {
            continue;
        }
        let link = format!("({name})");
        assert!(incidents.contains(&link) || planned.contains(&link), "runbooks/README.md does not list {name}");
        let sections: Vec<&str> = text.split("\n## ").skip(1).collect();
        assert!(sections.iter().all(|section| section.trim().contains('\n')), "{name} has an empty section");
        let headings: Vec<&str> = sections.iter().filter_map(|section| section.lines().next()).collect();
        if incidents.contains(&link) {
            assert!(headings.contains(&"Verify"), "{name} does not say how to verify the result");
        } else {
            assert!(!headings.contains(&"Diagnose"), "{name}: a planned change has nothing to diagnose");
        }
        // The reader of an alert finds the cause before changing anything.
        if text.contains("\nAlert") {
            assert_eq!(headings.first(), Some(&"Diagnose"), "{name}");
            let mut commands = blocks(sections[0]).iter().flat_map(Block::commands).collect::<Vec<_>>();
            commands.retain(|command| is_destructive(command));
            assert!(commands.is_empty(), "{name}: the diagnosis runs {commands:?}");
        }
    }
}

#[test]
fn the_dashboards_name_runbooks_that_exist() {
    for (path, text) in files_under("grafana/dashboards", "json") {
        for page in text.split("/runbooks/").skip(1).filter_map(|rest| rest.split_once('"')).map(|(page, _)| page) {
            assert!(root().join("runbooks").join(page).is_file(), "{}: no runbooks/{page}", path.display());
        }
    }
}
