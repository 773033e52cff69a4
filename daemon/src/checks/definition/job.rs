//! Everything that the agent needs to run a check. It is stored with the check, as JSON, so that the node continues after a
//! restart.

use crate::go_format::duration as go;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// How a check is run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The type of probe, with its parameters.
    pub probe: Probe,
    /// Pause between the end of one probe and the start of the next. Zero: the check is not polled.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// A probe that takes longer fails.
    #[serde(with = "duration")]
    pub timeout: Duration,
    /// How many consecutive results change the status.
    #[serde(default)]
    pub thresholds: Thresholds,
    /// A service whose check stays critical for this long is deregistered. Zero: never.
    #[serde(with = "duration")]
    pub deregister_after: Duration,
    /// How many bytes of the output are kept.
    pub output_bytes_max: usize,
    /// Whether a client has sent the check inside the definition of its service, whose next definition then replaces it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_part_of_service: bool,
    /// Whether a client on another host has defined the check. It must then not reach what only this host can reach.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_other_host: bool,
}

/// A type of probe, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// Waits for reports of a client, which have to arrive at least this often.
    Ttl(#[serde(with = "duration")] Duration),
    /// Sends a request and checks the status code of the response.
    Http(Box<HttpProbe>),
    /// Opens a TCP connection to `host:port`.
    Tcp {
        address: String,
        /// If set, the check also requires a TLS handshake.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tls: Option<TlsVerification>,
    },
    /// Sends an HTTP/2 ping to `host:port`, with or without TLS.
    H2Ping { address: String, tls: Option<TlsVerification> },
    /// Sends a datagram to `host:port`. The check passes unless the datagram is refused.
    Udp { address: String },
    /// Queries the gRPC health service at `host:port`.
    Grpc {
        address: String,
        /// The name of the gRPC service; empty: the whole server.
        service: String,
        /// Whether to connect over TLS.
        tls: bool,
        /// Whether to accept any certificate.
        tls_skip_verify: bool,
        /// The name that the certificate must have; empty: the host of the address.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        tls_server_name: String,
    },
    /// Runs a program with its arguments, and checks its exit code.
    Script { args: Vec<String> },
    /// Copies the status of another service.
    Alias {
        /// The host of the other service; empty: this host.
        node: String,
        /// The id of the other service; empty: only the checks of the host count.
        service_id: String,
    },
    /// Checks a systemd unit, such as `nginx.service`.
    Unit { unit: String },
}

/// How the certificate of a server is verified.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TlsVerification {
    /// Whether to accept any certificate.
    pub skip_verify: bool,
    /// The name that the certificate must have; empty: the host of the address.
    pub server_name: String,
}

/// An HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpProbe {
    /// An `http://…` or `https://…` URL.
    pub url: String,
    /// The method, such as `GET`.
    pub method: String,
    pub header: BTreeMap<String, Vec<String>>,
    pub body: String,
    /// Whether to accept any certificate.
    pub tls_skip_verify: bool,
    /// The name that the certificate must have; empty: the host of the URL.
    pub tls_server_name: String,
    /// Whether a redirect is the result, instead of being followed.
    pub disable_redirects: bool,
    /// The only status code that passes; `None`: any 2xx.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_status: Option<u16>,
}

/// How many consecutive results change the status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Thresholds {
    /// Good results before the status improves to passing or warning.
    pub success_before_passing: u32,
    /// Bad results before the status becomes warning.
    pub failures_before_warning: u32,
    /// Bad results before the status becomes critical.
    pub failures_before_critical: u32,
}

impl Job {
    /// Returns the job in the form in which it is stored.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("a job has string keys only and no failing serializer")
    }

    /// Reads a stored job. Returns `None` if a newer version wrote a job that this one does not know.
    pub fn decode(text: &str) -> Option<Job> {
        serde_json::from_str(text).ok()
    }

    /// Returns the interval and the timeout in a stored job, as Go durations. Both are empty if the check is not polled. Every list of
    /// checks has them, so the job is not decoded: they follow the probe, and no later field has a text.
    pub(crate) fn stored_times(text: &str) -> [&str; 2] {
        match (last_text_after(text, "\"interval\":\""), last_text_after(text, "\"timeout\":\"")) {
            (Some(interval), Some(timeout)) if interval != "0s" => [interval, timeout],
            _ => ["", ""],
        }
    }

    /// Returns the fields of a check that define this job, with Consul's names. Some of them may be empty.
    pub fn to_consul_json(&self) -> Value {
        let duration = |duration: Duration| (!duration.is_zero()).then(|| go::format_like_go(duration));
        let mut definition = self.probe.to_consul_json();
        definition["Interval"] = duration(self.interval).into();
        definition["Timeout"] = duration(self.timeout).into();
        definition["DeregisterCriticalServiceAfter"] = duration(self.deregister_after).into();
        definition["SuccessBeforePassing"] = self.thresholds.success_before_passing.into();
        definition["FailuresBeforeWarning"] = self.thresholds.failures_before_warning.into();
        definition["FailuresBeforeCritical"] = self.thresholds.failures_before_critical.into();
        definition["OutputMaxSize"] = self.output_bytes_max.into();
        definition
    }
}

impl Probe {
    /// Returns the type of the check, as clients and metrics show it.
    pub fn kind(&self) -> &'static str {
        match self {
            Probe::Ttl(_) => "ttl",
            Probe::Http(_) => "http",
            Probe::Tcp { .. } => "tcp",
            Probe::Udp { .. } => "udp",
            Probe::H2Ping { .. } => "h2ping",
            Probe::Grpc { .. } => "grpc",
            Probe::Script { .. } => "script",
            Probe::Alias { .. } => "alias",
            Probe::Unit { .. } => "unit",
        }
    }

    fn to_consul_json(&self) -> Value {
        match self {
            Probe::Ttl(ttl) => json!({ "TTL": go::format_like_go(*ttl) }),
            Probe::Http(http) => json!({ "HTTP": http.url, "Method": http.method, "Header": http.header,
                "Body": http.body, "TLSSkipVerify": http.tls_skip_verify, "TLSServerName": http.tls_server_name,
                "DisableRedirects": http.disable_redirects, "ExpectedStatus": http.expected_status }),
            Probe::Tcp { address, tls } => with_tls(json!({ "TCP": address }), "TCPUseTLS", tls),
            Probe::H2Ping { address, tls } => with_tls(json!({ "H2PING": address }), "H2PingUseTLS", tls),
            Probe::Udp { address } => json!({ "UDP": address }),
            Probe::Grpc { address, service, tls, tls_skip_verify, tls_server_name } => {
                let target = if service.is_empty() { address.clone() } else { format!("{address}/{service}") };
                json!({ "GRPC": target, "GRPCUseTLS": tls, "TLSSkipVerify": tls_skip_verify,
                    "TLSServerName": tls_server_name })
            }
            Probe::Script { args } => json!({ "ScriptArgs": args }),
            Probe::Alias { node, service_id } => json!({ "AliasNode": node, "AliasService": service_id }),
            Probe::Unit { unit } => json!({ "OSService": unit }),
        }
    }
}

/// Returns the text between the last `opening` and the quote that follows it.
fn last_text_after<'j>(json: &'j str, opening: &str) -> Option<&'j str> {
    let (_, rest) = json.rsplit_once(opening)?;
    rest.split('"').next()
}

/// Adds the fields for TLS to a definition. `flag`: the name of the field that enables it.
fn with_tls(mut definition: Value, flag: &str, tls: &Option<TlsVerification>) -> Value {
    definition[flag] = tls.is_some().into();
    definition["TLSSkipVerify"] = tls.as_ref().map(|tls| tls.skip_verify).into();
    definition["TLSServerName"] = tls.as_ref().map(|tls| tls.server_name.as_str()).into();
    definition
}

/// Stores durations in Go's notation, because people read them.
mod duration {
    use super::{Deserialize, Deserializer, Duration, Serializer, de, go};

    pub(super) fn serialize<S: Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&go::format_like_go(*duration))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(from)?;
        let nanos = go::parse(&text).map_err(de::Error::custom)?;
        u64::try_from(nanos).map(Duration::from_nanos).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_round_trips_and_one_of_a_newer_version_is_ignored() {
        let job = Job {
            probe: Probe::Grpc {
                address: "h:1".into(),
                service: String::new(),
                tls: true,
                tls_skip_verify: false,
                tls_server_name: String::new(),
            },
            interval: Duration::from_secs(90),
            timeout: Duration::from_millis(1_500),
            thresholds: Thresholds { failures_before_critical: 3, ..Thresholds::default() },
            deregister_after: Duration::ZERO,
            output_bytes_max: 4096,
            is_part_of_service: false,
            is_from_other_host: false,
        };
        let text = job.encode();
        assert!(text.contains(r#""interval":"1m30s""#) && !text.contains("tls_server_name"), "{text}");
        assert_eq!(Job::decode(&text), Some(job.clone()));
        let ttl = Job { probe: Probe::Ttl(Duration::from_secs(10)), ..job };
        assert_eq!(Job::decode(&ttl.encode()), Some(ttl));
        assert_eq!(Job::decode(&text.replace("grpc", "telepathy")), None);
    }
}
