//! The part of a response that has to be equal in both systems.

use std::collections::{BTreeMap, BTreeSet};

const NO_RESPONSE_LABEL: &str = "no response";
pub(super) const MISSING_ITEM_LABEL: &str = "missing";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ResponseSummary {
    /// The status of HTTP, or the response code of DNS; `None`: there was no valid response.
    pub(super) status: Option<String>,
    /// The entries of the response, each with a description. They contain no secret.
    pub(super) description_by_item: BTreeMap<String, String>,
    /// Content that is compared, but never shown.
    pub(super) sensitive_content: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Difference {
    /// `None`: the status differs.
    pub(super) item: Option<String>,
    pub(super) consul_value: String,
    pub(super) konsul_value: String,
}

impl ResponseSummary {
    pub(super) fn with_status(status: impl Into<String>) -> Self {
        Self { status: Some(status.into()), ..Self::default() }
    }

    fn description_of(&self, item: &str) -> Option<&str> {
        self.description_by_item.get(item).map(String::as_str)
    }

    pub(super) fn add_items(&mut self, items: impl IntoIterator<Item = String>) {
        self.description_by_item.extend(items.into_iter().map(|item| (item, "listed".to_owned())));
    }
}

impl Difference {
    fn new(item: Option<&str>, [consul, konsul]: [&str; 2]) -> Self {
        Self { item: item.map(str::to_owned), consul_value: consul.to_owned(), konsul_value: konsul.to_owned() }
    }

    pub(super) fn describe(&self) -> String {
        let item = self.item.as_ref().map(|item| format!("{} is ", item.replace(char::is_control, " ")));
        format!("{}{} in Consul, {} in Konsul", item.unwrap_or_default(), self.consul_value, self.konsul_value)
    }
}

/// Returns the differences of the first level that has any: the status, then the items, then the sensitive content. Two missing responses
/// count as a difference, because they do not show that the systems agree.
pub(super) fn differences(consul: &ResponseSummary, konsul: &ResponseSummary) -> Vec<Difference> {
    if consul.status != konsul.status || consul.status.is_none() {
        let statuses = [consul, konsul].map(|summary| summary.status.as_deref().unwrap_or(NO_RESPONSE_LABEL));
        return vec![Difference::new(None, statuses)];
    }
    if consul.description_by_item == konsul.description_by_item && consul.sensitive_content != konsul.sensitive_content
    {
        return vec![Difference::new(Some("the content"), ["one value", "another"])];
    }
    let items: BTreeSet<&String> = consul.description_by_item.keys().chain(konsul.description_by_item.keys()).collect();
    let mut differences = Vec::new();
    for item in items {
        let in_consul = consul.description_of(item);
        let in_konsul = konsul.description_of(item);
        if in_consul != in_konsul {
            let values = [in_consul.unwrap_or(MISSING_ITEM_LABEL), in_konsul.unwrap_or(MISSING_ITEM_LABEL)];
            differences.push(Difference::new(Some(item), values));
        }
    }
    differences
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(items: &[&str], secret: &str) -> ResponseSummary {
        let mut observation =
            ResponseSummary { sensitive_content: Some(secret.to_owned()), ..ResponseSummary::with_status("200") };
        observation.add_items(items.iter().map(|item| (*item).to_owned()));
        observation
    }

    #[test]
    fn a_difference_names_both_results_but_no_secret() {
        let moved = "a is listed in Consul, missing in Konsul; c is missing in Consul, listed in Konsul";
        for (consul, konsul, expected) in [
            (response(&["a", "b"], "s"), response(&["b", "a"], "s"), ""),
            (response(&["a", "b"], ""), response(&["b", "c"], ""), moved),
            (response(&["a"], "s"), ResponseSummary::with_status("403"), "200 in Consul, 403 in Konsul"),
            (response(&[], "s"), response(&[], "t"), "the content is one value in Consul, another in Konsul"),
            (ResponseSummary::default(), ResponseSummary::default(), "no response in Consul, no response in Konsul"),
        ] {
            let lines: Vec<String> = differences(&consul, &konsul).iter().map(Difference::describe).collect();
            assert_eq!(lines.join("; "), expected);
        }
    }
}
