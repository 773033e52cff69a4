//! Evaluates an expression on the JSON of an element.

use super::budget::{Budget, TooSlow};
use super::compile::{Comparison, Container, Operand, Predicate, Step};
use super::fields::Kind;
use super::parser::Operator;
use crate::go_format::json::{self, Kind as Json, Value};
use crate::http::protocol::query::parse_nanos;
use std::borrow::Cow;

/// Returns whether the element passes the test.
pub(super) fn evaluate(test: &Predicate, element: &[u8], budget: &mut Budget) -> Result<bool, TooSlow> {
    json::parse(element).map_or(Ok(false), |element| passes(test, element, budget))
}

fn passes(test: &Predicate, element: Value<'_>, budget: &mut Budget) -> Result<bool, TooSlow> {
    Ok(match test {
        Predicate::Not(negated) => !passes(negated, element, budget)?,
        Predicate::All(all) => !any(all.iter().map(|test| Ok(!passes(test, element, budget)?)))?,
        Predicate::Any(tests) => any(tests.iter().map(|test| passes(test, element, budget)))?,
        Predicate::Compare(comparison) => comparison.evaluate(Some(element), &comparison.steps, budget)?,
    })
}

/// Stops at the first result that is true or an error.
fn any(mut results: impl Iterator<Item = Result<bool, TooSlow>>) -> Result<bool, TooSlow> {
    results.find(|result| *result != Ok(false)).unwrap_or(Ok(false))
}

impl Comparison {
    /// Evaluates the comparison. `value` is where the steps begin; `None` means that it is empty and therefore not in the JSON.
    fn evaluate(&self, value: Option<Value<'_>>, steps: &[Step], budget: &mut Budget) -> Result<bool, TooSlow> {
        let Some((step, rest)) = steps.split_first() else { return self.evaluate_value(value, budget) };
        match step.container {
            Container::Records => {
                any(elements(value).map(|element| self.evaluate(field(Some(element), &step.name), rest, budget)))
            }
            Container::Record => self.evaluate(field(value, &step.name), rest, budget),
            Container::Map => match field(value, &step.name) {
                // An absent value equals nothing and contains nothing, so only negated comparisons hold.
                None => Ok(self.is_negated()),
                found => self.evaluate(found, rest, budget),
            },
        }
    }

    fn is_negated(&self) -> bool {
        match self.operator {
            Operator::NotEqual | Operator::NotIn | Operator::IsEmpty | Operator::NotMatches => true,
            Operator::Equal | Operator::In | Operator::IsNotEmpty | Operator::Matches => false,
        }
    }

    fn evaluate_value(&self, value: Option<Value<'_>>, budget: &mut Budget) -> Result<bool, TooSlow> {
        Ok(match self.operator {
            Operator::Equal => self.is_equal(value),
            Operator::NotEqual => !self.is_equal(value),
            Operator::In => self.is_in(value),
            Operator::NotIn => !self.is_in(value),
            Operator::Matches => self.matches(value, budget)?,
            Operator::NotMatches => !self.matches(value, budget)?,
            Operator::IsEmpty => is_empty(value),
            Operator::IsNotEmpty => !is_empty(value),
        })
    }

    fn is_equal(&self, value: Option<Value<'_>>) -> bool {
        match &self.operand {
            Operand::Text(text) => *string(value) == *text.as_bytes(),
            Operand::Number(number) => integer(value) == Some(*number),
            Operand::Flag(flag) => value.is_some_and(|value| value.bool().unwrap_or_default()) == *flag,
            Operand::Pattern(_) => false,
        }
    }

    fn is_in(&self, value: Option<Value<'_>>) -> bool {
        let Operand::Text(text) = &self.operand else { return false };
        match self.kind {
            Kind::Texts => elements(value).any(|element| *string(Some(element)) == *text.as_bytes()),
            Kind::Map(_) => field(value, text).is_some(),
            _ => String::from_utf8_lossy(&string(value)).contains(text.as_str()),
        }
    }

    fn matches(&self, value: Option<Value<'_>>, budget: &mut Budget) -> Result<bool, TooSlow> {
        let Operand::Pattern(pattern) = &self.operand else { return Ok(false) };
        budget.is_match(pattern, &String::from_utf8_lossy(&string(value)))
    }
}

fn string(value: Option<Value<'_>>) -> Cow<'_, [u8]> {
    value.and_then(Value::string).unwrap_or_default()
}

/// Returns a number, or a duration in nanoseconds.
fn integer(value: Option<Value<'_>>) -> Option<i64> {
    let Some(value) = value else { return Some(0) };
    match value.kind() {
        Json::String => parse_nanos(&value.string()?),
        _ => value.number()?.parse().ok(),
    }
}

fn elements(value: Option<Value<'_>>) -> impl Iterator<Item = Value<'_>> {
    let mut parts = value.and_then(Value::elements);
    std::iter::from_fn(move || parts.as_mut()?.element())
}

fn field<'j>(value: Option<Value<'j>>, name: &str) -> Option<Value<'j>> {
    let mut members = value?.fields()?;
    while let Some((found, value)) = members.entry() {
        if *found == *name.as_bytes() {
            return Some(value);
        }
    }
    None
}

fn is_empty(value: Option<Value<'_>>) -> bool {
    let Some(value) = value else { return true };
    match value.kind() {
        Json::Object => value.fields().is_some_and(|mut members| members.entry().is_none()),
        Json::Array => value.elements().is_some_and(|mut elements| elements.element().is_none()),
        Json::Null => true,
        Json::String | Json::Number | Json::Bool => false,
    }
}
