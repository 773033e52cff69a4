//! Compiles the regular expressions of clients: those of filters, query templates and events. Their cost is limited before the work.
//!
//! As in Go, `\w`, `\d`, `\s` and `\b` know only ASCII. With all of Unicode, each `\w` would take 50 KiB.

use regex::{Regex, RegexBuilder};
use regex_syntax::ast::{self, AssertionKind, Ast, ClassPerl, ClassPerlKind, ClassSetItem, Flag, Flags, Span};
use regex_syntax::ast::{RepetitionKind, RepetitionRange};
use std::convert::Infallible;

/// The longest expression. No row of the state holds a longer one.
const PATTERN_BYTES_MAX: usize = konsul_state::ROW_BYTES_MAX;
/// The most large classes, such as `\pL`. The size limit of the library applies only after it has built all classes.
const LARGE_CLASSES_MAX: usize = 512;
/// With `(?i)`, a large class counts this many times, because the library visits each of its characters.
const CASE_FOLDING_COST_FACTOR: usize = 32;

/// The reason why an expression is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RegexpError {
    #[error("it is too large")]
    TooLarge,
    #[error("{0}")]
    Invalid(String),
}

impl RegexpError {
    /// Takes the last line of the library's error. The lines before it mark the place of the error for a terminal.
    fn invalid(error: &impl ToString) -> RegexpError {
        let text = error.to_string();
        RegexpError::Invalid(text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned())
    }
}

/// A compiled expression, with the cost of matching it.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(crate) regex: Regex,
    /// The number of its parts, with counted repetitions written out. A match may visit each of them for each byte.
    pub(crate) match_steps_per_byte: u64,
}

/// Counts the nodes of an expression as if its counted repetitions were written out: `a{3}` contains `a` three times. The parser limits the
/// depth of this recursion.
fn count_expanded_nodes(tree: &Ast) -> u64 {
    let sum = |trees: &[Ast]| trees.iter().map(count_expanded_nodes).fold(0, u64::saturating_add);
    let inside = match tree {
        Ast::Repetition(repetition) => {
            let times = match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(times)
                    | RepetitionRange::AtLeast(times)
                    | RepetitionRange::Bounded(_, times),
                ) => times.max(1),
                RepetitionKind::ZeroOrOne | RepetitionKind::ZeroOrMore | RepetitionKind::OneOrMore => 1,
            };
            count_expanded_nodes(&repetition.ast).saturating_mul(times.into())
        }
        Ast::Group(group) => count_expanded_nodes(&group.ast),
        Ast::Alternation(alternation) => sum(&alternation.asts),
        Ast::Concat(concat) => sum(&concat.asts),
        _leaf => 0,
    };
    inside.saturating_add(1)
}

/// Compiles the expressions of one request, which share the limit of large classes.
#[derive(Debug)]
pub(crate) struct Compiler {
    compiled_bytes_max: usize,
    large_classes_left: usize,
}

impl Compiler {
    /// `compiled_bytes_max` limits the compiled size of each expression.
    pub(crate) fn new(compiled_bytes_max: usize) -> Compiler {
        Compiler { compiled_bytes_max, large_classes_left: LARGE_CLASSES_MAX }
    }

    /// Compiles an expression for short texts.
    pub(crate) fn compile(&mut self, text: &str) -> Result<Regex, RegexpError> {
        self.compile_with_cost(text).map(|pattern| pattern.regex)
    }

    /// Compiles an expression with the meaning that it has in Go, and estimates the cost of a match. Subtracts its large classes from the
    /// limit of this compiler.
    pub(crate) fn compile_with_cost(&mut self, text: &str) -> Result<Pattern, RegexpError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(RegexpError::TooLarge);
        }
        let tree = ast::parse::Parser::new().parse(text).map_err(|error| RegexpError::invalid(&error))?;
        let Ok(analysis) = ast::visit(&tree, PatternAnalysis::default());
        self.large_classes_left =
            self.large_classes_left.checked_sub(analysis.large_class_cost()).ok_or(RegexpError::TooLarge)?;
        let mut builder = RegexBuilder::new(&analysis.apply_replacements(text));
        // The second limit is that of the cache for searches.
        builder.size_limit(self.compiled_bytes_max).dfa_size_limit(2 * self.compiled_bytes_max);
        let regex = builder.build().map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => RegexpError::TooLarge,
            other => RegexpError::invalid(&other),
        })?;
        Ok(Pattern { regex, match_steps_per_byte: count_expanded_nodes(&tree) })
    }
}

/// The parts of an expression that are expensive, or that have another meaning in Go.
#[derive(Debug, Default)]
struct PatternAnalysis {
    /// The number of classes that may have most characters of Unicode.
    large_classes: usize,
    ignores_case: bool,
    /// The escapes that are replaced, in the order of the text.
    replacements: Vec<(Span, &'static str)>,
}

impl PatternAnalysis {
    fn large_class_cost(&self) -> usize {
        self.large_classes * if self.ignores_case { CASE_FOLDING_COST_FACTOR } else { 1 }
    }

    fn apply_replacements(&self, text: &str) -> String {
        let mut out = String::new();
        let mut copied = 0;
        for (span, replacement) in &self.replacements {
            out.extend([&text[copied..span.start.offset], replacement]);
            copied = span.end.offset;
        }
        out + &text[copied..]
    }

    fn record_flags(&mut self, flags: &Flags) {
        if flags.flag_state(Flag::CaseInsensitive) == Some(true) {
            self.ignores_case = true;
        }
    }

    /// Records the replacement for `\d`, `\s`, `\w` or a negation of these, because Go defines them for ASCII only. The replacements are
    /// also valid inside of brackets.
    fn record_escape(&mut self, class: &ClassPerl) {
        let replacement = match (&class.kind, class.negated) {
            (ClassPerlKind::Digit, false) => "[0-9]",
            (ClassPerlKind::Digit, true) => "[^0-9]",
            (ClassPerlKind::Space, false) => r"[\t\n\f\r\x20]",
            (ClassPerlKind::Space, true) => r"[^\t\n\f\r\x20]",
            (ClassPerlKind::Word, false) => "[0-9A-Za-z_]",
            (ClassPerlKind::Word, true) => "[^0-9A-Za-z_]",
        };
        self.replacements.push((class.span, replacement));
    }
}

impl ast::Visitor for PatternAnalysis {
    type Output = PatternAnalysis;
    type Err = Infallible;

    fn finish(self) -> Result<PatternAnalysis, Infallible> {
        Ok(self)
    }

    fn visit_pre(&mut self, part: &Ast) -> Result<(), Infallible> {
        match part {
            Ast::Flags(set) => self.record_flags(&set.flags),
            Ast::Group(group) => {
                if let Some(flags) = group.flags() {
                    self.record_flags(flags);
                }
            }
            Ast::ClassUnicode(_) => self.large_classes += 1,
            Ast::ClassPerl(class) => self.record_escape(class),
            Ast::Assertion(assertion) if assertion.kind == AssertionKind::WordBoundary => {
                self.replacements.push((assertion.span, r"(?-u:\b)"));
            }
            Ast::Assertion(assertion) if assertion.kind == AssertionKind::NotWordBoundary => {
                self.replacements.push((assertion.span, r"(?-u:\B)"));
            }
            _cheap => {}
        }
        Ok(())
    }

    /// Visits an item inside of brackets: records its replacement if it is an escape such as `\d`, and counts it if it is a large class.
    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        let is_large = match item {
            ClassSetItem::Perl(class) => {
                self.record_escape(class);
                class.negated
            }
            ClassSetItem::Ascii(class) => class.negated,
            ClassSetItem::Range(range) => !range.end.c.is_ascii(),
            ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => true,
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) | ClassSetItem::Union(_) => false,
        };
        self.large_classes += usize::from(is_large);
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), Infallible> {
        self.large_classes += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compiled(text: &str) -> Result<Regex, RegexpError> {
        Compiler::new(256 << 10).compile(text)
    }

    #[test]
    fn escapes_have_the_meaning_that_they_have_in_go() {
        for (text, matching, other) in [
            (r"^[\w-]{1,63}$", "web-1_a", "wéb"),
            (r"^(\w+)-(\w+)-(\w+)-(\w+)-(\w+)-(\w+)$", "a-b-c-d-e-f", "a-b"),
            (r"^é\d\D$", "é1x", "é٣x"),
            (r"(?x)^ \s \S $", " \u{a0}", "\u{a0}a"),
            (r"^[^\W\d]+\W$", "abé", "a1é"),
            (r"(?i)\bWEB\B", "éweb1", "éwebé"),
            (r"^\\w\pL$", r"\wé", "aé"),
        ] {
            let expression = compiled(text).unwrap();
            assert!(expression.is_match(matching) && !expression.is_match(other), "{text}");
        }
        assert_eq!(compiled("(").unwrap_err().to_string(), "unclosed group");
    }

    #[test]
    fn patterns_that_are_expensive_to_compile_are_refused_even_if_their_compiled_size_is_small() {
        for text in [
            format!("(?i){}", r"\p{Any}".repeat(17)),
            format!("(?i:{})", r"[\x00-\x{10FFFF}]".repeat(17)),
            format!("(?i){}", r"[a\W]".repeat(17)),
            format!("(?i){}[^b]{}", "[a".repeat(17), "]".repeat(17)),
            format!("[{}]", r"\pL".repeat(LARGE_CLASSES_MAX + 1)),
            format!("[{}]", "a".repeat(PATTERN_BYTES_MAX)),
        ] {
            assert_eq!(compiled(&text).unwrap_err(), RegexpError::TooLarge, "{text:.40}");
        }
        compiled(&format!("(?i){}", r"[^-]+[\w.]\W".repeat(20))).unwrap();
    }

    #[test]
    fn the_regular_expressions_of_one_request_share_one_cost_limit() {
        let mut compiler = Compiler::new(256 << 10);
        let accepted = (0..64).take_while(|_| compiler.compile("(?i)[а-я]").is_ok()).count();
        assert_eq!(accepted, LARGE_CLASSES_MAX / CASE_FOLDING_COST_FACTOR);
    }
}
