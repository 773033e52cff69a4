//! Replays recorded steps: fills in values of earlier responses, sends the request, waits, and compares the response.

use crate::support::http::{Http, Reply, advised_admin_socket};
use crate::support::wait::{ensure, wait_until};
use crate::wire::client::{self, Address, RawResponse, Request};
use crate::wire::exceptions::{self, Exception};
use crate::wire::matching;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The recordings wait this long for a change, and assert that the response came earlier.
const WAIT_RECORDED: &str = "wait=10s";
/// The replay waits longer than its client instead, so a query that is not woken fails, however busy the machine is.
const WAIT_REPLAYED: &str = "wait=10m";

/// The state between two steps.
pub(crate) struct Replay {
    address: Address,
    variables: BTreeMap<String, Value>,
    /// Pending requests by name, each with its step.
    waiting: BTreeMap<String, (JoinHandle<io::Result<TimedResponse>>, Value)>,
}

/// A response, and the time until it arrived in seconds.
struct TimedResponse {
    response: RawResponse,
    seconds: f64,
}

impl Replay {
    /// Reads the properties of the server that the recordings refer to.
    pub(crate) fn discover(address: Address) -> Replay {
        let response = client::get(address, "/v1/agent/self").expect("ask the server what it is");
        let described: Value = serde_json::from_slice(&response.body).expect("it describes itself in JSON");
        let names = [("node", "NodeName"), ("dc", "Datacenter"), ("nodeid", "NodeID")];
        let variables = names.map(|(variable, member)| (variable.to_owned(), described["Config"][member].clone()));
        Replay { address, variables: variables.into(), waiting: BTreeMap::new() }
    }

    /// Replays a step, and returns every difference.
    pub(crate) fn step(&mut self, step: &Value) -> Vec<String> {
        if let Some(ms) = step["sleep_ms"].as_u64() {
            std::thread::sleep(Duration::from_millis(ms));
            return Vec::new();
        }
        if let Some(name) = step["await"].as_str() {
            // There is no pending request under this name if its step was skipped.
            let Some((thread, step)) = self.waiting.remove(name) else {
                return Vec::new();
            };
            return match thread.join().expect("a client does not panic") {
                Ok(timed) => self.compare(&step, &timed),
                Err(error) => vec![failure(&step, &error.to_string())],
            };
        }
        let request = match self.request(step) {
            Ok(request) => request,
            Err(missing) => return vec![failure(step, &missing)],
        };
        let address = self.address;
        if let Some(name) = step["async"].as_str() {
            let thread = std::thread::spawn(move || timed(address, &request));
            wait_until("the query waits", || {
                ensure(thread.is_finished() || self.has_blocking_query(), "it has not arrived")
            });
            self.waiting.insert(name.to_owned(), (thread, step.clone()));
            return Vec::new();
        }
        match self.send(step, &request) {
            Ok(timed) => self.compare(step, &timed),
            Err(error) => vec![failure(step, &error.to_string())],
        }
    }

    /// Returns whether a query waits at the server. The arrival of a query cannot be seen at a server without Konsul's metrics.
    fn has_blocking_query(&self) -> bool {
        let metrics = client::get(self.address, "/metrics").expect("a server that runs answers").body;
        !String::from_utf8_lossy(&metrics).lines().any(|line| line == "konsul_blocking_queries 0")
    }

    /// Sends the request. If the step waits for a state, the request is repeated for a while.
    fn send(&self, step: &Value, request: &Request) -> io::Result<TimedResponse> {
        let end = Instant::now() + Duration::from_millis(step["retry_ms"].as_u64().unwrap_or(0));
        loop {
            let timed = timed(self.address, request)?;
            let Some(until) = step["until"].as_array() else {
                return Ok(timed);
            };
            if Instant::now() >= end || self.assertion(until, &timed).is_none() {
                return Ok(timed);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn request(&self, step: &Value) -> Result<Request, String> {
        let recorded = &step["request"];
        let headers = recorded["headers"].as_object().into_iter().flatten();
        let headers =
            headers.map(|(name, value)| Ok((name.clone(), self.substitute(value.as_str().unwrap_or_default())?)));
        Ok(Request {
            method: recorded["method"].as_str().ok_or("a request has a method")?.to_owned(),
            path: self
                .substitute(recorded["path"].as_str().ok_or("a request has a path")?)?
                .replace(WAIT_RECORDED, WAIT_REPLAYED),
            headers: headers.collect::<Result<_, String>>()?,
            body: self.body(recorded)?,
            close: false,
        })
    }

    fn body(&self, recorded: &Value) -> Result<Option<Vec<u8>>, String> {
        let decode = |text: &str| STANDARD.decode(text).map_err(|error| error.to_string());
        if let Some(json) = recorded.get("json") {
            return Ok(Some(spaced_json(&self.substitute_json(json)?)));
        }
        if let Some(text) = recorded["text"].as_str() {
            return Ok(Some(self.substitute(text)?.into_bytes()));
        }
        if let Some(text) = recorded["b64"].as_str() {
            return decode(text).map(Some);
        }
        if let Some(name) = recorded["var_b64"].as_str() {
            return decode(&self.variable(name)?).map(Some);
        }
        let Some(fill) = recorded.get("fill") else {
            return Ok(None);
        };
        let number = |name: &str| fill[name].as_u64().ok_or_else(|| format!("fill has a {name}"));
        let byte = u8::try_from(number("byte")?).map_err(|error| error.to_string())?;
        let length = usize::try_from(number("len")?).map_err(|error| error.to_string())?;
        Ok(Some(vec![byte; length]))
    }

    fn variable(&self, name: &str) -> Result<String, String> {
        match self.variables.get(name) {
            Some(Value::String(text)) => Ok(text.clone()),
            Some(other) => Ok(other.to_string()),
            None => Err(format!("nothing was captured as {name}")),
        }
    }

    /// Returns the text with the value of every `{{variable}}`.
    fn substitute(&self, text: &str) -> Result<String, String> {
        let mut parts = text.split("{{");
        let mut out = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once("}}").ok_or_else(|| format!("open braces in {text:?}"))?;
            out += &self.variable(name)?;
            out += rest;
        }
        Ok(out)
    }

    /// Replaces `"{{=variable}}"` by a number.
    fn substitute_json(&self, value: &Value) -> Result<Value, String> {
        Ok(match value {
            Value::String(text) => match text.strip_prefix("{{=").and_then(|rest| rest.strip_suffix("}}")) {
                Some(name) => {
                    let number: u64 = self.variable(name)?.parse().map_err(|_| format!("{name} is no number"))?;
                    number.into()
                }
                None => self.substitute(text)?.into(),
            },
            Value::Array(values) => {
                Value::Array(values.iter().map(|value| self.substitute_json(value)).collect::<Result<_, _>>()?)
            }
            Value::Object(members) => {
                let filled =
                    members.iter().map(|(name, value)| Ok((self.substitute(name)?, self.substitute_json(value)?)));
                Value::Object(filled.collect::<Result<_, String>>()?)
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
        })
    }

    fn compare(&mut self, step: &Value, timed: &TimedResponse) -> Vec<String> {
        let id = step["id"].as_str().unwrap_or_default();
        if let Some(Exception::Status { status, .. }) = exceptions::of(id)
            && status == timed.response.status
        {
            return Vec::new();
        }
        let mut all = self.capture(step, timed);
        all.extend(self.response_differences(&step["response"], &timed.response));
        for assertion in step["assert"].as_array().into_iter().flatten() {
            all.extend(self.assertion(assertion.as_array().expect("an assertion is an array"), timed));
        }
        all.into_iter().map(|difference| failure(step, &difference)).collect()
    }

    fn capture(&mut self, step: &Value, timed: &TimedResponse) -> Vec<String> {
        let mut missing = Vec::new();
        for (name, from) in step["capture"].as_object().into_iter().flatten() {
            let from = from.as_str().unwrap_or_default();
            let value = match from {
                "base64:body" => Some(STANDARD.encode(&timed.response.body).into()),
                from => self.value(&Value::from(from), timed),
            };
            match value {
                Some(value) => drop(self.variables.insert(name.clone(), value)),
                None => missing.push(format!("nothing to capture as {name} from {from}")),
            }
        }
        missing
    }

    fn response_differences(&self, expected: &Value, found: &RawResponse) -> Vec<String> {
        let mut all = Vec::new();
        if expected["status"] != found.status {
            let text = String::from_utf8_lossy(&found.body);
            let start: String = text.chars().take(200).collect();
            all.push(format!("status: expected {}, found {}: {start}", expected["status"], found.status));
        }
        for (name, value) in expected["headers"].as_object().into_iter().flatten() {
            let wanted = self.substitute(value.as_str().unwrap_or_default()).unwrap_or_else(|missing| missing);
            match found.header(name) {
                Some(value) if matching::text_matches(&wanted, value) => {}
                found => all.push(format!("header {name}: expected {wanted:?}, found {found:?}")),
            }
        }
        for name in expected["headers_absent"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            if let Some(value) = found.header(name) {
                all.push(format!("header {name}: expected none, found {value:?}"));
            }
        }
        all.extend(self.body_differences(expected, found));
        all
    }

    fn body_differences(&self, expected: &Value, found: &RawResponse) -> Vec<String> {
        let text = String::from_utf8_lossy(&found.body);
        if let Some(json) = expected.get("json") {
            let Ok(found) = serde_json::from_str::<Value>(&text) else {
                return vec![format!("no JSON: {text:?}")];
            };
            return match self.substitute_json(json) {
                Ok(expected) => matching::differences(&expected, &found, "$"),
                Err(missing) => vec![missing],
            };
        }
        if let Some(wanted) = expected["text"].as_str() {
            let wanted = self.substitute(wanted).unwrap_or_else(|missing| missing);
            let same = wanted == "<any>" || matching::text_matches(&wanted, &text);
            return if same { Vec::new() } else { vec![format!("body: expected {wanted:?}, found {text:?}")] };
        }
        if expected["empty"] == true && !found.body.is_empty() {
            return vec![format!("body: expected none, found {text:?}")];
        }
        match expected["b64"].as_str() {
            Some(encoded) if encoded != STANDARD.encode(&found.body) => vec!["binary body differs".to_owned()],
            _ => Vec::new(),
        }
    }

    /// Returns the reason why `[operator, left, right]` does not hold.
    fn assertion(&self, assertion: &[Value], timed: &TimedResponse) -> Option<String> {
        let [operator, left, right] = assertion else {
            return Some(format!("bad assertion {assertion:?}"));
        };
        // See `WAIT_REPLAYED`.
        if operator == "lt" && left == "elapsed" {
            return None;
        }
        let (Some(a), Some(b)) = (self.value(left, timed), self.value(right, timed)) else {
            return Some(format!("assert {operator} {left} {right}: a value is missing"));
        };
        let order = match (a.as_f64(), b.as_f64()) {
            (Some(a), Some(b)) => a.partial_cmp(&b),
            _ => None,
        };
        let holds = match operator.as_str().unwrap_or_default() {
            "eq" => a == b || order.is_some_and(|order| order.is_eq()),
            "ne" => a != b && order.is_none_or(|order| order.is_ne()),
            "gt" => order.is_some_and(|order| order.is_gt()),
            "ge" => order.is_some_and(|order| order.is_ge()),
            "lt" => order.is_some_and(|order| order.is_lt()),
            "le" => order.is_some_and(|order| order.is_le()),
            "contains" => match (&a, &b) {
                (Value::Array(values), wanted) => values.contains(wanted),
                (Value::String(text), Value::String(part)) => text.contains(part.as_str()),
                _ => false,
            },
            other => return Some(format!("unknown operator {other}")),
        };
        (!holds).then(|| format!("assert {operator} {left}={a} {right}={b}"))
    }

    /// Returns the value of one side of an assertion.
    fn value(&self, side: &Value, timed: &TimedResponse) -> Option<Value> {
        let Value::String(text) = side else {
            return Some(side.clone());
        };
        if let Some(pointer) = text.strip_prefix("body:") {
            let body: Value = serde_json::from_slice(&timed.response.body).ok()?;
            return body.pointer(pointer).cloned();
        }
        if let Some(name) = text.strip_prefix("header:") {
            let value = timed.response.header(name)?;
            return Some(value.parse::<u64>().map_or_else(|_| value.into(), Value::from));
        }
        match text.as_str() {
            "elapsed" => Some(timed.seconds.into()),
            "status" => Some(timed.response.status.into()),
            text => match text.strip_prefix("{{").and_then(|rest| rest.strip_suffix("}}")) {
                Some(name) => self.variables.get(name).cloned(),
                None => self.substitute(text).ok().map(Value::from),
            },
        }
    }
}

/// Formats JSON with a space after each comma and colon, like the recorder, so that the recorded lengths are correct.
fn spaced_json(value: &Value) -> Vec<u8> {
    let compact = value.to_string();
    let (mut out, mut in_string, mut escaped) = (Vec::new(), false, false);
    for byte in compact.bytes() {
        out.push(byte);
        if in_string {
            in_string = escaped || byte != b'"';
            escaped = !escaped && byte == b'\\';
        } else {
            in_string = byte == b'"';
            out.extend(matches!(byte, b',' | b':').then_some(b' '));
        }
    }
    out
}

fn timed(address: Address, request: &Request) -> io::Result<TimedResponse> {
    let begun = Instant::now();
    let mut response = client::send(address, request)?;
    // Unlike Consul, Konsul never lets a client without a token administer it.
    if advised_admin_socket(&String::from_utf8_lossy(&response.body)).is_some() {
        let reply =
            Http::new(address.0).request(&request.method, &request.path, request.body.as_deref().unwrap_or_default());
        let Reply { status, headers, body } = reply.map_err(|error| io::Error::other(error.to_string()))?;
        response = RawResponse { status, headers, body };
    }
    Ok(TimedResponse { response, seconds: begun.elapsed().as_secs_f64() })
}

fn failure(step: &Value, text: &str) -> String {
    let (method, path) = (&step["request"]["method"], &step["request"]["path"]);
    format!("{} {method} {path}: {text}", step["id"])
}
