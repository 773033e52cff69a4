//! Shows how two values differ.

use konsul_api::text::{escape_single_line, hex};
use sha2::{Digest as _, Sha256};
use similar::{Algorithm, DiffTag, capture_diff_slices, group_diff_ops};

/// Number of unchanged lines that are shown before and after a change.
const CONTEXT_LINES: usize = 2;

/// Returns every line that is removed (`-`) or added (`+`), with some unchanged lines around it. `@@ line N` follows omitted lines, and
/// counts the lines of `before`. A binary value is only described.
pub(crate) fn diff_lines(before: Option<&[u8]>, after: &[u8]) -> Vec<String> {
    let before = before.unwrap_or_default();
    if is_binary(before) || is_binary(after) {
        return [mark_value('-', before), mark_value('+', after)].concat();
    }
    let old = split_lines(before);
    let new = split_lines(after);
    if before != after && old.iter().map(|line| strip_cr(line)).eq(new.iter().map(|line| strip_cr(line))) {
        return vec!["(only ends of lines differ)".to_owned()];
    }
    let mut shown = Vec::new();
    for group in group_diff_ops(capture_diff_slices(Algorithm::Myers, &old, &new), CONTEXT_LINES) {
        let start = group.first().map_or(0, |op| op.old_range().start);
        if start > 0 {
            shown.push(format!("@@ line {}", start + 1));
        }
        for (tag, removed, added) in group.iter().map(similar::DiffOp::as_tag_tuple) {
            if tag == DiffTag::Equal {
                shown.extend(mark_lines(' ', &old[removed]));
            } else {
                shown.extend(mark_lines('-', &old[removed]).into_iter().chain(mark_lines('+', &new[added])));
            }
        }
    }
    let has_break = after.ends_with(b"\n");
    if !old.is_empty() && !new.is_empty() && before.ends_with(b"\n") != has_break {
        shown.push(format!("(the final line break is {})", if has_break { "added" } else { "removed" }));
    }
    shown
}

/// Escapes one line for a terminal. Also escapes combining accents, because `é` and `e` with an accent look the same.
pub(crate) fn escape_line(line: &[u8]) -> String {
    let is_accent = |c: char| ('\u{300}'..='\u{36f}').contains(&c);
    let shown = escape_single_line(line);
    if !shown.contains(is_accent) {
        return shown;
    }
    shown.chars().map(|c| if is_accent(c) { c.escape_unicode().to_string() } else { c.to_string() }).collect()
}

/// Returns whether a value has no readable lines. Text in a code page such as Latin-1 has them.
fn is_binary(value: &[u8]) -> bool {
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    value.contains(&0) || (std::str::from_utf8(value).is_err() && value.iter().any(is_control))
}

fn split_lines(value: &[u8]) -> Vec<&[u8]> {
    value.split_inclusive(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\n").unwrap_or(line)).collect()
}

fn strip_cr(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}

fn mark_lines(mark: char, lines: &[&[u8]]) -> Vec<String> {
    lines.iter().map(|line| format!("{mark} {}", escape_line(line))).collect()
}

fn mark_value(mark: char, value: &[u8]) -> Vec<String> {
    if !is_binary(value) {
        return mark_lines(mark, &split_lines(value));
    }
    vec![format!("{mark} ({} bytes, not text, SHA-256 {}…)", value.len(), hex(&Sha256::digest(value)[..6]))]
}

#[cfg(test)]
mod tests {
    use super::diff_lines;

    #[test]
    fn lines_that_differ_are_shown_with_their_neighbours() {
        assert_eq!(diff_lines(Some(b"a\nb\nc"), b"a\nB\nB2\nc"), ["  a", "- b", "+ B", "+ B2", "  c"]);
        assert_eq!(diff_lines(None, b"a"), ["+ a"]);
        assert_eq!(diff_lines(Some(b"a\r\nb"), b"a\nb\n"), ["(only ends of lines differ)"]);
        assert_eq!(diff_lines(Some(b"a"), b"b\n"), ["- a", "+ b", "(the final line break is added)"]);
        assert_eq!(diff_lines(Some("é".as_bytes()), "e\u{301}".as_bytes()), ["- é", "+ e\\u{301}"]);
    }

    #[test]
    fn every_change_of_a_long_text_is_shown() {
        let before: String = (1..=40).map(|n| format!("{n}\n")).collect();
        let after = before.replacen("2\n", "two\n", 1).replace("30\n", "thirty\n");
        assert_eq!(
            diff_lines(Some(before.as_bytes()), after.as_bytes()).join("|"),
            "  1|- 2|+ two|  3|  4|@@ line 28|  28|  29|- 30|+ thirty|  31|  32"
        );
        assert_eq!(diff_lines(Some("old\n".repeat(10_000).as_bytes()), "new\n".repeat(11).as_bytes()).len(), 10_011);
    }

    #[test]
    fn the_diff_distinguishes_non_utf8_values_of_equal_length() {
        assert_eq!(diff_lines(Some(b"caf\xe9\nt=30"), b"caf\xe9\nt=90"), ["  caf\\xe9", "- t=30", "+ t=90"]);
        let shown = diff_lines(Some(b"\0\x01"), b"\0\x02");
        assert!(shown[0].starts_with("- (2 bytes, not text") && shown[0][1..] != shown[1][1..], "{shown:?}");
    }
}
