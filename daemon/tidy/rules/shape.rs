//! Checks the sizes of functions and types, and cycles between modules and between methods, in every crate.

use super::exceptions::{LARGE_TYPES, LONG_FUNCTIONS, METHOD_CYCLES, MODULE_CYCLES, WIDE_TYPES};
use super::{Source, blank_tests, line_of, module_path, sources, words};
use std::collections::{BTreeMap, BTreeSet};

/// A longer function has more than one responsibility.
const FUNCTION_LINES_MAX: usize = 70;
/// A type with more fields, or more methods, has more than one responsibility.
const FIELDS_MAX: usize = 12;
const METHODS_MAX: usize = 40;

/// Returns the sources that are part of a program, without tests and examples.
fn product() -> Vec<Source> {
    sources().into_iter().filter(|source| source.path.contains("src/") && !is_test(&source.path)).collect()
}

fn is_test(path: &str) -> bool {
    path.rsplit('/').any(|part| matches!(part, "tests" | "tests.rs" | "plan_tests.rs"))
}

/// `daemon/state/src/lock.rs` → (`daemon/state`, [lock]).
fn crate_and_module(path: &str) -> (&str, Vec<String>) {
    let (package, in_src) = path.split_once("src/").unwrap();
    (package.trim_end_matches('/'), module_path(in_src))
}

fn is_part_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn name_at(code: &str) -> &str {
    let end = code.bytes().position(|byte| !is_part_of_name(byte)).unwrap_or(code.len());
    &code[..end]
}

/// Returns the start of the body of the item that begins at `start` (`None` without a body), and the end of the item.
fn extent(code: &str, start: usize) -> (Option<usize>, usize) {
    let (mut depth, mut body) = (0, None);
    for (offset, byte) in code.bytes().enumerate().skip(start) {
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth -= 1,
            b'{' => {
                if depth == 0 && body.is_none() {
                    body = Some(offset);
                }
                depth += 1;
            }
            b'}' => {
                depth -= 1;
                if depth == 0 && body.is_some() {
                    return (body, offset);
                }
            }
            b';' if depth == 0 => return (None, offset),
            _ => {}
        }
    }
    (body, code.len())
}

/// Returns the name, the start and the end of every function.
fn functions(code: &str) -> impl Iterator<Item = (&str, usize, usize)> {
    words(code, "fn").filter_map(|at| {
        let name = name_at(code[at + "fn".len()..].trim_start());
        // A function pointer has no name.
        let (body, end) = extent(code, at);
        (!name.is_empty() && body.is_some()).then_some((name, at, end))
    })
}

fn check(what: &str, limit: usize, found: &BTreeMap<String, usize>, exceptions: &[(&str, usize)]) {
    let allowed =
        |name: &str| exceptions.iter().find(|(known, _)| *known == name).map_or(limit, |(_, allowed)| *allowed);
    let wrong: Vec<String> = found
        .iter()
        .filter(|(name, size)| **size > allowed(name))
        .map(|(name, size)| format!("(\"{name}\", {size}),"))
        .collect();
    assert!(
        wrong.is_empty(),
        "{what}: at most {limit}, or what tidy/rules/exceptions.rs allows:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn functions_are_short() {
    let mut found = BTreeMap::new();
    for source in product() {
        for (name, start, end) in functions(&source.non_test_code) {
            let lines = line_of(&source.non_test_code, end) - line_of(&source.non_test_code, start) + 1;
            let longest = found.entry(format!("{} {name}", source.path)).or_insert(0);
            *longest = lines.max(*longest);
        }
    }
    assert!(found.len() > 1_000, "found {} functions", found.len());
    check("lines of a function", FUNCTION_LINES_MAX, &found, LONG_FUNCTIONS);
}

/// Counts the colons between names and types of fields, but not those in paths or inside types.
fn field_count(body: &str) -> usize {
    let bytes = body.as_bytes();
    let (mut depth, mut fields) = (0, 0);
    for (at, byte) in bytes.iter().enumerate() {
        let before = at.checked_sub(1).map(|before| bytes[before]);
        match byte {
            b'(' | b'[' | b'{' | b'<' => depth += 1,
            b'>' if before == Some(b'-') => {}
            b')' | b']' | b'}' | b'>' => depth -= 1,
            b':' if depth == 1 && before != Some(b':') && bytes.get(at + 1) != Some(&b':') => fields += 1,
            _ => {}
        }
    }
    fields
}

#[test]
fn types_have_few_fields() {
    let mut found = BTreeMap::new();
    for source in product() {
        for at in words(&source.non_test_code, "struct") {
            let name = name_at(source.non_test_code[at + "struct".len()..].trim_start());
            if let (Some(body), end) = extent(&source.non_test_code, at) {
                found.insert(format!("{} {name}", source.path), field_count(&source.non_test_code[body..=end]));
            }
        }
    }
    assert!(found.len() > 300, "found {} types", found.len());
    check("fields of a type", FIELDS_MAX, &found, WIDE_TYPES);
}

/// The methods of one type in one file.
struct Methods {
    path: String,
    /// Maps the name of each method to its body.
    methods: BTreeMap<String, String>,
}

/// Returns the methods by package, module and type, without those of traits. Types of one module with equal names count as one.
fn methods() -> BTreeMap<String, Vec<Methods>> {
    let mut types: BTreeMap<String, Vec<Methods>> = BTreeMap::new();
    for source in product() {
        let mut here: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
        for at in words(&source.non_test_code, "impl") {
            let (Some(body), end) = extent(&source.non_test_code, at) else { continue };
            let header = &source.non_test_code[at + "impl".len()..body];
            // `impl Trait` in a signature is not an impl block.
            let begins_line = source.non_test_code[..at].ends_with('\n');
            if !begins_line || words(header, "for").next().is_some() {
                continue;
            }
            let header = header.split(" where").next().unwrap().trim();
            let header =
                if header.starts_with('<') { header.split_once("> ").map_or(header, |(_, rest)| rest) } else { header };
            let name = header.split('<').next().unwrap().trim().rsplit("::").next().unwrap();
            let block = &source.non_test_code[body..=end];
            let own = functions(block).map(|(name, start, end)| (name.to_owned(), block[start..end].to_owned()));
            here.entry(name.to_owned()).or_default().extend(own);
        }
        let (package, module) = crate_and_module(&source.path);
        let part = module.first().map(String::as_str).unwrap_or_default();
        for (name, methods) in here {
            let methods = Methods { path: source.path.clone(), methods };
            types.entry(format!("{package} {part}::{name}")).or_default().push(methods);
        }
    }
    types
}

#[test]
fn types_have_few_methods() {
    let count = |files: &Vec<Methods>| files.iter().map(|file| file.methods.len()).sum();
    let found: BTreeMap<String, usize> = methods().iter().map(|(name, files)| (name.clone(), count(files))).collect();
    assert!(found.len() > 300, "found {} types", found.len());
    check("methods of a type", METHODS_MAX, &found, LARGE_TYPES);
}

type Edges = BTreeMap<String, BTreeSet<String>>;

/// Returns the nodes that are part of a cycle.
fn in_cycles(edges: &Edges) -> Vec<&String> {
    let reaches = |from: &String| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![from]);
        while let Some(at) = pending.pop() {
            pending.extend(edges.get(at).into_iter().flatten().filter(|next| seen.insert(*next)));
        }
        seen.contains(from)
    };
    edges.keys().filter(|node| reaches(node)).collect()
}

#[test]
fn methods_in_different_files_do_not_call_each_other_in_a_cycle() {
    let mut found = BTreeMap::new();
    for (name, files) in methods() {
        let mut edges = Edges::new();
        for from in &files {
            let code: Vec<&String> = from.methods.values().collect();
            let calls =
                |method: &String| code.iter().any(|code| words(code, method).any(|at| code[..at].ends_with("self.")));
            let uses = files.iter().filter(|to| to.path != from.path && to.methods.keys().any(calls));
            edges.insert(from.path.clone(), uses.map(|to| to.path.clone()).collect());
        }
        found.insert(name, in_cycles(&edges).len());
    }
    check("files whose methods of one type call each other in a circle", 0, &found, METHOD_CYCLES);
}

/// A complete path, and the name that it has in the module that imports it.
#[derive(Debug)]
pub(super) struct Import {
    pub(super) path: Vec<String>,
    name: String,
}

/// The modules of konsuld and konsul-replication share one plan of layers, so their paths count alike.
const ROOTS: [&str; 2] = ["crate", "konsul_replication"];

/// Returns every path that begins with one of the [`ROOTS`] or `super::`, with the line on which it begins.
pub(super) fn paths(code: &str, module: &[String]) -> Vec<(Import, usize)> {
    let mut found = Vec::new();
    for start in ROOTS.iter().flat_map(|root| words(code, root)).chain(words(code, "super")) {
        let before = code[..start].trim_end();
        // A `super` after `super::` was already found with the first one. `$crate` and `pub(super)` do not name a module.
        if before.ends_with("super::") || before.ends_with('$') {
            continue;
        }
        let mut imports = Vec::new();
        expand_from(&code[start..], module, &mut imports);
        found.extend(imports.into_iter().map(|import| (import, line_of(code, start))));
    }
    found
}

/// Returns every path that begins with an imported name, such as `kv::undo` after `use super::kv`, with its line.
pub(super) fn paths_through_imports(code: &str, module: &[String]) -> Vec<(Import, usize)> {
    let mut found = Vec::new();
    for import in imports(code, module).iter().filter(|import| !import.name.is_empty()) {
        for start in words(code, &import.name).filter(|start| !code[..*start].ends_with("::")) {
            let Some(rest) = code[start + import.name.len()..].strip_prefix("::") else { continue };
            let mut paths = Vec::new();
            expand(rest, &import.path, &mut paths);
            found.extend(paths.into_iter().map(|path| (path, line_of(code, start))));
        }
    }
    found
}

/// Returns what the `use` declarations of a module import, also from its own parts.
fn imports(code: &str, module: &[String]) -> Vec<Import> {
    let mut found = Vec::new();
    for start in words(code, "use") {
        let path = code[start + "use".len()..].trim_start();
        if !expand_from(path, module, &mut found) {
            expand(path, module, &mut found);
        }
    }
    found
}

/// Expands a path that begins with one of the [`ROOTS`] or `super::`. Returns `false` for any other path.
fn expand_from(path: &str, module: &[String], found: &mut Vec<Import>) -> bool {
    let mut base = module.to_vec();
    let mut rest = path;
    if let Some(behind) = ROOTS.iter().find_map(|root| path.strip_prefix(root)?.strip_prefix("::")) {
        base.clear();
        rest = behind;
    }
    while let Some(behind) = rest.strip_prefix("super::") {
        base.pop();
        rest = behind;
    }
    let is_expanded = rest.len() < path.len();
    if is_expanded {
        expand(rest, &base, found);
    }
    is_expanded
}

/// Expands `a::{b, c::d}` to [a, b] and [a, c, d]. Returns the rest of the text.
fn expand<'c>(code: &'c str, base: &[String], found: &mut Vec<Import>) -> &'c str {
    if let Some(mut rest) = code.strip_prefix('{') {
        loop {
            rest = expand(rest.trim_start(), base, found).trim_start();
            match rest.strip_prefix(',').map(str::trim_start) {
                Some(next) if !next.starts_with('}') => rest = next,
                Some(next) => return &next[1..],
                None => return rest.get(1..).unwrap_or_default(),
            }
        }
    }
    let name = name_at(code);
    let mut path = base.to_vec();
    if name == "super" {
        path.pop();
    } else if name != "self" && !name.is_empty() {
        path.push(name.to_owned());
    }
    let rest = &code[name.len()..];
    if let Some(rest) = rest.strip_prefix("::") {
        return expand(rest, &path, found);
    }
    let alias = rest.strip_prefix(" as ").map(name_at);
    let name = alias.or_else(|| path.last().map(String::as_str)).unwrap_or_default().to_owned();
    found.push(Import { path, name });
    alias.map_or(rest, |alias| &rest[" as ".len() + alias.len()..])
}

/// The modules of a package, and the names that each one imports or hands on.
#[derive(Default)]
struct Package {
    modules: BTreeSet<Vec<String>>,
    imports: BTreeMap<(Vec<String>, String), Vec<String>>,
}

impl Package {
    /// Returns the module that defines the item at this path. A path may lead through modules that only hand the name on.
    fn defining_module(&self, path: &[String]) -> Vec<String> {
        let mut path = path.to_vec();
        // More steps than this are a name that is imported from itself.
        for _ in 0..8 {
            let depth = (0..=path.len()).rev().find(|depth| self.modules.contains(&path[..*depth])).unwrap_or(0);
            let (module, rest) = path.split_at(depth);
            let Some((name, rest)) = rest.split_first() else { break };
            let Some(import) = self.imports.get(&(module.to_vec(), name.clone())) else { break };
            path = [import, rest].concat();
        }
        while !self.modules.contains(&path) && path.pop().is_some() {}
        path
    }
}

#[test]
fn modules_do_not_use_each_other_in_a_cycle() {
    let sources = product();
    let mut packages: BTreeMap<&str, Package> = BTreeMap::new();
    for source in &sources {
        let (package, module) = crate_and_module(&source.path);
        let package = packages.entry(package).or_default();
        let imports = imports(&source.non_test_code, &module).into_iter();
        package.imports.extend(imports.map(|import| ((module.clone(), import.name), import.path)));
        package.modules.insert(module);
    }
    // Imports between the child modules of one parent, including those of their descendants.
    let mut parents: BTreeMap<String, Edges> = BTreeMap::new();
    for source in &sources {
        let (package, module) = crate_and_module(&source.path);
        for (import, _) in paths(&source.non_test_code, &module) {
            let used = packages[package].defining_module(&import.path);
            let common = module.iter().zip(&used).take_while(|(a, b)| a == b).count();
            let (Some(from), Some(to)) = (module.get(common), used.get(common)) else { continue };
            let parent = format!("{package} {}", module[..common].join("::"));
            parents.entry(parent).or_default().entry(from.clone()).or_default().insert(to.clone());
        }
    }
    assert!(parents.len() > 20, "found {} modules with parts that use each other", parents.len());
    if std::env::var_os("TIDY_SHOW").is_some() {
        for (parent, edges) in &parents {
            let circle = in_cycles(edges);
            let inside =
                |used: &BTreeSet<String>| used.iter().filter(|to| circle.contains(to)).cloned().collect::<Vec<_>>();
            circle.iter().for_each(|from| println!("{parent}: {from} uses {:?}", inside(&edges[*from])));
        }
    }
    let found = parents.iter().map(|(parent, edges)| (parent.clone(), in_cycles(edges).len())).collect();
    check("modules in a circle", 0, &found, MODULE_CYCLES);
}

fn module(path: &str) -> Vec<String> {
    path.split("::").map(str::to_owned).collect()
}

#[test]
fn a_grouped_import_is_expanded_into_its_paths() {
    let code = "use crate::a::{self, b::{C, d}, e as f,\n}; super::g::h(1); pub(super) fn i() {} crate::J";
    let found = paths(&blank_tests(code), &module("x::y"));
    let found: Vec<String> =
        found.iter().map(|(import, _)| format!("{}={}", import.name, import.path.join("::"))).collect();
    assert_eq!(found, ["a=a", "C=a::b::C", "d=a::b::d", "f=a::e", "J=J", "h=x::g::h"]);
}

#[test]
fn a_reexport_is_resolved_to_its_definition() {
    let mut package = Package::default();
    for (path, code) in [("", "pub use a::{B, c as d};"), ("a", "pub use b::B; use std::fmt;"), ("a::b", "")] {
        let path = if path.is_empty() { Vec::new() } else { module(path) };
        let imports = imports(code, &path).into_iter();
        package.imports.extend(imports.map(|import| ((path.clone(), import.name), import.path)));
        package.modules.insert(path);
    }
    let home = |path: &str| package.defining_module(&module(path)).join("::");
    assert_eq!(["B", "a::B::new", "d", "a::fmt", "E"].map(home), ["a::b", "a::b", "a", "a", ""]);
}

#[test]
fn the_source_scanner_counts_only_real_fields_and_function_definitions() {
    assert_eq!(field_count("{ a: u8, b: fn(x: u8) -> std::io::Result<()>, c: Vec<(A, B)>, }"), 3);
    let code = "fn a(x: [u8; 2]) -> u8 { if x { 1 } else { 2 } } trait T { fn b(); } type F = fn(u8) -> u8; fn c() {}";
    assert_eq!(functions(code).map(|(name, _, _)| name).collect::<Vec<_>>(), ["a", "c"]);
}
