//! `/v1/agent/metrics`: the metrics of `/metrics` in the formats that Consul's clients read.

use crate::http::agent_api::AgentApiContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::ApiResult;
use crate::http::protocol::headers::{self, value};
use hyper::header::ACCEPT;
use konsul_api::time::rfc3339;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

pub(super) fn show(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    context.servers.update_metrics();
    let text = context.host.metrics.encode();
    let accepted = request.headers.get(ACCEPT).and_then(|types| types.to_str().ok()).unwrap_or_default();
    if request.query.text("format") == "prometheus" || accepted.contains("application/openmetrics-text") {
        let text = context.host.limits.reserve_metrics_response(to_prometheus_text(&text).into_bytes())?;
        return Ok(headers::ok_response(value::MIME_PROMETHEUS, Body::Full(text)));
    }
    Ok(request.respond_json(&to_consul_json(&text, context.host.clock.wall().as_millis())))
}

/// Converts to the older text format, in which a counter has the same name as its samples and there is no end mark.
fn to_prometheus_text(openmetrics: &str) -> String {
    let kinds = metric_types_by_name(openmetrics);
    let mut out = String::with_capacity(openmetrics.len());
    for line in openmetrics.lines().filter(|line| !line.starts_with("# EOF") && !line.starts_with("# UNIT ")) {
        if let Some(name) = described_metric(line)
            && kinds.get(name) == Some(&"counter")
        {
            let (through_name, rest) = line.split_at(line.find(name).unwrap_or(0) + name.len());
            out.push_str(through_name);
            out.push_str("_total");
            out.push_str(rest);
        } else {
            out.push_str(line);
        }
        out.push('\n');
    }
    out
}

/// Returns the name in a line such as `# HELP name …` or `# TYPE name …`.
fn described_metric(line: &str) -> Option<&str> {
    let description = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "))?;
    description.split(' ').next()
}

/// Returns the type of each metric by name.
fn metric_types_by_name(openmetrics: &str) -> BTreeMap<&str, &str> {
    openmetrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect()
}

#[derive(Default)]
struct HistogramTotals {
    count: f64,
    sum: f64,
}

/// Converts to gauges, counters and histograms in three lists. A histogram is represented by its count and sum.
fn to_consul_json(openmetrics: &str, now_ms: u64) -> Value {
    let kinds = metric_types_by_name(openmetrics);
    let mut gauges = Vec::new();
    let mut counters = Vec::new();
    let mut histograms: BTreeMap<(&str, &str), HistogramTotals> = BTreeMap::new();
    for line in openmetrics.lines().filter(|line| !line.starts_with('#')) {
        let Some((series, number)) = line.rsplit_once(' ') else { continue };
        let Ok(number) = number.parse::<f64>() else { continue };
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let metric_without = |suffix: &str| name.strip_suffix(suffix).filter(|name| kinds.contains_key(name));
        if kinds.get(name) == Some(&"gauge") {
            gauges.push(json!({ "Name": name, "Value": number, "Labels": parse_labels(labels) }));
        } else if let Some(counter) = metric_without("_total") {
            counters.push(
                json!({ "Name": counter, "Count": round_count(number), "Sum": number, "Labels": parse_labels(labels) }),
            );
        } else if let Some(histogram) = metric_without("_count") {
            histograms.entry((histogram, labels)).or_default().count = number;
        } else if let Some(histogram) = metric_without("_sum") {
            histograms.entry((histogram, labels)).or_default().sum = number;
        }
    }
    let samples = histograms.into_iter().map(|((name, labels), HistogramTotals { count, sum })| {
        let mean = if count > 0.0 { sum / count } else { 0.0 };
        json!({ "Name": name, "Count": round_count(count), "Sum": sum, "Mean": mean, "Labels": parse_labels(labels) })
    });
    let timestamp = rfc3339(now_ms).replace('T', " ").replace('Z', " +0000 UTC");
    json!({
        "Timestamp": timestamp,
        "Gauges": gauges,
        "Points": [],
        "Counters": counters,
        "Samples": samples.collect::<Vec<_>>(),
    })
}

/// Rounds to an integer, because Consul's Go client reads counts into integers.
fn round_count(number: f64) -> u64 {
    format!("{number:.0}").parse().unwrap_or_default()
}

/// Parses labels such as `a="b",c="d"}` into an object.
fn parse_labels(labels: &str) -> Map<String, Value> {
    let mut parsed = Map::new();
    let mut rest = labels;
    while let Some((name, after_quote)) = rest.split_once("=\"") {
        let (value, after_value) = parse_label_value(after_quote);
        parsed.insert(name.trim_start_matches(',').to_owned(), value.into());
        rest = after_value;
    }
    parsed
}

/// Returns the unescaped text before the closing quote, and the text after that quote.
fn parse_label_value(text: &str) -> (String, &str) {
    let mut value = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => break,
            '\\' => match characters.next() {
                Some('n') => value.push('\n'),
                Some(escaped) => value.push(escaped),
                None => break,
            },
            other => value.push(other),
        }
    }
    (value, characters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_METRICS: &str = "# HELP a_requests Requests.\n# TYPE a_requests counter\na_requests_total{code=\"2\\\"0\",to=\"x\"} 7\n\
                        # HELP a_size Size.\n# TYPE a_size gauge\n# UNIT a_size bytes\na_size 3.5\n# HELP a_time Time.\n\
                        # TYPE a_time histogram\na_time_sum 4.0\na_time_count 2\na_time_bucket{le=\"1.0\"} 1\n# EOF\n";

    #[test]
    fn the_prometheus_format_declares_counters_with_their_total_suffix() {
        let text = to_prometheus_text(SAMPLE_METRICS);
        assert!(
            text.starts_with("# HELP a_requests_total Requests.\n# TYPE a_requests_total counter\na_requests_total{"),
            "{text}"
        );
        assert!(text.contains("# TYPE a_size gauge\na_size 3.5\n") && !text.contains("EOF"), "{text}");
    }

    #[test]
    fn the_consul_format_has_a_list_for_each_metric_type() {
        let response = to_consul_json(SAMPLE_METRICS, 0);
        assert_eq!(response["Timestamp"], "1970-01-01 00:00:00.000 +0000 UTC");
        assert_eq!(response["Gauges"], json!([{ "Name": "a_size", "Value": 3.5, "Labels": {} }]));
        let labels = json!({ "code": "2\"0", "to": "x" });
        assert_eq!(response["Counters"], json!([{ "Name": "a_requests", "Count": 7, "Sum": 7.0, "Labels": labels }]));
        assert_eq!(
            response["Samples"],
            json!([{ "Name": "a_time", "Count": 2, "Sum": 4.0, "Mean": 2.0, "Labels": {} }])
        );
    }
}
