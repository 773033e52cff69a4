//! The definition of a check.

use super::{
    DefinedIn, FieldsWithSource, HttpProbe, Job, JsonError, Probe, Thresholds, TlsVerification, feasibility,
    invalid_field_error, repeated_members, status_word,
};
use crate::go_format::json::Value;
use crate::go_format::object::{self, FieldContext, FieldVisitor, JsonType as _, NameMatching, Nanos, Object};
use konsul_state::CheckStatus;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A check, as a client or a file defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// The id of the check, unique on its host.
    pub id: String,
    /// A name for display.
    pub name: String,
    /// Free text.
    pub notes: String,
    /// The service that the check belongs to; empty: the host.
    pub service_id: String,
    /// The status until the first result.
    #[serde(with = "status_word::optional")]
    pub status: Option<CheckStatus>,
    /// How the check is run.
    pub job: Job,
}

/// A check as a request or a file writes it.
#[derive(Debug, Default)]
pub(super) struct CheckFields {
    id: String,
    /// The same, if `id` is empty.
    check_id: String,
    name: String,
    notes: String,
    service_id: String,
    status: String,
    // A valid definition has one of these targets, or none if it has a TTL.
    args: Vec<String>,
    script_args: Vec<String>,
    http: HttpProbe,
    tcp: String,
    udp: String,
    grpc: String,
    h2ping: String,
    alias_node: String,
    alias_service: String,
    unit: String,
    os_service: String,
    docker_container_id: String,
    tls: TlsVerification,
    tcp_uses_tls: bool,
    grpc_uses_tls: bool,
    h2ping_uses_tls: Option<bool>,
    interval: Nanos,
    timeout: Nanos,
    ttl: Nanos,
    thresholds: Thresholds,
    deregister_after: Nanos,
    output_bytes: i64,
}

/// A check inside a service.
#[derive(Debug, Default)]
pub(super) struct CheckOfService(pub(super) CheckFields);

/// A check of the host, or of a service that is defined elsewhere.
#[derive(Debug, Default)]
pub(super) struct StandaloneCheck(CheckFields);

impl Object<'_> for CheckOfService {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("CheckID", &mut self.0.check_id, "Distinguishes the checks of one host.");
        list.file_only_alias("ID", &mut self.0.id);
        // As in Consul, neither has an effect: the check belongs to the service around it.
        list.ignored_fields::<String>(&["ServiceID"]);
        list.file_only_alias("Token", &mut String::new());
        self.0.common_fields(list);
    }
}

impl Object<'_> for StandaloneCheck {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.0.id, "Distinguishes the checks of one host. Default: the name.");
        list.file_only_alias("CheckID", &mut self.0.check_id);
        list.field("ServiceID", &mut self.0.service_id, "The service that it belongs to. Default: the host.");
        list.ignored_fields::<String>(&["Token"]);
        list.enterprise_scope_fields();
        list.require(&["Name"]);
        self.0.common_fields(list);
    }
}

impl CheckFields {
    /// The fields that every check may have.
    fn common_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let statuses = CheckStatus::ALL.map(CheckStatus::api_name);
        list.field("Name", &mut self.name, "A name for display.");
        list.field("Notes", &mut self.notes, "Free text.");
        list.schema_only_enum_field(
            "Status",
            &mut self.status,
            &statuses,
            "The status until the first result. Default: critical.",
        );
        list.field("HTTP", &mut self.http.url, "A URL that is requested.");
        list.field("Method", &mut self.http.method, "The method of this request. Default: GET.");
        list.field("Header", &mut self.http.header, "Additional headers of this request, each with its values.");
        list.field("Body", &mut self.http.body, "The body of this request.");
        list.field("DisableRedirects", &mut self.http.disable_redirects, "Do not follow redirects.");
        list.field("ExpectedStatus", &mut self.http.expected_status, "The only status that passes. Default: any 2xx.");
        list.field("TCP", &mut self.tcp, "`host:port` that accepts connections.");
        list.field("TCPUseTLS", &mut self.tcp_uses_tls, "Also make a TLS handshake.");
        list.field("UDP", &mut self.udp, "`host:port` that does not refuse datagrams.");
        list.field("GRPC", &mut self.grpc, "`host:port/service` with the health service of gRPC.");
        list.field("GRPCUseTLS", &mut self.grpc_uses_tls, "Connect over TLS.");
        list.field("H2PING", &mut self.h2ping, "`host:port` that answers an HTTP/2 ping.");
        list.field("H2PingUseTLS", &mut self.h2ping_uses_tls, "Connect over TLS. Default: true.");
        list.field("TLSSkipVerify", &mut self.tls.skip_verify, "Accept any certificate.");
        list.field("TLSServerName", &mut self.tls.server_name, "The name that the certificate must have.");
        list.field("Args", &mut self.args, "A command and its arguments. Off by default: `agent.script_checks`.");
        list.field("ScriptArgs", &mut self.script_args, "Another name of `Args`.");
        list.field("AliasNode", &mut self.alias_node, "The host whose status the check copies.");
        list.field("AliasService", &mut self.alias_service, "The id of the service whose status the check copies.");
        list.field("Unit", &mut self.unit, "A systemd unit, such as `postgresql@15-main.service`.");
        list.field("OSService", &mut self.os_service, "Consul's name of `Unit`.");
        list.field("DockerContainerID", &mut self.docker_container_id, "Not supported; leave it out.");
        list.ignored_fields::<String>(&["Shell"]);
        list.field("Interval", &mut self.interval, "The time between two probes.");
        list.field("Timeout", &mut self.timeout, "A probe that takes longer fails.");
        list.field("TTL", &mut self.ttl, "A client reports at least this often.");
        let Thresholds { success_before_passing, failures_before_warning, failures_before_critical } =
            &mut self.thresholds;
        let about = "Consecutive results until the check gets this status.";
        list.field_with_reader::<i64, _>("SuccessBeforePassing", success_before_passing, parse_threshold, about);
        list.field_with_reader::<i64, _>("FailuresBeforeWarning", failures_before_warning, parse_threshold, about);
        list.field_with_reader::<i64, _>("FailuresBeforeCritical", failures_before_critical, parse_threshold, about);
        let about = "Deregister the service after it was critical for this time.";
        list.field("DeregisterCriticalServiceAfter", &mut self.deregister_after, about);
        list.field("OutputMaxSize", &mut self.output_bytes, "Bytes of the output that are kept, at most 4096.");
    }
}

/// Reads a number of results. An impossible one counts as zero.
fn parse_threshold(value: Value<'_>, place: FieldContext) -> Result<u32, JsonError> {
    Ok(u32::try_from(i64::read(value, place)?).unwrap_or(0))
}

/// The shortest interval of a check. A shorter interval in a definition is raised to it.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The timeout of a probe if the definition has none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The default size, and the maximum, of the output that is kept of a check.
const OUTPUT_BYTES_MAX: usize = 4096;

impl CheckDefinition {
    /// Reads a check from the body of a request.
    pub fn parse(text: &[u8]) -> Result<CheckDefinition, JsonError> {
        let fields: FieldsWithSource<'_, _> = object::parse_with_matching(text, NameMatching::DefinitionInRequest)?;
        repeated_members::refuse(fields.source_object)?;
        CheckDefinition::validate_standalone(fields, DefinedIn::Request)
    }

    /// Returns the JSON schema of this body.
    pub(crate) fn schema() -> serde_json::Value {
        StandaloneCheck::schema()
    }

    /// Checks the values of a check that is not defined inside a service.
    pub(super) fn validate_standalone(
        written: FieldsWithSource<'_, StandaloneCheck>,
        defined_in: DefinedIn,
    ) -> Result<CheckDefinition, JsonError> {
        let FieldsWithSource { fields: StandaloneCheck(fields), source_object } = written;
        if fields.name.is_empty() {
            return Err(invalid_field_error(source_object, "Name", "Missing check name"));
        }
        if defined_in == DefinedIn::Request {
            fields.reject_unknown_status(source_object, "Bad check status")?;
        }
        let check = fields.to_definition(source_object)?;
        let id = if check.id.is_empty() { check.name.clone() } else { check.id };
        Ok(CheckDefinition { id, ..check })
    }
}

impl CheckFields {
    /// Returns the definition. It has no status if the status is unknown.
    pub(super) fn to_definition(&self, table: Value<'_>) -> Result<CheckDefinition, JsonError> {
        let job = self.to_job().map_err(|why| invalid_field_error(table, "", format!("Invalid check: {why}")))?;
        Ok(CheckDefinition {
            id: if self.id.is_empty() { &self.check_id } else { &self.id }.clone(),
            name: self.name.clone(),
            notes: self.notes.clone(),
            service_id: self.service_id.clone(),
            status: CheckStatus::from_api_name(&self.status),
            job,
        })
    }

    /// Rejects an unknown status with the message `text`.
    pub(super) fn reject_unknown_status(&self, table: Value<'_>, text: &str) -> Result<(), JsonError> {
        let is_known = self.status.is_empty() || CheckStatus::from_api_name(&self.status).is_some();
        if is_known { Ok(()) } else { Err(invalid_field_error(table, "Status", text)) }
    }

    /// Returns the job, or the reason why the definition is invalid. Where Consul has the same rule, the text is Consul's, which
    /// clients know.
    fn to_job(&self) -> Result<Job, String> {
        let [interval, timeout, ttl] = [self.interval, self.timeout, self.ttl].map(Duration::from);
        if interval > Duration::ZERO && ttl > Duration::ZERO {
            return Err("Interval and TTL cannot both be specified".to_owned());
        }
        if !self.docker_container_id.is_empty() {
            return Err("checks inside of Docker containers are not available; use HTTP, TCP or a script".to_owned());
        }
        if self.http.expected_status.is_some() && self.http.url.is_empty() {
            return Err("ExpectedStatus needs an HTTP check".to_owned());
        }
        let mut probes = self.probes();
        if let [first, second, ..] = probes.as_slice() {
            return Err(format!("{} and {} cannot both be specified", first.kind(), second.kind()));
        }
        let probe = match probes.pop() {
            Some(Probe::Alias { .. }) if interval > Duration::ZERO => {
                return Err("Interval cannot be set for Alias checks".to_owned());
            }
            Some(Probe::Alias { .. }) if ttl > Duration::ZERO => {
                return Err("TTL must be not be set for Alias checks".to_owned());
            }
            Some(probe @ (Probe::Alias { .. } | Probe::Unit { .. })) => probe,
            Some(_) if interval.is_zero() => {
                return Err("Interval must be > 0 for Script, HTTP, or TCP checks".to_owned());
            }
            Some(probe) => probe,
            None if ttl.is_zero() => return Err("TTL must be > 0 for TTL checks".to_owned()),
            None => Probe::Ttl(ttl),
        };
        let output_bytes = usize::try_from(self.output_bytes);
        let output_bytes = output_bytes.map_err(|_negative| "MaxOutputMaxSize must be positive")?;
        if let Some(why) = feasibility::why_probe_cannot_pass(&probe) {
            return Err(format!("{why}; this check could never pass"));
        }
        let default_timeout = if let Probe::Script { .. } = probe { SCRIPT_TIMEOUT } else { DEFAULT_TIMEOUT };
        Ok(Job {
            probe,
            interval: if interval.is_zero() { interval } else { interval.max(CHECK_INTERVAL_MIN) },
            timeout: if timeout.is_zero() { default_timeout } else { timeout },
            thresholds: self.thresholds,
            deregister_after: self.deregister_after.into(),
            output_bytes_max: if output_bytes == 0 { OUTPUT_BYTES_MAX } else { output_bytes.min(OUTPUT_BYTES_MAX) },
            is_part_of_service: false,
            is_from_other_host: false,
        })
    }

    /// Returns a probe for every target.
    fn probes(&self) -> Vec<Probe> {
        let tls = &self.tls;
        let mut probes = Vec::new();
        let args = if self.script_args.is_empty() { &self.args } else { &self.script_args };
        if !args.is_empty() {
            probes.push(Probe::Script { args: args.clone() });
        }
        if !self.http.url.is_empty() {
            probes.push(self.http_probe());
        }
        if !self.tcp.is_empty() {
            probes.push(Probe::Tcp { address: self.tcp.clone(), tls: self.tcp_uses_tls.then(|| tls.clone()) });
        }
        if !self.udp.is_empty() {
            probes.push(Probe::Udp { address: self.udp.clone() });
        }
        if !self.grpc.is_empty() {
            probes.push(self.grpc_probe());
        }
        if !self.h2ping.is_empty() {
            // Only this type of check uses TLS by default, as in Consul.
            let uses_tls = self.h2ping_uses_tls.unwrap_or(true);
            probes.push(Probe::H2Ping { address: self.h2ping.clone(), tls: uses_tls.then(|| tls.clone()) });
        }
        if !self.alias_node.is_empty() || !self.alias_service.is_empty() {
            probes.push(Probe::Alias { node: self.alias_node.clone(), service_id: self.alias_service.clone() });
        }
        let unit = if self.unit.is_empty() { &self.os_service } else { &self.unit };
        if !unit.is_empty() {
            probes.push(Probe::Unit { unit: with_unit_suffix(unit.clone()) });
        }
        probes
    }

    fn http_probe(&self) -> Probe {
        let method = if self.http.method.is_empty() { "GET" } else { &self.http.method };
        Probe::Http(Box::new(HttpProbe {
            method: method.to_owned(),
            tls_skip_verify: self.tls.skip_verify,
            tls_server_name: self.tls.server_name.clone(),
            ..self.http.clone()
        }))
    }

    fn grpc_probe(&self) -> Probe {
        let (address, service) = self.grpc.split_once('/').unwrap_or((&self.grpc, ""));
        Probe::Grpc {
            address: address.to_owned(),
            service: service.to_owned(),
            tls: self.grpc_uses_tls,
            tls_skip_verify: self.tls.skip_verify,
            tls_server_name: self.tls.server_name.clone(),
        }
    }
}

/// Adds `.service` to a unit name without a type, as `systemctl` does.
fn with_unit_suffix(unit: String) -> String {
    if unit.contains('.') { unit } else { format!("{unit}.service") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<CheckDefinition, String> {
        CheckDefinition::parse(text.as_bytes()).map_err(|wrong| wrong.client_message())
    }

    #[test]
    fn the_type_of_a_check_is_inferred_from_its_fields() {
        let table = [
            (r#"{"Name":"a","TTL":"30s"}"#, "ttl"),
            (r#"{"name":"a","http":"http://h/","interval":"5s","tls_skip_verify":true}"#, "http"),
            (r#"{"Name":"a","TCP":"h:1","Interval":"5s"}"#, "tcp"),
            (r#"{"Name":"a","UDP":"h:1","Interval":5000000000}"#, "udp"),
            (r#"{"Name":"a","GRPC":"h:1/svc","GRPCUseTLS":true,"Interval":"5s"}"#, "grpc"),
            (r#"{"Name":"a","Args":["/bin/true"],"Interval":"5s"}"#, "script"),
            (r#"{"Name":"a","script_args":["/bin/true"],"Interval":"5s"}"#, "script"),
            (r#"{"Name":"a","AliasService":"web"}"#, "alias"),
            (r#"{"Name":"a","Unit":"nginx.service"}"#, "unit"),
            (r#"{"Name":"a","OSService":"nginx","Interval":"5s"}"#, "unit"),
            (r#"{"Name":"a","H2PING":"h:1","Interval":"5s"}"#, "h2ping"),
            (r#"{"Name":"a","TCP":":1","TCPUseTLS":true,"Interval":"5s"}"#, "tcp"),
        ];
        for (text, kind) in table {
            assert_eq!(parse(text).map(|check| check.job.probe.kind()), Ok(kind), "{text}");
        }
        let check = parse(r#"{"ID":"b","Name":"a","Interval":"10ms","TCP":"h:1","Status":"passing"}"#).unwrap();
        assert_eq!((check.id.as_str(), check.status), ("b", Some(CheckStatus::Passing)));
        assert_eq!((check.job.interval, check.job.timeout), (CHECK_INTERVAL_MIN, DEFAULT_TIMEOUT));
    }

    #[test]
    fn the_times_of_a_stored_job_are_found_without_decoding_it() {
        for (fields, times) in [
            (r#""HTTP":"http://h/","Body":"\"interval\":\"1h\"","Interval":"90s""#, ["1m30s", "10s"]),
            (r#""TTL":"5s""#, ["", ""]),
        ] {
            let job = parse(&format!(r#"{{"Name":"a",{fields}}}"#)).unwrap().job;
            assert_eq!(Job::stored_times(&job.encode()), times);
        }
    }

    #[test]
    fn an_invalid_check_is_refused_with_consuls_error() {
        let table = [
            ("", "Request decode failed: EOF"),
            (r#"{"TTL":"5s"}"#, "Missing check name"),
            (r#"{"Name":"a"}"#, "Invalid check: TTL must be > 0 for TTL checks"),
            (r#"{"Name":"a","Status":"odd","TTL":"5s"}"#, "Bad check status"),
            (
                r#"{"Name":"a","HTTP":"http://h/"}"#,
                "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks",
            ),
            (r#"{"Name":"a","TTL":"5s","Interval":"5s"}"#, "Invalid check: Interval and TTL cannot both be specified"),
            (
                r#"{"Name":"a","HTTP":"x","TCP":"y","Interval":"5s"}"#,
                "Invalid check: http and tcp cannot both be specified",
            ),
            (r#"{"Name":"a","CheckID":"b","TTL":"5s"}"#, "Request decode failed: json: unknown field \"CheckID\""),
            (
                r#"{"Name":"a","TTL":"5s","ttl":"1h"}"#,
                "`ttl` is given twice; remove one, or use a list such as `checks`",
            ),
            (r#"{"Name":"a","TTL":"5s","ExpectedStatus":401}"#, "Invalid check: ExpectedStatus needs an HTTP check"),
            (
                r#"{"Name":"a","HTTP":"http://h","ExpectedStatus":20,"Interval":"5s"}"#,
                "Invalid check: ExpectedStatus is 20, but a response has a status from 200 to 599; this check could never pass",
            ),
            (r#"{"Name":"a","TTL":"5"}"#, "Request decode failed: time: missing unit in duration \"5\""),
            (
                r#"{"Name":1,"TTL":"5s"}"#,
                "Request decode failed: json: cannot unmarshal number into Go struct field .Name of type string",
            ),
            (
                r#"{"Name":"a","TCP":"h","Interval":"5s"}"#,
                "Invalid check: \"h\" contains no port; write host:port; this check could never pass",
            ),
            (
                r#"{"Name":"a","HTTP":"h:80/","Interval":"5s"}"#,
                "Invalid check: \"h:80/\" is not an http or https URL; this check could never pass",
            ),
            (
                r#"{"Name":"a","HTTP":"http://h","Header":{"A B":["c"]},"Interval":"5s"}"#,
                "Invalid check: \"A B\" is not a valid HTTP header, or has an invalid value; this check could never pass",
            ),
        ];
        for (text, error) in table {
            assert_eq!(parse(text).unwrap_err(), error, "{text}");
        }
    }
}
