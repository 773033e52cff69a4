//! Checks the rules of the code: the module layering of `ARCHITECTURE.md`, and where certain names may appear.
//!
//! The checks use the text of the sources without comments and string literals. That is sufficient, because a review would not accept code
//! that hides a path from them.

#![allow(clippy::unwrap_used, reason = "a test")]

mod control_flow;
mod documents;
mod exceptions;
mod features;
mod figures;
mod journal_catalog;
mod konsulctl;
mod monitoring;
mod runbooks;
mod shape;
mod steps;
mod units;
mod wings;

use shape::paths;
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of konsuld and konsul-replication from the lowest to the highest layer. A module may only use modules of lower layers.
const FLOORS: [&[&str]; 14] = [
    &[
        "clock",
        "deflate",
        "durable",
        "go_format",
        "jwt",
        "memory_limit",
        "requester",
        "shutdown",
        "standby",
        "systemd",
        "tasks",
        "telemetry",
        "text_file",
        "raft_types",
        "open_files",
    ],
    &["metrics", "tls", "watch"],
    &["fetch", "upstream"],
    &["checks", "storage"],
    &["peer"],
    &["raft"],
    &["audit", "cluster_settings", "restart"],
    &["acl", "backup", "cluster"],
    &["issuer", "link", "prepared_query", "problems"],
    &["dns", "leader"],
    &["http"],
    &["config"],
    &["node"],
    &["main"],
];
/// The modules in which openraft's names may appear.
const OPENRAFT: [&str; 4] = ["raft_types", "storage", "peer", "raft"];
/// The only files with unsafe code.
const UNSAFE: [&str; 4] = [
    "daemon/src/http/server/abandoned.rs",
    "daemon/replication/src/raft/timer.rs",
    "daemon/replication/src/storage/env.rs",
    "daemon/replication/src/systemd/sockets.rs",
];
/// A longer file has more than one responsibility.
const LINES_MAX: usize = 600;

/// A source file in three forms: without comments and literals, and also without tests.
struct Source {
    /// The path relative to the root of the repository.
    path: String,
    lines: usize,
    /// The text without comments and literals.
    code: String,
    /// The code without `#[cfg(test)]` items.
    non_test_code: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Returns every file of the repository, relative to its root.
fn files() -> Vec<PathBuf> {
    let (mut found, mut pending) = (Vec::new(), vec![root()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name();
            let kind = entry.file_type().unwrap();
            if kind.is_dir() && name != "target" && name != ".git" && name != "node_modules" {
                pending.push(entry.path());
            } else if kind.is_file() && name != ".git" {
                found.push(entry.path().strip_prefix(root()).unwrap().to_owned());
            }
        }
    }
    found.sort();
    assert!(found.contains(&PathBuf::from("daemon/Cargo.toml")), "looked at {} files in the wrong place", found.len());
    found
}

fn files_under(dir: &str, extension: &str) -> Vec<(PathBuf, String)> {
    let of = |path: &PathBuf| path.starts_with(dir) && path.extension().is_some_and(|found| found == extension);
    let read = |path: PathBuf| (path.clone(), fs::read_to_string(root().join(path)).unwrap());
    files().into_iter().filter(of).map(read).collect()
}

fn sources() -> Vec<Source> {
    let rust = files().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
    rust.map(|path| {
        let text = fs::read_to_string(root().join(&path)).unwrap();
        let code = blank_literals(&text);
        let non_test_code = blank_tests(&code);
        Source { path: path.to_str().unwrap().to_owned(), lines: text.lines().count(), code, non_test_code }
    })
    .collect()
}

/// Returns the end of the literal or comment that starts at `at`, if there is one.
fn literal_end(text: &[u8], at: usize) -> Option<usize> {
    let rest = &text[at..];
    let find = |from: usize, end: &[u8]| {
        let found = text[at + from..].windows(end.len()).position(|window| window == end);
        found.map_or(text.len(), |offset| at + from + offset + end.len())
    };
    if rest.starts_with(b"//") {
        return Some(find(2, b"\n") - 1);
    }
    if rest.starts_with(b"/*") {
        return Some(find(2, b"*/"));
    }
    let word_before = at > 0 && (text[at - 1].is_ascii_alphanumeric() || text[at - 1] == b'_');
    if rest[0] == b'r' && (!word_before || text[at - 1] == b'b') {
        let hashes = rest[1..].iter().take_while(|byte| **byte == b'#').count();
        if rest.get(1 + hashes) == Some(&b'"') {
            let end: Vec<u8> = std::iter::once(b'"').chain(std::iter::repeat_n(b'#', hashes)).collect();
            return Some(find(2 + hashes, &end));
        }
    }
    let quote = rest[0];
    // 'a' and '\n' are characters, while 'a without a closing quote is a lifetime.
    let is_char = quote == b'\''
        && (rest.get(1) == Some(&b'\\')
            || std::str::from_utf8(&rest[1..rest.len().min(6)])
                .map_or_else(|e| std::str::from_utf8(&rest[1..1 + e.valid_up_to()]).unwrap().to_owned(), str::to_owned)
                .chars()
                .nth(1)
                == Some('\''));
    if quote != b'"' && !is_char {
        return None;
    }
    let mut end = at + 1;
    while end < text.len() && text[end] != quote {
        end += if text[end] == b'\\' { 2 } else { 1 };
    }
    Some(end + 1)
}

fn blank_literals(text: &str) -> String {
    let bytes = text.as_bytes();
    let (mut out, mut at) = (Vec::with_capacity(bytes.len()), 0);
    while at < bytes.len() {
        match literal_end(bytes, at) {
            Some(end) => {
                let end = end.clamp(at + 1, bytes.len());
                out.extend(bytes[at..end].iter().map(|byte| if *byte == b'\n' { b'\n' } else { b' ' }));
                at = end;
            }
            None => {
                out.push(bytes[at]);
                at += 1;
            }
        }
    }
    String::from_utf8(out).unwrap()
}

/// Blanks the item after each `#[cfg(test)]`.
fn blank_tests(code: &str) -> String {
    let mut out = code.as_bytes().to_vec();
    let mut from = 0;
    while let Some(start) = code[from..].find("#[cfg(test)]").map(|offset| from + offset) {
        let mut depth = 0;
        let mut end = code.len();
        for (offset, byte) in code.bytes().enumerate().skip(start + "#[cfg(test)]".len()) {
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                _ => {}
            }
            if depth == 0 && (byte == b'}' || byte == b';') {
                end = offset + 1;
                break;
            }
        }
        out[start..end].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
        from = end;
    }
    String::from_utf8(out).unwrap()
}

fn line_of(code: &str, at: usize) -> usize {
    1 + code.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count()
}

/// Returns every position at which this word stands alone.
fn words<'c>(code: &'c str, word: &'c str) -> impl Iterator<Item = usize> + 'c {
    let part = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    code.match_indices(word).map(|(at, _)| at).filter(move |at| {
        !part(at.checked_sub(1).and_then(|before| code.as_bytes().get(before)))
            && !part(code.as_bytes().get(at + word.len()))
    })
}

/// `raft/timer.rs` → [raft, timer]; `raft/mod.rs` → [raft]; `main.rs` → [main]; `lib.rs` → [].
fn module_path(in_src: &str) -> Vec<String> {
    let mut parts: Vec<String> = in_src.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    if parts.last().is_some_and(|last| last == "mod" || last == "lib") {
        parts.pop();
    }
    parts
}

/// Returns the modules of konsuld and konsul-replication, without their test modules.
fn daemon_sources() -> Vec<(Vec<String>, Source)> {
    modules_in(&["daemon/src/", "daemon/replication/src/"])
}

fn modules_in(directories: &[&str]) -> Vec<(Vec<String>, Source)> {
    let modules = sources().into_iter().filter_map(|source| {
        let in_src = directories.iter().find_map(|src| source.path.strip_prefix(src))?;
        let module = module_path(in_src);
        Some((module, source)).filter(|(module, _)| module.last().is_none_or(|last| last != "tests"))
    });
    modules.collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    check_floors(&FLOORS, daemon_sources());
}

fn check_floors(floors: &[&[&str]], modules: Vec<(Vec<String>, Source)>) {
    let floor_of = |module: &str| floors.iter().position(|floor| floor.contains(&module));
    let mut wrong = Vec::new();
    for (module, source) in modules {
        let Some(own) = module.first() else { continue };
        let Some(floor) = floor_of(own) else {
            wrong.push(format!(
                "{}: module `{own}` is not on the floor plan; ARCHITECTURE.md and FLOORS here",
                source.path
            ));
            continue;
        };
        for (import, line) in paths(&source.non_test_code, &module) {
            let Some(target) = import.path.first() else { continue };
            match floor_of(target) {
                Some(other) if target != own && other >= floor => {
                    let way = if other > floor { "up" } else { "sideways" };
                    wrong.push(format!(
                        "{}:{line}: `{own}` on floor {floor} uses `{target}` on floor {other}: {way}",
                        source.path
                    ));
                }
                Some(_) | None => {}
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn only_the_allowed_modules_use_openraft() {
    let mut wrong = Vec::new();
    for (module, source) in daemon_sources() {
        if module.first().is_some_and(|own| OPENRAFT.contains(&own.as_str())) {
            continue;
        }
        for word in ["openraft", "openraft_rt_tokio"] {
            wrong.extend(
                words(&source.non_test_code, word)
                    .map(|at| format!("{}:{}: {word}", source.path, line_of(&source.non_test_code, at))),
            );
        }
    }
    assert!(wrong.is_empty(), "openraft belongs in {OPENRAFT:?} only:\n{}", wrong.join("\n"));
}

#[test]
fn unsafe_code_is_confined_to_four_files() {
    let mut wrong = Vec::new();
    // Tests open their own LMDB environments.
    let test = |path: &str| ["/tests/", "/examples/", "/benches/", "/sim/"].iter().any(|dir| path.contains(dir));
    for source in sources().iter().filter(|source| !UNSAFE.contains(&source.path.as_str()) && !test(&source.path)) {
        let found = words(&source.non_test_code, "unsafe")
            .map(|at| format!("{}:{}", source.path, line_of(&source.non_test_code, at)));
        wrong.extend(found);
    }
    assert!(wrong.is_empty(), "unsafe outside {UNSAFE:?}:\n{}", wrong.join("\n"));
}

#[test]
fn no_source_has_a_marker_of_unfinished_work() {
    let mut wrong = Vec::new();
    for source in sources() {
        for name in ["todo", "unimplemented", "dbg"] {
            let calls = words(&source.code, name).filter(|at| source.code[at + name.len()..].starts_with('!'));
            wrong.extend(calls.map(|at| format!("{}:{}: {name}!", source.path, line_of(&source.code, at))));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_source_file_is_too_long() {
    let sources = sources();
    let long = sources.iter().filter(|source| source.lines > LINES_MAX);
    let long: Vec<String> = long.map(|source| format!("{}: {} lines", source.path, source.lines)).collect();
    assert!(long.is_empty(), "at most {LINES_MAX} lines, split by what it is about:\n{}", long.join("\n"));
}

#[test]
fn no_file_contains_a_path_of_the_development_machine() {
    // The checkout's path alone may be one that the manual uses in an example.
    let in_checkout = ["ctl", "daemon", "packaging", "scripts", "target"];
    let mut places: Vec<String> = in_checkout.iter().map(|dir| root().join(dir).display().to_string()).collect();
    if let Ok(home) = std::env::var("HOME")
        && home.len() > 1
    {
        places.push(format!("{home}/.cargo/"));
    }
    let mut wrong = Vec::new();
    for path in files() {
        let Ok(text) = fs::read_to_string(root().join(&path)) else {
            continue;
        };
        for (number, line) in text.lines().enumerate() {
            if places.iter().any(|place| line.contains(place)) {
                wrong.push(format!("{}:{}: {line}", path.display(), number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn literals_and_tests_are_not_mistaken_for_code() {
    let text = "let a = \"crate::http\"; // crate::http\nlet b = r#\"x\"crate::http\"#; /* crate::http */ let c = '\"'; use crate::raft;\nfn f<'a>(x: &'a str) {}\n#[cfg(test)]\nmod tests { use crate::http; fn g() { } }\nuse crate::{peer::{A, B}, storage};";
    let product = blank_tests(&blank_literals(text));
    let found = paths(&product, &["watch".into()]);
    let found: Vec<(String, usize)> = found.iter().map(|(import, line)| (import.path.join("::"), *line)).collect();
    assert_eq!(found, [("raft".into(), 2), ("peer::A".into(), 6), ("peer::B".into(), 6), ("storage".into(), 6)]);
}

#[test]
fn super_is_resolved_relative_to_the_enclosing_module() {
    let module = ["raft".to_owned(), "read".to_owned()];
    let code = "use super::propose::X; use super::super::http; pub(super) fn f() {} use super::{Role, propose};";
    let found: Vec<String> = paths(code, &module).iter().map(|(import, _)| import.path.join("::")).collect();
    assert_eq!(found, ["raft::propose::X", "http", "raft::Role", "raft::propose"]);
}
