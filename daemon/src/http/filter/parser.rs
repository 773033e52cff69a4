//! Parses filter expressions.
//!
//! The language is defined by a grammar with ordered choices, and its error texts name the tokens that were expected at the farthest
//! position that any choice reached. So this parser tries the same choices in the same order, and records what it expected. Unlike the
//! original, it never parses a group twice, so its time is linear in the length of the text.

use crate::http::protocol::query::quoted;
use std::collections::BTreeSet;

/// The deepest nesting of groups and negations.
const DEPTH_MAX: usize = 64;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Expression {
    Not(Box<Expression>),
    All(Vec<Expression>),
    Any(Vec<Expression>),
    Compare(ParsedComparison),
}

/// One comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedComparison {
    pub(super) selector: Vec<String>,
    pub(super) operator: Operator,
    /// The value as written; empty for an operator that takes none.
    pub(super) value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    In,
    NotIn,
    IsEmpty,
    IsNotEmpty,
    Matches,
    NotMatches,
}

/// Returns the expression, or the error if the text is invalid.
pub(super) fn parse(text: &str) -> Result<Expression, String> {
    let mut parser = Parser { text, offset: 0, depth: 0, farthest_error_offset: 0, expected_tokens: BTreeSet::new() };
    parser.take_blanks();
    if let Some(expression) = parser.or_expression()? {
        parser.take_blanks();
        if parser.expect_end() {
            return Ok(expression);
        }
    }
    Err(parser.no_match_error())
}

/// `None` means that the text does not match this choice, so the next one is tried. An error ends the parsing.
type RuleResult<T> = Result<Option<T>, String>;

struct Parser<'t> {
    text: &'t str,
    offset: usize,
    depth: usize,
    /// The farthest position at which a token was missing, and the tokens that were expected there.
    farthest_error_offset: usize,
    expected_tokens: BTreeSet<ExpectedToken>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ExpectedToken {
    Word(&'static str),
    CharacterClass(&'static str),
    End,
}

const WHITESPACE_CLASS: ExpectedToken = ExpectedToken::CharacterClass("[ \\t\\r\\n]");

impl<'t> Parser<'t> {
    fn record_expected(&mut self, token: ExpectedToken) {
        if self.offset > self.farthest_error_offset {
            self.farthest_error_offset = self.offset;
            self.expected_tokens.clear();
        }
        if self.offset == self.farthest_error_offset {
            self.expected_tokens.insert(token);
        }
    }

    fn next_is(&self, is_in_class: impl Fn(u8) -> bool) -> bool {
        self.text.as_bytes().get(self.offset).is_some_and(|byte| is_in_class(*byte))
    }

    fn take_word(&mut self, word: &'static str) -> bool {
        let is_next = self.text[self.offset..].starts_with(word);
        if is_next {
            self.offset += word.len();
        } else {
            self.record_expected(ExpectedToken::Word(word));
        }
        is_next
    }

    /// Consumes all following characters of this class. Returns whether there was at least one.
    fn take_while(&mut self, class: ExpectedToken, is_in_class: impl Fn(u8) -> bool) -> bool {
        let start = self.offset;
        while self.next_is(&is_in_class) {
            self.offset += 1;
        }
        self.record_expected(class);
        self.offset > start
    }

    fn take_blanks(&mut self) -> bool {
        self.take_while(WHITESPACE_CLASS, |byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n'))
    }

    fn expect_end(&mut self) -> bool {
        let is_end = self.offset == self.text.len();
        if !is_end {
            self.record_expected(ExpectedToken::End);
        }
        is_end
    }

    /// Consumes words that are each preceded by blanks.
    fn take_words(&mut self, words: &[&'static str]) -> bool {
        words.iter().all(|word| self.take_blanks() && self.take_word(word))
    }

    fn or_expression(&mut self) -> RuleResult<Expression> {
        self.operator_chain("or", Self::and_expression, Expression::Any)
    }

    fn and_expression(&mut self) -> RuleResult<Expression> {
        self.operator_chain("and", Self::not_expression, Expression::All)
    }

    /// Parses parts that are separated by `word`, such as `a and b and c`. Returns a single part as it is, and combines several with
    /// `join`.
    fn operator_chain(
        &mut self,
        word: &'static str,
        part: fn(&mut Self) -> RuleResult<Expression>,
        join: fn(Vec<Expression>) -> Expression,
    ) -> RuleResult<Expression> {
        let Some(first) = part(self)? else { return Ok(None) };
        let mut parts = vec![first];
        loop {
            let before = self.offset;
            if self.take_words(&[word])
                && self.take_blanks()
                && let Some(next) = part(self)?
            {
                parts.push(next);
            } else {
                self.offset = before;
                break;
            }
        }
        Ok(if parts.len() == 1 { parts.pop() } else { Some(join(parts)) })
    }

    fn not_expression(&mut self) -> RuleResult<Expression> {
        let start = self.offset;
        if self.take_word("not")
            && self.take_blanks()
            && let Some(negated) = self.with_depth_limit(Self::not_expression)?
        {
            return Ok(Some(Expression::Not(Box::new(negated))));
        }
        self.offset = start;
        self.group_expression()
    }

    /// Parses an expression in parentheses, or else a comparison.
    fn group_expression(&mut self) -> RuleResult<Expression> {
        let start = self.offset;
        if self.take_word("(") {
            self.take_blanks();
            if let Some(inner) = self.with_depth_limit(Self::or_expression)? {
                self.take_blanks();
                return if self.take_word(")") {
                    Ok(Some(inner))
                } else {
                    Err(self.error("grouping", "Unmatched parentheses"))
                };
            }
            self.offset = start;
        }
        self.comparison()
    }

    fn with_depth_limit(&mut self, part: fn(&mut Self) -> RuleResult<Expression>) -> RuleResult<Expression> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(format!("the expression is nested more than {DEPTH_MAX} levels deep"));
        }
        let parsed = part(self)?;
        self.depth -= 1;
        Ok(parsed)
    }

    fn comparison(&mut self) -> RuleResult<Expression> {
        let comparison = match self.selector_first_comparison()? {
            Some(comparison) => Some(comparison),
            None => self.value_first_comparison()?,
        };
        Ok(comparison.map(Expression::Compare))
    }

    /// Parses a comparison such as `Port == 80` or `Tags is empty`.
    fn selector_first_comparison(&mut self) -> RuleResult<ParsedComparison> {
        let start = self.offset;
        let Some(selector) = self.selector()? else { return Ok(None) };
        let after_selector = self.offset;
        if let Some(operator) = self.binary_operator()
            && let Some(value) = self.value()?
        {
            return Ok(Some(ParsedComparison { selector, operator, value }));
        }
        for (words, operator) in
            [(&["is", "empty"][..], Operator::IsEmpty), (&["is", "not", "empty"], Operator::IsNotEmpty)]
        {
            self.offset = after_selector;
            if self.take_words(words) {
                return Ok(Some(ParsedComparison { selector, operator, value: String::new() }));
            }
        }
        self.offset = start;
        Ok(None)
    }

    /// Parses a comparison such as `"web" in Tags`.
    fn value_first_comparison(&mut self) -> RuleResult<ParsedComparison> {
        let start = self.offset;
        let Some(value) = self.value()? else { return Ok(None) };
        let after_value = self.offset;
        for (words, operator) in [(&["in"][..], Operator::In), (&["not", "in"], Operator::NotIn)] {
            self.offset = after_value;
            if self.take_words(words) && self.take_blanks() {
                let Some(selector) = self.selector()? else { return Err(self.error("match", "Invalid selector")) };
                return Ok(Some(ParsedComparison { selector, operator, value }));
            }
        }
        self.offset = start;
        Ok(None)
    }

    /// Parses an operator between a selector and a value, with the blanks around it.
    fn binary_operator(&mut self) -> Option<Operator> {
        let start = self.offset;
        for (sign, operator) in [("==", Operator::Equal), ("!=", Operator::NotEqual)] {
            self.offset = start;
            self.take_blanks();
            if self.take_word(sign) {
                self.take_blanks();
                return Some(operator);
            }
        }
        for (words, operator) in [
            (&["contains"][..], Operator::In),
            (&["not", "contains"], Operator::NotIn),
            (&["matches"], Operator::Matches),
            (&["not", "matches"], Operator::NotMatches),
        ] {
            self.offset = start;
            if self.take_words(words) && self.take_blanks() {
                return Some(operator);
            }
        }
        self.offset = start;
        None
    }

    /// Parses a path such as `Service.Meta["key"]` into its names. Each name after the first follows a dot or is in brackets.
    fn selector(&mut self) -> RuleResult<Vec<String>> {
        let Some(first) = self.identifier() else { return Ok(None) };
        let mut names = vec![first.to_owned()];
        loop {
            let before = self.offset;
            if self.take_word(".")
                && let Some(name) = self.identifier()
            {
                names.push(name.to_owned());
                continue;
            }
            self.offset = before;
            let Some(name) = self.index()? else { return Ok(Some(names)) };
            names.push(name);
        }
    }

    fn identifier(&mut self) -> Option<&'t str> {
        let start = self.offset;
        if !self.next_is(|byte| byte.is_ascii_alphabetic()) {
            self.record_expected(ExpectedToken::CharacterClass("[a-zA-Z]"));
            return None;
        }
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'/');
        self.take_while(ExpectedToken::CharacterClass("[a-zA-Z0-9_/]"), is_part);
        Some(&self.text[start..self.offset])
    }

    /// Parses an index such as `["name"]`.
    fn index(&mut self) -> RuleResult<String> {
        if !self.take_word("[") {
            return Ok(None);
        }
        self.take_blanks();
        let Some(name) = self.string()? else { return Err(self.error("index", "Invalid index")) };
        self.take_blanks();
        if self.take_word("]") { Ok(Some(name)) } else { Err(self.error("index", "Unclosed index expression")) }
    }

    /// Parses the value of a comparison: a bare word, which looks like a selector, a number or a string.
    fn value(&mut self) -> RuleResult<String> {
        if let Some(names) = self.selector()? {
            return Ok(Some(names.join(".")));
        }
        match self.number()? {
            Some(number) => Ok(Some(number)),
            None => self.string(),
        }
    }

    /// Parses a decimal number without leading zeros, which a blank, `)` or the end has to follow. Returns `None` if no number begins here.
    fn number(&mut self) -> RuleResult<String> {
        let start = self.offset;
        self.take_word("-");
        let digits = ExpectedToken::CharacterClass("[0-9]");
        if !self.take_word("0") {
            if !self.next_is(|byte| (b'1'..=b'9').contains(&byte)) {
                self.record_expected(ExpectedToken::CharacterClass("[1-9]"));
                self.offset = start;
                return Ok(None);
            }
            self.take_while(digits, |byte| byte.is_ascii_digit());
        }
        let integer_end = self.offset;
        let has_fraction = self.take_word(".") && self.take_while(digits, |byte| byte.is_ascii_digit());
        if !has_fraction {
            self.offset = integer_end;
        }
        // The delimiter is only looked at, not consumed.
        let end = self.offset;
        let is_delimited = self.take_blanks() || self.expect_end() || self.take_word(")");
        self.offset = end;
        if is_delimited {
            Ok(Some(self.text[start..end].to_owned()))
        } else {
            Err(self.error("number", "Invalid number literal"))
        }
    }

    /// Parses a string in double quotes, which may contain escapes, or a raw string in backticks. The string ends at the first closing
    /// quote, even after a backslash.
    fn string(&mut self) -> RuleResult<String> {
        let start = self.offset;
        let is_raw = self.take_word("`");
        if !is_raw && !self.take_word("\"") {
            return Ok(None);
        }
        let quote = if is_raw { '`' } else { '"' };
        let rest = &self.text[self.offset..];
        let Some(length) = rest.find(quote) else {
            self.offset = self.text.len();
            return Err(self.error("string", "Unterminated string literal"));
        };
        let inner = &rest[..length];
        let text = if is_raw { Some(inner.replace('\r', "")) } else { unescape_string(inner) };
        if text.is_none() {
            self.offset = start;
            return Err(self.error("string", "invalid syntax"));
        }
        self.offset += length + 1;
        Ok(text)
    }

    fn error(&self, rule: &str, message: &str) -> String {
        format!("{}: rule \"{rule}\": {message}", self.format_position(self.offset))
    }

    fn no_match_error(&self) -> String {
        let mut expected: Vec<String> = Vec::new();
        for token in &self.expected_tokens {
            match token {
                ExpectedToken::Word(word) => expected.push(quoted(word.as_bytes())),
                ExpectedToken::CharacterClass(class) => expected.push((*class).to_owned()),
                ExpectedToken::End => {}
            }
        }
        expected.sort_unstable();
        if self.expected_tokens.contains(&ExpectedToken::End) {
            expected.push("EOF".to_owned());
        }
        let last = expected.pop().unwrap_or_default();
        let list = if expected.is_empty() { last } else { format!("{} or {last}", expected.join(", ")) };
        format!("{}: no match found, expected: {list}", self.format_position(self.farthest_error_offset))
    }

    /// Formats a position as `line:column (offset)`. As in the original, a line begins with the line break before it.
    fn format_position(&self, at: usize) -> String {
        let before = &self.text[..at];
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        let lines = 1 + before.matches('\n').count();
        if self.text[at..].starts_with('\n') {
            return format!("{}:0 ({at})", lines + 1);
        }
        format!("{lines}:{column} ({at})")
    }
}

/// Decodes the content of a double-quoted string as Go does, or returns `None` if it is invalid.
fn unescape_string(inner: &str) -> Option<String> {
    if inner.contains('\n') {
        return None;
    }
    let mut out = String::with_capacity(inner.len());
    let mut rest = inner;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        out.push_str(plain);
        let escape = escaped.chars().next()?;
        rest = &escaped[escape.len_utf8()..];
        let digits = match escape {
            'x' => 2,
            'u' => 4,
            'U' => 8,
            _ => 0,
        };
        if digits > 0 {
            let code = rest.get(..digits).filter(|code| code.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
            out.push(char::from_u32(u32::from_str_radix(code, 16).ok()?)?);
            rest = &rest[digits..];
            continue;
        }
        out.push(match escape {
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            '\\' => '\\',
            _ => return None,
        });
    }
    out.push_str(rest);
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison_of(selector: &[&str], operator: Operator, value: &str) -> Expression {
        let selector = selector.iter().map(|name| (*name).to_owned()).collect();
        Expression::Compare(ParsedComparison { selector, operator, value: value.to_owned() })
    }

    #[test]
    fn comparisons_are_parsed() {
        let table = [
            ("Port == 80", comparison_of(&["Port"], Operator::Equal, "80")),
            ("Port!=-0.5", comparison_of(&["Port"], Operator::NotEqual, "-0.5")),
            ("Name == a.b", comparison_of(&["Name"], Operator::Equal, "a.b")),
            ("Tags not contains `a\\b`", comparison_of(&["Tags"], Operator::NotIn, "a\\b")),
            ("\"a\\tb\" in Tags", comparison_of(&["Tags"], Operator::In, "a\tb")),
            ("7 not in Meta[ \"k é\" ].x", comparison_of(&["Meta", "k é", "x"], Operator::NotIn, "7")),
            ("Meta is not empty", comparison_of(&["Meta"], Operator::IsNotEmpty, "")),
            ("notes not matches x", comparison_of(&["notes"], Operator::NotMatches, "x")),
        ];
        for (text, expected) in table {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn negation_binds_tighter_than_conjunction_and_conjunction_tighter_than_disjunction() {
        let is = |name: &str| comparison_of(&[name], Operator::IsEmpty, "");
        let expected = Expression::Any(vec![
            Expression::All(vec![Expression::Not(Box::new(is("a"))), is("b")]),
            Expression::All(vec![is("c"), Expression::Any(vec![is("d"), is("e")])]),
        ]);
        let text = "not a is empty and b is empty or c is empty and (d is empty or e is empty)";
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn errors_name_the_position_and_the_expected_tokens() {
        let blank = "[ \\t\\r\\n]";
        let value = format!("\"-\", \"0\", \"\\\"\", \"`\", {blank}, [1-9] or [a-zA-Z]");
        let table = [
            (
                "Node =",
                format!(
                    "1:6 (5): no match found, expected: \"!=\", \"==\", \"contains\", \"in\", \"is\", \"matches\", \"not\" or {blank}"
                ),
            ),
            ("CheckID == _node_maintenance", format!("1:12 (11): no match found, expected: {value}")),
            ("7 == 7", format!("1:3 (2): no match found, expected: \"in\", \"not\" or {blank}")),
            ("a in b c", format!("1:8 (7): no match found, expected: \"and\", \"or\", {blank} or EOF")),
            ("a == 3x", "1:7 (6): rule \"number\": Invalid number literal".to_owned()),
            ("a == \"b", "1:8 (7): rule \"string\": Unterminated string literal".to_owned()),
            ("a[3] == b", "1:3 (2): rule \"index\": Invalid index".to_owned()),
            ("a[\"b\" == 3", "1:7 (6): rule \"index\": Unclosed index expression".to_owned()),
            ("a in 32", "1:6 (5): rule \"match\": Invalid selector".to_owned()),
            ("(a == 4", "1:8 (7): rule \"grouping\": Unmatched parentheses".to_owned()),
        ];
        for (text, error) in table {
            assert_eq!(parse(text).unwrap_err(), error, "{text}");
        }
    }
}
