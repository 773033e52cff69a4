//! Changes of the services and checks of a host, as clients request them.

use crate::checks::{CheckDefinition, Definitions, ServiceDefinition, status_word};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::path;
use crate::http::protocol::query::QueryString;
use hyper::Uri;
use konsul_state::CheckStatus;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A change that can be made more than once without another effect. It has no `Debug`, because a check may contain secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestedChange {
    RegisterService {
        service: ServiceDefinition,
        /// Whether all other checks are removed, even those that were registered on their own.
        replaces_checks: bool,
    },
    DeregisterService(String),
    RegisterCheck(CheckDefinition),
    DeregisterCheck(String),
    Report {
        check_id: String,
        #[serde(with = "status_word")]
        status: CheckStatus,
        output: String,
    },
}

impl RequestedChange {
    /// Returns the checks that it registers.
    pub(crate) fn checks(&self) -> &[CheckDefinition] {
        match self {
            RequestedChange::RegisterService { service, .. } => &service.checks,
            RequestedChange::RegisterCheck(check) => std::slice::from_ref(check),
            RequestedChange::DeregisterService(_)
            | RequestedChange::DeregisterCheck(_)
            | RequestedChange::Report { .. } => &[],
        }
    }

    /// Marks the checks that it registers as those of a client on another host.
    pub(crate) fn mark_as_from_other_host(&mut self) {
        let checks = match self {
            RequestedChange::RegisterService { service, .. } => service.checks.as_mut_slice(),
            RequestedChange::RegisterCheck(check) => std::slice::from_mut(check),
            RequestedChange::DeregisterService(_)
            | RequestedChange::DeregisterCheck(_)
            | RequestedChange::Report { .. } => return,
        };
        for check in checks {
            check.job.is_from_other_host = true;
        }
    }

    /// Reads the changes that a request describes. Only a file contains several.
    pub(crate) fn from_request(uri: &Uri, body: &[u8]) -> Result<Vec<RequestedChange>, ApiError> {
        let path = path::unescape(uri.path().as_bytes(), false).ok_or(ApiError::BadPath)?;
        let path = String::from_utf8_lossy(&path);
        let query = QueryString::parse(uri.query())?;
        let invalid_json = |error: object::JsonError| ApiError::bad_request(error.client_message());
        let mut segments = path.strip_prefix("/v1/agent/").ok_or(ApiError::UnknownPath)?.splitn(3, '/');
        let noun = segments.next().unwrap_or_default();
        let verb = segments.next().unwrap_or_default();
        let id = segments.next().unwrap_or_default();
        let report = |status| RequestedChange::Report { check_id: id.to_owned(), status, output: query.text("note") };
        let change = match (noun, verb) {
            ("service", "register") if !query.text("format").is_empty() => {
                return parse_definitions_file(&query.text("format"), body);
            }
            ("service", "register") => RequestedChange::RegisterService {
                service: ServiceDefinition::parse(body).map_err(invalid_json)?,
                replaces_checks: query.has("replace-existing-checks"),
            },
            ("service", "deregister") => RequestedChange::DeregisterService(id.to_owned()),
            ("check", "register") => {
                RequestedChange::RegisterCheck(CheckDefinition::parse(body).map_err(invalid_json)?)
            }
            ("check", "deregister") => RequestedChange::DeregisterCheck(id.to_owned()),
            ("check", "pass") => report(CheckStatus::Passing),
            ("check", "warn") => report(CheckStatus::Warning),
            ("check", "fail") => report(CheckStatus::Critical),
            ("check", "update") => {
                let CheckUpdateBody { status, output } = object::parse_body(body)?;
                let Some(status) = CheckStatus::from_api_name(&status) else {
                    return Err(ApiError::bad_request(format!("Invalid check status: '{status}'")));
                };
                RequestedChange::Report { check_id: id.to_owned(), status, output }
            }
            _other => return Err(ApiError::UnknownPath),
        };
        Ok(vec![change])
    }
}

/// Describes the change for the log, without secrets.
impl fmt::Display for RequestedChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RequestedChange::RegisterService { service, .. } => write!(f, "register the service {}", service.id),
            RequestedChange::DeregisterService(id) => write!(f, "deregister the service {id}"),
            RequestedChange::RegisterCheck(check) => write!(f, "register the check {}", check.id),
            RequestedChange::DeregisterCheck(id) => write!(f, "deregister the check {id}"),
            RequestedChange::Report { check_id, status, .. } => {
                write!(f, "report that the check {check_id} is {}", status.api_name())
            }
        }
    }
}

/// Reads the services and checks in a file with definitions.
fn parse_definitions_file(format: &str, body: &[u8]) -> Result<Vec<RequestedChange>, ApiError> {
    let text = konsul_api::text::decode(body).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let Some(definitions) = Definitions::parse(format, &text) else {
        return Err(ApiError::bad_request(format!("format {format:?} is not supported; use json, toml or hcl")));
    };
    if let Some(mistake) = definitions.errors.first() {
        return Err(ApiError::bad_request(format!("line {}: {}", mistake.line, mistake.why)));
    }
    let (services, checks) = definitions.into_services_and_checks();
    let services =
        services.into_iter().map(|service| RequestedChange::RegisterService { service, replaces_checks: false });
    Ok(services.chain(checks.into_iter().map(RequestedChange::RegisterCheck)).collect())
}

/// The body of a report.
#[derive(Debug, Default)]
pub(crate) struct CheckUpdateBody {
    status: String,
    output: String,
}

impl Object<'_> for CheckUpdateBody {
    const GO_NAME: &'static str = "checkUpdate";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let statuses = CheckStatus::ALL.map(CheckStatus::api_name);
        list.schema_only_enum_field("Status", &mut self.status, &statuses, "The new status of the check.");
        list.field("Output", &mut self.output, "The reason, for people.");
        list.require(&["Status"]);
    }
}
