//! `?filter=`: selects elements of a response, with the syntax and the error texts of Consul's filter language (go-bexpr).
//!
//! An expression is checked against the known fields before any element is read. Then it is evaluated on the JSON of
//! each element, so it sees the same values as the client.

mod budget;
mod compile;
mod evaluate;
mod fields;
mod parser;

pub(crate) use budget::{BudgetExceeded, MATCH_TIME_MAX, RegexTimeBudget};
pub(crate) use fields::{
    CATALOG_SERVICE_FIELDS, CHECK_FIELDS, Field, LOGIN_CLAIM_FIELDS, MEMBER_FIELDS, NODE_FIELDS, SERVICE_FIELDS,
    SERVICE_HEALTH_FIELDS,
};

use crate::http::context::ApiRequest;
use crate::http::protocol::error::ApiError;
use compile::Predicate;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The longest expression.
const EXPRESSION_BYTES_MAX: usize = 8 << 10;

/// An expression that is valid for one kind of element. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    text: Arc<str>,
    predicate: Arc<Predicate>,
}

/// Only compares the texts, so both filters must be for the same kind of element.
impl PartialEq for Filter {
    fn eq(&self, other: &Filter) -> bool {
        self.text == other.text
    }
}

impl Eq for Filter {}

impl Hash for Filter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl Filter {
    /// Returns the filter in the request, or `None` if there is none and every element is returned.
    pub(crate) fn from_request(request: &ApiRequest<'_>, fields: &'static [Field]) -> Result<Option<Filter>, ApiError> {
        let Some(text) = request.query.non_empty("filter") else { return Ok(None) };
        match Filter::new(&String::from_utf8_lossy(text), fields) {
            Ok(filter) => Ok(Some(filter)),
            Err(reason) => {
                Err(ApiError::refused_with_500(format!("Failed to create boolean expression evaluator: {reason}")))
            }
        }
    }

    pub(crate) fn new(text: &str, fields: &'static [Field]) -> Result<Filter, String> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(format!(
                "the expression has {} bytes; at most {EXPRESSION_BYTES_MAX} are accepted",
                text.len()
            ));
        }
        let test = compile::compile(parser::parse(text)?, fields)?;
        Ok(Filter { text: text.into(), predicate: Arc::new(test) })
    }

    /// Returns whether the filter rejects every element that has these texts as fields, so that the element need not be encoded.
    pub(crate) fn rules_out(&self, texts: &[(&str, &str)]) -> bool {
        evaluate::rules_out(&self.predicate, texts)
    }

    /// Returns whether this element, as JSON, belongs to the response. All elements of a response share one budget.
    pub(crate) fn accepts(&self, element: &[u8], budget: &mut RegexTimeBudget) -> Result<bool, BudgetExceeded> {
        evaluate::evaluate(&self.predicate, element, budget)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;
    use std::time::Duration;

    const SAMPLE_ELEMENT_JSON: &[u8] =
        br#"{"Node":{"Node":"n1","Meta":{"env":"prod","rack":""},"TaggedAddresses":null},
        "Service":{"ID":"web1","Service":"web","Tags":["v1","primary"],"Port":8080,"EnableTagOverride":true,
            "Weights":{"Passing":5,"Warning":1},"Meta":{}},
        "Checks":[{"CheckID":"serfHealth","Status":"passing","ServiceTags":[]},
            {"CheckID":"http","Status":"critical","Definition":{"Interval":"10s"}}]}"#;

    fn accepts(text: &str) -> bool {
        let filter = Filter::new(text, SERVICE_HEALTH_FIELDS).unwrap_or_else(|why| panic!("{text}: {why}"));
        filter.accepts(SAMPLE_ELEMENT_JSON, &mut RegexTimeBudget::new(Duration::MAX)).unwrap()
    }

    #[test]
    fn filter_expressions_select_the_matching_elements() {
        for text in [
            "Service.Port == 8080",
            "Service.Port != 80 and Service.Service == web",
            "Node.Node matches `^n[0-9]$`",
            "v1 in Service.Tags",
            "Service.Tags contains \"primary\"",
            "Service.Tags not contains x",
            "eb in Service.Service",
            "Node.Meta.env == prod",
            "Node.Meta[\"env\"] == prod",
            "env in Node.Meta",
            "Node.TaggedAddresses is empty",
            "Service.Meta is empty and Service.Tags is not empty",
            "Node.Meta.none != prod",
            "Node.Meta.none not matches p",
            // One matching check is enough.
            "Checks.Status == critical",
            "Checks.Status != critical",
            "Checks.Definition.Interval == 10000000000",
            "Service.EnableTagOverride == true",
            "Service.Weights.Passing == 5",
            "not (Service.Port == 1 or Service.Port == 2)",
            "Service.Port == 1 or Service.Port == 8080 and Node.Node == n1",
            "not not Service.Port == 8080",
            "\t( Service.Port==8080 ) ",
            "Service.Address == \"\"",
        ] {
            assert!(accepts(text), "{text}");
        }
        for text in [
            "Service.Port == 80",
            "Node.Meta.none == prod",
            "Node.Meta.none matches p",
            "Checks.Status == warning",
            "Checks.ServiceTags contains v1",
            "not v1 in Service.Tags",
            "Service.Port == -1",
            "(Service.Port == 8080 or Node.Node == n1) and Node.Node == n2",
        ] {
            assert!(!accepts(text), "{text}");
        }
    }

    #[test]
    fn an_element_is_ruled_out_only_if_no_other_field_could_make_it_match() {
        for (text, expected) in [
            ("Node == n2", true),
            ("Node == N1", true),
            ("Node == n2 and Address == a", true),
            ("Node == n2 or Node == n3", true),
            ("Node == n1", false),
            ("Node != n2", false),
            ("not Node == n2", false),
            ("n in Node", false),
            ("Node == n2 or Address == a", false),
            ("Meta.Node == n2", false),
        ] {
            assert_eq!(Filter::new(text, NODE_FIELDS).unwrap().rules_out(&[("Node", "n1")]), expected, "{text}");
        }
    }

    #[test]
    fn invalid_expressions_have_the_error_texts_of_consul() {
        let table = [
            ("Bogus == 1", "Selector \"Bogus\" is not valid"),
            ("Node.Bogus == 1", "Selector \"Node.Bogus\" is not valid"),
            ("Service.Tags.x == 1", "Selector \"Service.Tags.x\" is not valid"),
            ("Service.Port contains 1", "Invalid match operator \"In\" for selector \"Service.Port\""),
            ("Node is empty", "Invalid match operator \"Is Empty\" for selector \"Node\""),
            (
                "Service.Port == abc",
                "Failed to coerce value \"abc\" for selector \"Service.Port\": strconv.ParseInt: parsing \"abc\": invalid syntax",
            ),
            (
                "Service.EnableTagOverride == 2",
                "Failed to coerce value \"2\" for selector \"Service.EnableTagOverride\": strconv.ParseBool: parsing \"2\": invalid syntax",
            ),
            ("Node.Node matches \"(\"", "Failed to compile regular expression \"(\": unclosed group"),
        ];
        for (text, error) in table {
            assert_eq!(Filter::new(text, SERVICE_HEALTH_FIELDS).unwrap_err(), error, "{text}");
        }
    }

    #[test]
    fn size_depth_and_number_of_comparisons_are_bounded() {
        let refused = |text: String| Filter::new(&text, NODE_FIELDS).unwrap_err();
        assert!(refused("x".repeat(EXPRESSION_BYTES_MAX + 1)).contains("at most"));
        assert!(refused("(".repeat(5_000)).contains("nested"));
        assert!(refused("not ".repeat(2_000)).contains("nested"));
        assert!(refused(vec!["Node == a"; 200].join(" or ")).contains("comparisons"));
        assert!(refused("Node matches \"(a{500}){500}\"".to_owned()).contains("too large"));
    }

    #[test]
    fn comparisons_are_counted_before_any_is_compiled() {
        let refused = Filter::new(&["Node matches `(`"; 65].join(" or "), NODE_FIELDS).unwrap_err();
        assert_eq!(refused, "the expression has 65 comparisons; at most 64 are accepted");
    }

    #[test]
    fn the_regular_expressions_of_a_filter_share_one_limit() {
        let filter = |pattern: &str, count| {
            Filter::new(&vec![format!("Node matches `{pattern}`"); count].join(" or "), NODE_FIELDS)
        };
        filter(r"\pL{5}", 1).unwrap();
        assert!(filter(r"\pL{5}", 64).unwrap_err().contains("too large"));
        filter(r"^web-\w{1,63}\.\d+\..*$", 64).unwrap();
    }

    #[test]
    fn a_match_whose_worst_case_exceeds_the_budget_does_not_begin() {
        let element = format!(r#"{{"Node":"{}"}}"#, "a".repeat(60_000));
        let accepts = |text| {
            Filter::new(text, NODE_FIELDS)
                .unwrap()
                .accepts(element.as_bytes(), &mut RegexTimeBudget::new(MATCH_TIME_MAX))
        };
        assert_eq!(accepts(r"Node matches `^\w{1,63}`"), Ok(true));
        for text in ["Node matches `a[ab]{2000}c`", "not Node matches `(a{1,50}){50,}c` or Node != b"] {
            assert_eq!(accepts(text), Err(BudgetExceeded), "{text}");
        }
    }

    #[test]
    fn many_quick_matches_use_up_the_budget() {
        let filter = Filter::new("Node.Node matches x", SERVICE_HEALTH_FIELDS).unwrap();
        let mut budget = RegexTimeBudget::new(Duration::from_micros(100));
        assert_eq!(filter.accepts(SAMPLE_ELEMENT_JSON, &mut budget), Ok(false));
        assert!((0..1_000_000).any(|_| filter.accepts(SAMPLE_ELEMENT_JSON, &mut budget).is_err()));
    }

    #[test]
    fn a_mangled_expression_is_refused_without_a_panic() {
        let samples =
            ["not (Service.Meta[\"a\"] == `b` and 3 in Service.Tags) or Node.Node matches \"^x\"", "a == \"\\u00e9\""];
        fuzz(&samples.map(|text| text.as_bytes().to_vec()), |bytes| {
            if let Ok(filter) = Filter::new(&String::from_utf8_lossy(bytes), SERVICE_HEALTH_FIELDS) {
                filter.accepts(SAMPLE_ELEMENT_JSON, &mut RegexTimeBudget::new(Duration::MAX)).unwrap();
            }
        });
    }
}
