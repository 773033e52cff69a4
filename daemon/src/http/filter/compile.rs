//! Compiles an expression: checks it against the fields of the elements, and parses its values.

use super::fields::{Field, FieldType};
use super::parser::{Expression, Operator, ParsedComparison};
use crate::go_format::regexp::{Compiler, Pattern};
use crate::http::protocol::query::{parse_bool, quoted};

/// The most comparisons in an expression. Each is evaluated for every element.
const COMPARISONS_MAX: usize = 64;
/// The memory limit of one regular expression.
const REGEX_BYTES_MAX: usize = 1 << 20;
/// The memory limit of all regular expressions in a filter, which get equal shares. The time to compile them is proportional to it.
const ALL_REGEX_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(super) enum Predicate {
    Not(Box<Predicate>),
    All(Vec<Predicate>),
    Any(Vec<Predicate>),
    Compare(Comparison),
}

#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) field_path: Vec<FieldPathStep>,
    pub(super) kind: &'static FieldType,
    pub(super) operator: Operator,
    pub(super) operand: Operand,
}

/// One step on the path to a field.
#[derive(Debug)]
pub(super) struct FieldPathStep {
    pub(super) name: String,
    pub(super) container: ContainerKind,
}

/// The kind of value that a step descends into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerKind {
    Record,
    RecordList,
    Map,
}

#[derive(Debug)]
pub(super) enum Operand {
    Text(String),
    Number(i64),
    Flag(bool),
    Pattern(Box<Pattern>),
}

pub(super) fn compile(expression: Expression, fields: &'static [Field]) -> Result<Predicate, String> {
    let comparisons = count_comparisons(&expression, |_| true);
    if comparisons > COMPARISONS_MAX {
        return Err(format!("the expression has {comparisons} comparisons; at most {COMPARISONS_MAX} are accepted"));
    }
    let share = ALL_REGEX_BYTES_MAX / count_comparisons(&expression, takes_pattern).max(1);
    compile_node(expression, fields, &mut Compiler::new(share.min(REGEX_BYTES_MAX)))
}

/// Counts the comparisons with these operators.
fn count_comparisons(expression: &Expression, is_counted: fn(Operator) -> bool) -> usize {
    match expression {
        Expression::Not(negated) => count_comparisons(negated, is_counted),
        Expression::All(parts) | Expression::Any(parts) => {
            parts.iter().map(|part| count_comparisons(part, is_counted)).sum()
        }
        Expression::Compare(comparison) => usize::from(is_counted(comparison.operator)),
    }
}

fn takes_pattern(operator: Operator) -> bool {
    matches!(operator, Operator::Matches | Operator::NotMatches)
}

fn compile_node(
    expression: Expression,
    fields: &'static [Field],
    patterns: &mut Compiler,
) -> Result<Predicate, String> {
    Ok(match expression {
        Expression::Not(negated) => Predicate::Not(Box::new(compile_node(*negated, fields, patterns)?)),
        Expression::All(parts) => Predicate::All(compile_nodes(parts, fields, patterns)?),
        Expression::Any(parts) => Predicate::Any(compile_nodes(parts, fields, patterns)?),
        Expression::Compare(comparison) => Predicate::Compare(compile_comparison(comparison, fields, patterns)?),
    })
}

fn compile_nodes(
    expressions: Vec<Expression>,
    fields: &'static [Field],
    patterns: &mut Compiler,
) -> Result<Vec<Predicate>, String> {
    expressions.into_iter().map(|expression| compile_node(expression, fields, patterns)).collect()
}

fn compile_comparison(
    comparison: ParsedComparison,
    fields: &'static [Field],
    patterns: &mut Compiler,
) -> Result<Comparison, String> {
    let ParsedComparison { selector, operator, value } = comparison;
    let quoted_selector = quoted(selector.join(".").as_bytes());
    let (field_path, kind) = resolve_selector(&selector, fields)?;
    if !is_supported(kind, operator) {
        return Err(format!(
            "Invalid match operator {} for selector {quoted_selector}",
            quoted(name(operator).as_bytes())
        ));
    }
    let coercion_error = |go_function: &str| {
        let value = quoted(value.as_bytes());
        format!(
            "Failed to coerce value {value} for selector {quoted_selector}: strconv.{go_function}: parsing {value}: invalid syntax"
        )
    };
    let operand = match kind {
        _ if takes_pattern(operator) => Operand::Pattern(Box::new(compile_pattern(&value, patterns)?)),
        FieldType::Number => Operand::Number(value.parse().map_err(|_| coercion_error("ParseInt"))?),
        FieldType::Flag => Operand::Flag(parse_bool(value.as_bytes()).ok_or_else(|| coercion_error("ParseBool"))?),
        FieldType::Text | FieldType::TextList | FieldType::Map(_) | FieldType::Record(_) | FieldType::RecordList(_) => {
            Operand::Text(value)
        }
    };
    Ok(Comparison { field_path, kind, operator, operand })
}

/// Returns the path to the field, and the field's kind. The first name is one of `fields`, and each further name selects from the value
/// before it.
fn resolve_selector(
    selector: &[String],
    fields: &'static [Field],
) -> Result<(Vec<FieldPathStep>, &'static FieldType), String> {
    let mut steps = Vec::with_capacity(selector.len());
    let mut kind: Option<&'static FieldType> = None;
    for (depth, name) in selector.iter().enumerate() {
        let (container, selected_kind) = match kind {
            None => (ContainerKind::Record, field_type(fields, name)),
            Some(FieldType::Record(fields)) => (ContainerKind::Record, field_type(fields, name)),
            Some(FieldType::RecordList(fields)) => (ContainerKind::RecordList, field_type(fields, name)),
            Some(FieldType::Map(values)) => (ContainerKind::Map, Some(*values)),
            // These have no fields, so the selector is refused below.
            Some(FieldType::Text | FieldType::Number | FieldType::Flag | FieldType::TextList) => {
                (ContainerKind::Record, None)
            }
        };
        let Some(selected_kind) = selected_kind else {
            return Err(format!("Selector {} is not valid", quoted(selector[..=depth].join(".").as_bytes())));
        };
        steps.push(FieldPathStep { name: name.clone(), container });
        kind = Some(selected_kind);
    }
    Ok((steps, kind.expect("a selector has a name")))
}

fn field_type(fields: &'static [Field], name: &str) -> Option<&'static FieldType> {
    fields.iter().find(|(field_name, _)| *field_name == name).map(|(_, kind)| kind)
}

fn is_supported(kind: &FieldType, operator: Operator) -> bool {
    use Operator::{Equal, In, IsEmpty, IsNotEmpty, Matches, NotEqual, NotIn, NotMatches};
    match kind {
        FieldType::Text => matches!(operator, Equal | NotEqual | In | NotIn | Matches | NotMatches),
        FieldType::Number | FieldType::Flag => matches!(operator, Equal | NotEqual),
        FieldType::TextList | FieldType::Map(_) => matches!(operator, In | NotIn | IsEmpty | IsNotEmpty),
        FieldType::RecordList(_) => matches!(operator, IsEmpty | IsNotEmpty),
        FieldType::Record(_) => false,
    }
}

fn name(operator: Operator) -> &'static str {
    match operator {
        Operator::Equal => "Equal",
        Operator::NotEqual => "Not Equal",
        Operator::In => "In",
        Operator::NotIn => "Not In",
        Operator::IsEmpty => "Is Empty",
        Operator::IsNotEmpty => "Is Not Empty",
        Operator::Matches => "Matches",
        Operator::NotMatches => "Not Matches",
    }
}

fn compile_pattern(text: &str, patterns: &mut Compiler) -> Result<Pattern, String> {
    patterns
        .compile_with_cost(text)
        .map_err(|why| format!("Failed to compile regular expression {}: {why}", quoted(text.as_bytes())))
}
