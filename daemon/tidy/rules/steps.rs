//! Checks that every test belongs to a step of `scripts/test all`.

use super::{Source, files, module_path, root, sources};
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// The steps of `scripts/test all`.
struct Plan {
    steps: Vec<String>,
    /// The text of their functions.
    commands: String,
}

impl Plan {
    fn load() -> Plan {
        let listed = Command::new(root().join("scripts/test")).args(["--list", "all"]).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        Plan::new(&String::from_utf8(listed.stdout).unwrap(), &read("scripts/lib/steps.bash"))
    }

    fn new(steps: &str, functions: &str) -> Plan {
        let steps: Vec<String> = steps.split_whitespace().map(str::to_owned).collect();
        let bodies = steps.iter().map(|step| {
            let name = step.split(':').next().unwrap();
            let (_, rest) = functions.split_once(&format!("\nstep_{name}() {{")).unwrap_or_else(|| panic!("no {step}"));
            rest.split(if rest.starts_with('\n') { "\n}" } else { "\n" }).next().unwrap()
        });
        let lines = bodies.flat_map(str::lines).map(|line| line.split(" # ").next().unwrap());
        let commands = lines.collect::<Vec<_>>().join("\n");
        Plan { steps, commands }
    }

    /// Returns the words after each call of this function.
    fn arguments_of(&self, function: &str) -> Vec<&str> {
        let calls = self.commands.split(function).skip(1).map(|rest| rest.split(['\n', ';', '&']).next().unwrap());
        calls.flat_map(str::split_whitespace).collect()
    }

    fn runs(&self, test: &RustTest) -> bool {
        let is_selected = |function| self.arguments_of(function).iter().any(|filter| test.name.contains(filter));
        match (test.is_long, test.is_ignored) {
            (false, is_ignored) => !is_ignored,
            (true, false) => is_selected("long_tests "),
            (true, true) => is_selected("ignored_tests "),
        }
    }

    fn runs_file(&self, path: &str) -> bool {
        let (dir, file) = path.rsplit_once('/').unwrap();
        let (name, extension) = file.split_once('.').unwrap();
        let step = match dir {
            "packaging/tests" => Some(format!("hosts:{name}")),
            "packaging/tests/setups" => Some(format!("setup:{name}")),
            _ => None,
        };
        let is_named = self.commands.contains(path) || self.commands.contains(&format!("{dir}/*.{extension}"));
        is_named || step.is_some_and(|step| self.steps.contains(&step))
    }
}

struct RustTest {
    /// The path of the function, for the tests below `daemon/tests`.
    name: String,
    /// Whether the test is part of `long.rs`, which `cargo test` leaves out.
    is_long: bool,
    is_ignored: bool,
}

fn modules_of(test_binary: &str) -> BTreeSet<String> {
    let text = read(&format!("daemon/tests/{test_binary}.rs"));
    text.lines()
        .filter_map(|line| Some(line.split("//").next()?.split_once("mod ")?.1.split_once(';')?.0.to_owned()))
        .collect()
}

fn rust_tests() -> Vec<RustTest> {
    let only_long = &modules_of("long") - &modules_of("short");
    let mut tests = Vec::new();
    for source in sources() {
        let module = module_path(source.path.strip_prefix("daemon/tests/").unwrap_or(&source.path));
        let is_long = only_long.contains(&module[0]);
        let mut functions = source.code.split("fn ").peekable();
        while let (Some(before), Some(function)) = (functions.next(), functions.peek()) {
            let attributes = before.rsplit(['}', ';', '{']).next().unwrap();
            if attributes.contains("#[test]") || attributes.contains("#[tokio::test") {
                let name = format!("{}::{}", module.join("::"), function.split('(').next().unwrap());
                let is_ignored = attributes.contains("#[ignore") || attributes.contains(", ignore");
                tests.push(RustTest { name, is_long, is_ignored });
            }
        }
    }
    assert!(tests.iter().filter(|test| test.is_long && test.is_ignored).count() > 10, "found {} tests", tests.len());
    tests
}

#[test]
fn a_test_that_no_step_selects_is_noticed() {
    let functions = "\nstep_a() { long_tests a:: && x; }\nstep_b() {\n  ignored_tests slow\n  bats t/*.bats\n  # long_tests c::\n}\nstep_c() { long_tests c::; }\n\
                     step_hosts() { :; }\n";
    let plan = Plan::new("a b hosts:one", functions);
    let runs = |name: &str, is_long, is_ignored| plan.runs(&RustTest { name: name.to_owned(), is_long, is_ignored });
    assert!(runs("a::quick", true, false) && runs("c::slow", true, true) && runs("c::quick", false, false));
    assert!(!runs("c::x", true, false) && !runs("a::quick", true, true) && !runs("a::slow", false, true));
    assert!(plan.runs_file("t/any.bats") && plan.runs_file("packaging/tests/one.bats"));
    assert!(!plan.runs_file("u/any.bats") && !plan.runs_file("packaging/tests/two.bats"));
}

#[test]
fn every_test_in_rust_belongs_to_a_step() {
    let plan = Plan::load();
    let left: Vec<_> = rust_tests().into_iter().filter(|test| !plan.runs(test)).map(|test| test.name).collect();
    assert!(left.is_empty(), "no step of scripts/test all runs these; see scripts/lib/steps.bash: {left:#?}");
}

#[test]
fn every_file_of_tests_in_rust_is_compiled() {
    let sources = sources();
    let is_declared = |path: &str| {
        let (dir, name) = path.trim_end_matches(".rs").trim_end_matches("/mod").rsplit_once('/').unwrap();
        let parents =
            ["/mod.rs", ".rs", "/main.rs", "/lib.rs", "/short.rs", "/long.rs"].map(|file| format!("{dir}{file}"));
        let may_declare = |source: &&Source| parents.contains(&source.path) || source.code.contains("#[path");
        let is_binary = ["main", "lib"].contains(&name)
            || dir.ends_with("/examples")
            || dir.ends_with("/tests") && !dir.contains("/src/") && !path.ends_with("/mod.rs");
        is_binary || sources.iter().filter(may_declare).any(|parent| parent.code.contains(&format!("mod {name};")))
    };
    let with_tests = sources.iter().filter(|source| source.code.contains("test]"));
    let left: Vec<_> = with_tests.map(|source| &source.path).filter(|path| !is_declared(path)).collect();
    assert!(left.is_empty(), "no `mod` names these files: {left:#?}");
}

#[test]
fn every_other_file_of_tests_belongs_to_a_step() {
    let plan = Plan::load();
    let is_test = |path: &&str| {
        let dirs = ["packaging/tests/setups/", "grafana/alerts/tests/"];
        path.ends_with(".bats") || path.ends_with(".test.mjs") || dirs.iter().any(|dir| path.starts_with(dir))
    };
    let files = files();
    let tests: Vec<&str> = files.iter().map(|path| path.to_str().unwrap()).filter(is_test).collect();
    let left: Vec<_> = tests.iter().filter(|path| !plan.runs_file(path)).collect();
    assert!(tests.len() > 40 && left.is_empty(), "no step of scripts/test all runs these; see plan.bash: {left:#?}");

    // The runner of the clients takes each file beside it, except these.
    let runner = read("daemon/tests/clients/run");
    let by_name = runner.lines().find_map(|line| line.strip_prefix("OWN_STEPS = ")).unwrap();
    for client in by_name.split('"').skip(1).step_by(2) {
        assert!(plan.arguments_of("clients/run ").contains(&client), "no step runs the client {client}");
    }
}

#[test]
fn every_line_of_the_sample_selects_a_test() {
    let tests = rust_tests();
    let selects = |filter: &str| tests.iter().any(|it| it.is_long && !it.is_ignored && it.name.contains(filter));
    let sample = read("daemon/tests/sample");
    let unused: Vec<_> = sample.lines().filter(|line| !line.starts_with('#') && !selects(line)).collect();
    assert!(unused.is_empty(), "daemon/tests/sample names tests that long.rs lacks: {unused:#?}");
}
