//! Evaluates an expression on the JSON of an element.

use super::budget::{BudgetExceeded, RegexTimeBudget};
use super::compile::{Comparison, ContainerKind, FieldPathStep, Operand, Predicate};
use super::fields::FieldType;
use super::parser::Operator;
use crate::go_format::json::{self, Kind as Json, Value};
use crate::http::protocol::query::parse_nanos;
use std::borrow::Cow;

/// Returns whether the element passes the test.
pub(super) fn evaluate(test: &Predicate, element: &[u8], budget: &mut RegexTimeBudget) -> Result<bool, BudgetExceeded> {
    let Ok(element) = json::parse(element) else { return Ok(false) };
    satisfies_predicate(test, element, budget)
}

/// Returns whether the test requires another value for one of these fields, which are given by name.
pub(super) fn rules_out(test: &Predicate, texts: &[(&str, &str)]) -> bool {
    match test {
        Predicate::All(tests) => tests.iter().any(|test| rules_out(test, texts)),
        Predicate::Any(tests) => tests.iter().all(|test| rules_out(test, texts)),
        Predicate::Compare(Comparison {
            field_path,
            operator: Operator::Equal,
            operand: Operand::Text(wanted),
            ..
        }) => {
            let [field] = &field_path[..] else { return false };
            texts.iter().any(|(name, text)| *name == field.name && text != wanted)
        }
        Predicate::Compare(_) | Predicate::Not(_) => false,
    }
}

fn satisfies_predicate(
    test: &Predicate,
    element: Value<'_>,
    budget: &mut RegexTimeBudget,
) -> Result<bool, BudgetExceeded> {
    Ok(match test {
        Predicate::Not(negated) => !satisfies_predicate(negated, element, budget)?,
        Predicate::All(tests) => try_all(tests.iter().map(|test| satisfies_predicate(test, element, budget)))?,
        Predicate::Any(tests) => try_any(tests.iter().map(|test| satisfies_predicate(test, element, budget)))?,
        Predicate::Compare(comparison) => comparison.evaluate(Some(element), &comparison.field_path, budget)?,
    })
}

/// Stops at the first result that is true or an error.
fn try_any(results: impl Iterator<Item = Result<bool, BudgetExceeded>>) -> Result<bool, BudgetExceeded> {
    for result in results {
        if result? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Stops at the first result that is false or an error.
fn try_all(results: impl Iterator<Item = Result<bool, BudgetExceeded>>) -> Result<bool, BudgetExceeded> {
    for result in results {
        if !result? {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Comparison {
    /// Follows `steps` from `value`, and evaluates the comparison at their end. In a list of records, one matching element is enough.
    /// `value` is `None` if it is empty and therefore not in the JSON.
    fn evaluate(
        &self,
        value: Option<Value<'_>>,
        steps: &[FieldPathStep],
        budget: &mut RegexTimeBudget,
    ) -> Result<bool, BudgetExceeded> {
        let Some((step, rest)) = steps.split_first() else { return self.evaluate_value(value, budget) };
        match step.container {
            ContainerKind::RecordList => try_any(
                array_elements(value)
                    .map(|element| self.evaluate(object_field(Some(element), &step.name), rest, budget)),
            ),
            ContainerKind::Record => self.evaluate(object_field(value, &step.name), rest, budget),
            ContainerKind::Map => match object_field(value, &step.name) {
                // An absent value equals nothing and contains nothing, so only negated comparisons hold.
                None => Ok(self.is_negated()),
                Some(entry) => self.evaluate(Some(entry), rest, budget),
            },
        }
    }

    fn is_negated(&self) -> bool {
        match self.operator {
            Operator::NotEqual | Operator::NotIn | Operator::IsEmpty | Operator::NotMatches => true,
            Operator::Equal | Operator::In | Operator::IsNotEmpty | Operator::Matches => false,
        }
    }

    fn evaluate_value(&self, value: Option<Value<'_>>, budget: &mut RegexTimeBudget) -> Result<bool, BudgetExceeded> {
        Ok(match self.operator {
            Operator::Equal => self.is_equal(value),
            Operator::NotEqual => !self.is_equal(value),
            Operator::In => self.contains_operand(value),
            Operator::NotIn => !self.contains_operand(value),
            Operator::Matches => self.matches_regex(value, budget)?,
            Operator::NotMatches => !self.matches_regex(value, budget)?,
            Operator::IsEmpty => is_empty(value),
            Operator::IsNotEmpty => !is_empty(value),
        })
    }

    fn is_equal(&self, value: Option<Value<'_>>) -> bool {
        match &self.operand {
            Operand::Text(text) => *string_or_empty(value) == *text.as_bytes(),
            Operand::Number(number) => integer_or_nanos(value) == Some(*number),
            Operand::Flag(flag) => value.is_some_and(|value| value.bool().unwrap_or_default()) == *flag,
            Operand::Pattern(_) => false,
        }
    }

    fn contains_operand(&self, value: Option<Value<'_>>) -> bool {
        let Operand::Text(text) = &self.operand else { return false };
        match self.kind {
            FieldType::TextList => {
                array_elements(value).any(|element| *string_or_empty(Some(element)) == *text.as_bytes())
            }
            FieldType::Map(_) => object_field(value, text).is_some(),
            _ => String::from_utf8_lossy(&string_or_empty(value)).contains(text.as_str()),
        }
    }

    fn matches_regex(&self, value: Option<Value<'_>>, budget: &mut RegexTimeBudget) -> Result<bool, BudgetExceeded> {
        let Operand::Pattern(pattern) = &self.operand else { return Ok(false) };
        budget.try_match(pattern, &String::from_utf8_lossy(&string_or_empty(value)))
    }
}

fn string_or_empty(value: Option<Value<'_>>) -> Cow<'_, [u8]> {
    value.and_then(Value::string).unwrap_or_default()
}

/// Returns a number, or a duration in nanoseconds.
fn integer_or_nanos(value: Option<Value<'_>>) -> Option<i64> {
    let Some(value) = value else { return Some(0) };
    match value.kind() {
        Json::String => parse_nanos(&value.string()?),
        _ => value.number()?.parse().ok(),
    }
}

fn array_elements(value: Option<Value<'_>>) -> impl Iterator<Item = Value<'_>> {
    let mut parts = value.and_then(Value::elements);
    std::iter::from_fn(move || parts.as_mut()?.next_element())
}

fn object_field<'j>(value: Option<Value<'j>>, name: &str) -> Option<Value<'j>> {
    let mut members = value?.fields()?;
    while let Some((field_name, value)) = members.next_field() {
        if *field_name == *name.as_bytes() {
            return Some(value);
        }
    }
    None
}

fn is_empty(value: Option<Value<'_>>) -> bool {
    let Some(value) = value else { return true };
    match value.kind() {
        Json::Object => value.fields().is_some_and(|mut members| members.next_field().is_none()),
        Json::Array => value.elements().is_some_and(|mut elements| elements.next_element().is_none()),
        Json::Null => true,
        Json::String | Json::Number | Json::Bool => false,
    }
}
