//! Parses and checks the request for a new session.

use crate::go_format::duration;
use crate::go_format::json::{Kind, Value};
use crate::go_format::object::{
    self, FieldContext, FieldVisitor, JsonError, JsonType as _, Nanos, Object, read_default_scope_name,
};
use konsul_state::{LOCK_DELAY_DEFAULT_NS, SERF_HEALTH, Session, SessionBehavior, SessionCreator};
use std::time::Duration;

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const LOCK_DELAY_DEFAULT: Nanos = Nanos(LOCK_DELAY_DEFAULT_NS.cast_signed());
/// A numeric lock delay is in seconds up to this value, and in nanoseconds beyond it.
const LOCK_DELAY_AS_NANOS_MIN: i64 = 1_000;
const SESSION_TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// A session as described by the body of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NewSession {
    name: String,
    /// Without it, the session belongs to the answering host.
    node: Option<String>,
    lock_delay: Nanos,
    behavior: String,
    ttl: String,
    is_lease: bool,
    checks: Vec<String>,
    node_checks: Vec<String>,
    service_checks: Option<Vec<ServiceCheck>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct ServiceCheck {
    id: String,
    namespace: String,
}

impl Default for NewSession {
    fn default() -> NewSession {
        NewSession {
            name: String::new(),
            node: None,
            lock_delay: LOCK_DELAY_DEFAULT,
            behavior: SessionBehavior::Release.api_name().to_owned(),
            ttl: String::new(),
            is_lease: false,
            checks: vec![SERF_HEALTH.to_owned()],
            node_checks: vec![SERF_HEALTH.to_owned()],
            service_checks: None,
        }
    }
}

impl Object<'_> for NewSession {
    const GO_NAME: &'static str = "Session";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Name", &mut self.name, "A name for operators.");
        list.field("Node", &mut self.node, "The host that the session belongs to. Default: the answering host.");
        list.field(
            "TTL",
            &mut self.ttl,
            "The session ends if it is not renewed for twice this time, from `cluster.session_ttl_min` (10s) to 24h.",
        );
        let about = "What happens to the keys that the session holds when it ends. Default: release.";
        list.schema_only_enum_field("Behavior", &mut self.behavior, &["release", "delete"], about);
        let about = "The time after its end for which no session can lock these keys. Default: 15s; at most 60s.";
        list.field_with_reader::<Nanos, _>("LockDelay", &mut self.lock_delay, parse_lock_delay, about);
        let about = "Each lock ends only by its release, or twice the TTL after the last renewal. Needs a `TTL`, and replaces `LockDelay`.";
        list.field("Lease", &mut self.is_lease, about);
        let about = "The session ends if one of these checks of the host is critical. Default: `serfHealth`.";
        list.field("NodeChecks", &mut self.node_checks, about);
        list.field("ServiceChecks", &mut self.service_checks, "The same for checks of services on the host.");
        list.field("Checks", &mut self.checks, "The same as `NodeChecks`, for older clients.");
        // Some clients send the type that they also use for responses.
        list.ignored_fields::<String>(&["ID"]);
        list.ignored_fields::<u64>(&["CreateIndex", "ModifyIndex"]);
        list.enterprise_scope_fields();
    }
}

impl Object<'_> for ServiceCheck {
    const GO_NAME: &'static str = "ServiceCheck";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "The id of the check.");
        list.field_with_reader::<String, _>(
            "Namespace",
            &mut self.namespace,
            read_default_scope_name,
            "There is only `default`.",
        );
    }
}

impl NewSession {
    /// Parses the body. `own_node` is the host of the session if the body names none.
    pub(super) fn parse(body: &[u8], own_node: &str) -> Result<NewSession, JsonError> {
        let mut session = if body.is_empty() { NewSession::default() } else { object::parse_body(body)? };
        session.node.get_or_insert_with(|| own_node.to_owned());
        session.normalize_checks();
        Ok(session)
    }

    /// Settles the two fields for checks, which both have `serfHealth` as their default. If one of them is empty, the other one loses its
    /// default. Any other check that the client names stays.
    fn normalize_checks(&mut self) {
        if self.checks.is_empty() && self.node_checks == [SERF_HEALTH] {
            self.node_checks.clear();
        } else if self.checks == [SERF_HEALTH] {
            self.checks.clear();
        }
    }

    /// Returns the host that the session belongs to.
    pub(super) fn node(&self) -> &str {
        self.node.as_deref().unwrap_or_default()
    }

    /// Returns the session to propose, or Consul's error text if the request is invalid.
    pub(super) fn validate(&self, id: [u8; 16], ttl_min: Duration) -> Result<Session<'_>, String> {
        if self.node().is_empty() {
            return Err("Must provide Node".to_owned());
        }
        let behavior = match self.behavior.as_str() {
            "" | "release" => SessionBehavior::Release,
            "delete" => SessionBehavior::Delete,
            other => return Err(format!("Invalid Behavior setting '{other}'")),
        };
        let ttl_ms = parse_ttl_ms(&self.ttl, ttl_min)?;
        let of_services = self.service_checks.as_ref();
        Ok(Session {
            id,
            name: &self.name,
            node: self.node(),
            lock_delay_ns: self.lock_delay_ns(ttl_ms)?,
            behavior,
            ttl: &self.ttl,
            ttl_ms,
            checks: borrow_strings(&self.checks),
            node_checks: borrow_strings(&self.node_checks),
            creator: SessionCreator::Unknown,
            is_lease: self.is_lease,
            service_checks: of_services
                .map(|all| all.iter().map(|check| (check.id.as_str(), check.namespace.as_str())).collect()),
        })
    }

    /// Returns the lock delay. That of a lease shows clients for how long an early end blocks its keys.
    fn lock_delay_ns(&self, ttl_ms: u64) -> Result<u64, String> {
        if !self.is_lease {
            // A negative delay has no effect.
            return Ok(u64::try_from(self.lock_delay.0).unwrap_or(0));
        }
        if ttl_ms == 0 {
            return Err("A session with Lease needs a TTL".to_owned());
        }
        if self.lock_delay != LOCK_DELAY_DEFAULT {
            return Err(
                "A session with Lease takes no LockDelay, because its TTL decides when a lock is free".to_owned()
            );
        }
        Ok(2 * ttl_ms * 1_000_000)
    }
}

fn borrow_strings(texts: &[String]) -> Vec<&str> {
    texts.iter().map(String::as_str).collect()
}

/// Parses the TTL; 0 means that the session does not expire.
fn parse_ttl_ms(text: &str, min: Duration) -> Result<u64, String> {
    if text.is_empty() {
        return Ok(0);
    }
    let ttl_ns = duration::parse(text).map_err(|why| format!("Session TTL '{text}' invalid: {why}"))?;
    if ttl_ns == 0 {
        return Ok(0);
    }
    if let Ok(ttl) = u64::try_from(ttl_ns).map(Duration::from_nanos)
        && (min..=SESSION_TTL_MAX).contains(&ttl)
    {
        return Ok(konsul_api::time::millis(ttl));
    }
    let min = duration::format_like_go(min);
    let max = duration::format_like_go(SESSION_TTL_MAX);
    Err(format!("Invalid Session TTL '{ttl_ns}', must be between [{min}={max}]"))
}

/// Reads a lock delay. A number is in seconds if it is small, and in nanoseconds otherwise.
fn parse_lock_delay(value: Value<'_>, place: FieldContext) -> Result<Nanos, JsonError> {
    let delay = Nanos::read(value, place)?;
    let is_seconds = value.kind() == Kind::Number && (0..LOCK_DELAY_AS_NANOS_MIN).contains(&delay.0);
    Ok(if is_seconds { Nanos(delay.0 * NANOS_PER_SECOND) } else { delay })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL_MIN: Duration = Duration::from_secs(10);

    fn parsed(body: &str) -> NewSession {
        NewSession::parse(body.as_bytes(), "n1").unwrap()
    }

    fn error_text(body: &str) -> String {
        parsed(body).validate([1; 16], TTL_MIN).unwrap_err()
    }

    #[test]
    fn a_session_created_without_a_body_has_consuls_defaults() {
        let nothing = r#"{"Name":null,"Node":null,"LockDelay":null,"TTL":null,"ServiceChecks":null}"#;
        for body in ["", "null", "{}", r#"{"ID":null,"CreateIndex":0}"#, nothing] {
            let session = parsed(body);
            let checked = session.validate([1; 16], TTL_MIN).unwrap();
            assert_eq!((checked.node, checked.lock_delay_ns, checked.ttl_ms), ("n1", 15_000_000_000, 0), "{body}");
            assert_eq!((checked.checks.len(), checked.node_checks), (0, vec!["serfHealth"]), "{body}");
            assert_eq!((checked.behavior, checked.service_checks), (SessionBehavior::Release, None), "{body}");
        }
    }

    #[test]
    fn an_empty_checks_or_node_checks_field_removes_the_default_check() {
        let table = [
            (r#"{"Checks":[]}"#, "[] []"),
            (r#"{"NodeChecks":[]}"#, "[] []"),
            (r#"{"Checks":null}"#, "[] []"),
            (r#"{"Checks":["serfHealth"]}"#, r#"[] ["serfHealth"]"#),
            (r#"{"checks":["web"]}"#, r#"["web"] ["serfHealth"]"#),
            (r#"{"Checks":["web"],"NodeChecks":[]}"#, r#"["web"] []"#),
            (r#"{"Checks":[],"NodeChecks":["disk"]}"#, r#"[] ["disk"]"#),
            (r#"{"NodeChecks":["disk"]}"#, r#"[] ["disk"]"#),
        ];
        for (body, expected) in table {
            let session = parsed(body);
            assert_eq!(format!("{:?} {:?}", session.checks, session.node_checks), expected, "{body}");
        }
        let of_service = parsed(r#"{"ServiceChecks":[{"ID":"service:web","Namespace":""}]}"#);
        let expected = ServiceCheck { id: "service:web".to_owned(), namespace: String::new() };
        assert_eq!(of_service.service_checks, Some(vec![expected]));
    }

    #[test]
    fn a_lock_delay_is_parsed_from_a_string_or_a_number_of_seconds_or_nanoseconds() {
        let table = [("\"5s\"", 5_000_000_000), ("20", 20_000_000_000), ("20000000000", 20_000_000_000)];
        for (given, expected) in table.into_iter().chain([("\"0s\"", 0), ("\"-1s\"", 0), ("null", 15_000_000_000)]) {
            assert_eq!(
                parsed(&format!(r#"{{"LockDelay":{given}}}"#)).validate([1; 16], TTL_MIN).unwrap().lock_delay_ns,
                expected,
                "{given}"
            );
        }
        let wrong = NewSession::parse(br#"{"LockDelay":"5"}"#, "n1").unwrap_err();
        assert_eq!(wrong.to_string(), "time: missing unit in duration \"5\"");
    }

    #[test]
    fn invalid_session_requests_get_consuls_error_messages() {
        let table = [
            (r#"{"TTL":"9s"}"#, "Invalid Session TTL '9000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"86401s"}"#, "Invalid Session TTL '86401000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"-10s"}"#, "Invalid Session TTL '-10000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"abc"}"#, "Session TTL 'abc' invalid: time: invalid duration \"abc\""),
            (r#"{"Behavior":"bogus"}"#, "Invalid Behavior setting 'bogus'"),
            (r#"{"Node":""}"#, "Must provide Node"),
            (r#"{"Lease":true}"#, "A session with Lease needs a TTL"),
            (
                r#"{"Lease":true,"TTL":"10s","LockDelay":"0s"}"#,
                "A session with Lease takes no LockDelay, because its TTL decides when a lock is free",
            ),
        ];
        for (body, expected) in table {
            assert_eq!(error_text(body), expected, "{body}");
        }
        let ttl = |text: &str| parsed(&format!(r#"{{"TTL":"{text}"}}"#)).validate([1; 16], TTL_MIN).unwrap().ttl_ms;
        assert_eq!((ttl("0s"), ttl("10s"), ttl("24h"), ttl("1m30s")), (0, 10_000, 86_400_000, 90_000));
        let misspelled = NewSession::parse(br#"{"Behaviour":"delete"}"#, "n1").unwrap_err().to_string();
        assert!(misspelled.contains("Behaviour"), "{misspelled}");
        let broken = NewSession::parse(b"{bad", "n1").unwrap_err().to_string();
        assert_eq!(broken, "invalid character 'b' looking for beginning of object key string");
    }
}
