//! Checks the floors of konsulctl, and the border between its commands and the modules below them.

use super::shape::{paths, paths_through_imports};
use super::{Source, check_floors, line_of, modules_in, words};

/// The modules from the lowest to the highest layer. A module may only use modules of lower layers.
const FLOORS: [&[&str]; 11] = [
    &["exit", "format"],
    &["backup_conf", "host", "output"],
    &["file"],
    &["client"],
    &["context"],
    &["acl", "cluster", "external_service", "feed", "keys", "precondition"],
    &["apply", "backup", "import", "load_generator", "notification", "units"],
    &["migration", "terminal"],
    &["cmd"],
    &["args"],
    &["main"],
];
/// The modules that do the work of the large commands.
const ENGINES: [&str; 7] = ["apply", "backup", "import", "load_generator", "migration", "notification", "units"];
/// The names by which code parses arguments, prompts, or prints results.
const COMMAND_WORDS: [&str; 9] = [
    "Args",
    "Parser",
    "Subcommand",
    "prompt",
    "print_json",
    "print_line",
    "print_list",
    "print_result",
    "send_and_print",
];

fn modules() -> Vec<(Vec<String>, Source)> {
    modules_in(&["ctl/src/"])
}

#[test]
fn modules_import_only_from_lower_layers() {
    check_floors(&FLOORS, modules());
}

#[test]
fn a_command_uses_no_submodule_of_another_command() {
    let modules = modules();
    let mut wrong = Vec::new();
    for (module, source) in modules.iter().filter(|(module, _)| module[0] == "cmd" && module.len() > 1) {
        let code = &source.non_test_code;
        for (import, line) in paths(code, module).into_iter().chain(paths_through_imports(code, module)) {
            let Some(used) = import.path.get(..3) else { continue };
            if used[0] == "cmd" && used[1] != module[1] && modules.iter().any(|(known, _)| known == used) {
                wrong.push(format!("{}:{line}: {}", source.path, used.join("::")));
            }
        }
    }
    assert!(wrong.is_empty(), "move what commands share to a lower floor:\n{}", wrong.join("\n"));
}

#[test]
fn engine_modules_do_not_parse_arguments_prompt_or_print_results() {
    let modules = modules();
    for word in COMMAND_WORDS {
        let is_used = modules.iter().any(|(_, source)| words(&source.non_test_code, word).next().is_some());
        assert!(is_used, "`{word}` does not occur in ctl/src; put its new name into COMMAND_WORDS");
    }
    let mut wrong = Vec::new();
    for (_, source) in modules.iter().filter(|(module, _)| ENGINES.contains(&module[0].as_str())) {
        for word in COMMAND_WORDS.into_iter().chain(["println"]) {
            let lines = words(&source.non_test_code, word).map(|at| line_of(&source.non_test_code, at));
            wrong.extend(lines.map(|line| format!("{}:{line}: {word}", source.path)));
        }
    }
    assert!(wrong.is_empty(), "these belong in ctl/src/cmd:\n{}", wrong.join("\n"));
}

#[test]
fn command_modules_have_at_most_half_of_the_lines_of_konsulctl() {
    let modules = modules();
    let all: usize = modules.iter().map(|(_, source)| source.lines).sum();
    let commands: usize = modules.iter().filter(|(module, _)| module[0] == "cmd").map(|(_, source)| source.lines).sum();
    assert!((1..=all / 2).contains(&commands), "ctl/src/cmd has {commands} of {all} lines");
}
