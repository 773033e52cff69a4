//! Refuses two forms that have to be read twice, and that always have a plain equivalent.

use super::{line_of, modules_in, words};

const PRODUCT_SOURCES: [&str; 7] = [
    "ctl/src/",
    "daemon/api/src/",
    "daemon/log/src/",
    "daemon/net/src/",
    "daemon/replication/src/",
    "daemon/src/",
    "daemon/state/src/",
];

/// Returns `path:line` for each position that `find` returns for the product's code.
fn places(find: fn(&str) -> Vec<usize>) -> Vec<String> {
    let mut places = Vec::new();
    for (module, source) in modules_in(&PRODUCT_SOURCES) {
        if module.iter().any(|name| name == "tests") {
            continue;
        }
        for at in find(&source.non_test_code) {
            places.push(format!("{}:{}", source.path, line_of(&source.non_test_code, at)));
        }
    }
    places
}

/// Returns what follows the parentheses with which `code` begins.
fn after_parentheses(code: &str) -> Option<&str> {
    let inside = code.trim_start().strip_prefix('(')?;
    let mut depth = 1;
    for (at, character) in inside.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 1 => return Some(inside[at + 1..].trim_start()),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns whether `statement` has the form `let (a, b) = (x, y);`, with or without an `else`.
fn is_tuple_binding(statement: &str) -> bool {
    let Some(after_pattern) = after_parentheses(&statement["let".len()..]) else { return false };
    let Some(value) = after_pattern.strip_prefix('=') else { return false };
    after_parentheses(value).is_some_and(|rest| rest.starts_with(';') || rest.starts_with("else"))
}

fn tuple_bindings(code: &str) -> Vec<usize> {
    words(code, "let").filter(|at| is_tuple_binding(&code[*at..])).collect()
}

fn filters_without_item(code: &str) -> Vec<usize> {
    code.match_indices(".filter(|_|").map(|(at, _)| at).collect()
}

#[test]
fn a_let_binds_one_value() {
    let places = places(tuple_bindings);
    assert!(places.is_empty(), "write one `let` for each value:\n{}", places.join("\n"));
}

#[test]
fn no_filter_hides_a_condition() {
    let places = places(filters_without_item);
    assert!(places.is_empty(), "write `if` in place of `.filter(|_| …)`:\n{}", places.join("\n"));
}

#[test]
fn only_a_tuple_that_is_taken_apart_at_once_is_refused() {
    assert!(is_tuple_binding("let (a, mut b) =\n (f(x), y.z());"));
    assert!(is_tuple_binding("let (Some(a), Ok(b)) = (x, y) else { return };"));
    assert!(!is_tuple_binding("let (sender, receiver) = channel();"));
    assert!(!is_tuple_binding("let (even, odd) = (0..9).partition(is_even);"));
    assert!(!is_tuple_binding("let pair = (x, y);"));
}
