//! Checks the form of the runbooks.

use super::{files_under, root};
use std::fs;

#[test]
fn every_runbook_is_complete_and_listed() {
    let pages = files_under("runbooks", "md");
    let list = fs::read_to_string(root().join("runbooks/README.md")).unwrap();
    assert!(pages.len() > 15, "{} runbooks", pages.len());
    for (path, text) in &pages {
        let name = path.file_name().unwrap().to_str().unwrap();
        if name == "README.md" {
            continue;
        }
        assert!(list.contains(&format!("({name})")), "runbooks/README.md does not list {name}");
        // These pages are read on hosts where only the packages are installed, which contain neither of these.
        let commands = text.split("```bash\n").skip(1).filter_map(|rest| rest.split("```").next());
        for command in commands {
            let is_missing = command.contains("scripts/") || command.contains("jq ");
            assert!(!is_missing, "{}: the packages lack a program of: {command}", path.display());
        }
        // Tests run the commands of `bash` and `console` blocks, and compare `text` with their output. The rest are files.
        for kind in text.lines().filter_map(|line| line.strip_prefix("```")).step_by(2) {
            let is_known = ["bash", "console", "text", "conf", "ini", "toml"].contains(&kind);
            assert!(is_known, "{}: no test would run the commands of a `{kind}` block", path.display());
        }
        let parts = ["Symptoms", "Look", "Decide", "Do", "Verify", "Roll back"];
        let found: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("## ")).collect();
        assert_eq!(found, parts, "{}", path.display());
    }
    // The dashboards link to these headings.
    for (path, text) in files_under("grafana/dashboards", "json") {
        for page in text.split("/runbooks/").skip(1).filter_map(|rest| rest.split_once('"')).map(|(page, _)| page) {
            assert!(root().join("runbooks").join(page).is_file(), "{}: no runbooks/{page}", path.display());
        }
    }
}
