//! `konsulctl services register|deregister` and `konsulctl maintenance`: manage the services of the host that answers.

use super::import::{self, ImportArgs};
use crate::{
    client::{ApiRequest, ApiResponse, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    external_service::{ExternalService, api_name_of_check_setting},
    file,
    format::duration,
};
use konsul_api::{agent::AgentService, catalog::MaintenanceEnd, headers};
use serde_json::{Value, json};
use std::{path::PathBuf, time::Duration};

/// `konsulctl services register` and `deregister`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RegistrationCommand {
    /// Register a service on this host, or on an external one
    Register(Box<RegisterArgs>),
    /// Deregister a service and its checks from this host
    Deregister {
        /// Id of the service, not its name
        id: String,
        /// An external host that has the service
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
    },
    /// Copy the services of a Consul cluster into this one
    Import(ImportArgs),
}

/// `konsulctl services register`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file uses Consul's names: `service`, `services`, `check`, `checks`. To register a service \
                  permanently, put the file into /etc/konsul/services.d instead.\n\n\
                  Examples:\n  konsulctl services register web.hcl\n  \
                  konsulctl services register --name web --port 80 --http http://127.0.0.1/health\n  \
                  konsulctl services register --name db --port 5432 --unit postgresql@15-main.service\n  \
                  konsulctl services register --host db1 --address 10.0.0.7 --name db --port 5432 --tcp 10.0.0.7:5432"
)]
pub(crate) struct RegisterArgs {
    /// A file with definitions: *.json, *.toml or *.hcl; `-` reads JSON from stdin
    #[arg(value_name = "FILE", conflicts_with = "name", required_unless_present = "name")]
    file: Option<PathBuf>,
    /// Name of the service
    #[arg(long)]
    name: Option<String>,
    /// Id that distinguishes the instances on one host [default: the name]
    #[arg(long, requires = "name")]
    id: Option<String>,
    /// An external host, on which nothing is installed. The servers run the check, which has to be --http or --tcp
    #[arg(long, value_name = "NAME", requires_all = ["name", "address"], conflicts_with_all = ["unit", "ttl"])]
    host: Option<String>,
    /// Address of the service; with --host, of that host [default: that of the host]
    #[arg(long, requires = "name")]
    address: Option<String>,
    /// Port of the service
    #[arg(long, requires = "name")]
    port: Option<u16>,
    /// A tag; may be repeated
    #[arg(long = "tag", value_name = "TAG", requires = "name")]
    tags: Vec<String>,
    /// Time between two checks
    #[arg(long, value_name = "DURATION", requires = "name", default_value = "10s")]
    interval: String,
    /// A setting of the check as in a service file: timeout, expected_status, a threshold or a TLS setting; may be repeated
    #[arg(long = "check", value_name = "KEY=VALUE", requires = "CheckArgs", value_parser = parse_check_setting)]
    check_settings: Vec<(String, Value)>,
    #[command(flatten)]
    check: CheckArgs,
}

fn parse_check_setting(text: &str) -> Result<(String, Value), String> {
    let (name, value) = text.split_once('=').ok_or("write it as in timeout=3s or tls_skip_verify=true")?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| value.into());
    api_name_of_check_setting(name, &value)?;
    Ok((name.to_owned(), value))
}

/// The check of a service that is registered by flags.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
struct CheckArgs {
    /// Check this URL
    #[arg(long, value_name = "URL", requires = "name")]
    http: Option<String>,
    /// Check that this address accepts connections
    #[arg(long, value_name = "HOST:PORT", requires = "name")]
    tcp: Option<String>,
    /// Check this systemd unit. It has to run a process: on Debian postgresql@15-main.service, not postgresql.service
    #[arg(long, value_name = "UNIT", requires = "name")]
    unit: Option<String>,
    /// TTL check: becomes critical unless the application reports within this time
    #[arg(long, value_name = "DURATION", requires = "name")]
    ttl: Option<String>,
}

/// `konsulctl maintenance`.
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "A service in maintenance has a critical check, so clients do not find it. The command applies to \
                  the host that receives the request.\n\n\
                  Examples:\n  konsulctl maintenance on --reason \"new disk\"\n  konsulctl maintenance on web --for 1h\n  \
                  konsulctl maintenance off web"
)]
pub(crate) enum MaintenanceCommand {
    /// Take the host, or one service on it, out of service
    On {
        /// Id of the service [default: the whole host]
        service: Option<String>,
        /// Shown in the notes of the check
        #[arg(long, default_value = "")]
        reason: String,
        /// End the maintenance after this time [default: only `maintenance off` ends it]
        #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
        duration: Option<Duration>,
    },
    /// End maintenance mode
    Off {
        /// Id of the service [default: the whole host]
        service: Option<String>,
    },
}

impl CheckArgs {
    fn definition(&self, interval: &str) -> Option<Value> {
        match self {
            CheckArgs { http: Some(url), .. } => Some(json!({ "HTTP": url, "Interval": interval })),
            CheckArgs { tcp: Some(address), .. } => Some(json!({ "TCP": address, "Interval": interval })),
            CheckArgs { unit: Some(unit), .. } => Some(json!({ "Unit": unit })),
            CheckArgs { ttl: Some(ttl), .. } => Some(json!({ "TTL": ttl })),
            CheckArgs { .. } => None,
        }
    }
}

impl RegisterArgs {
    /// Returns the body of the request for a service that is described by flags.
    fn definition(&self, name: &str) -> Value {
        let Self { id, address, port, tags, .. } = self;
        let mut check = self.check.definition(&self.interval);
        if let Some(Value::Object(fields)) = &mut check {
            fields.extend(self.check_settings.iter().cloned());
        }
        let tags = if tags.is_empty() { None } else { Some(tags) };
        let mut service =
            json!({ "Name": name, "ID": id, "Address": address, "Port": port, "Tags": tags, "Check": check });
        if let Some(members) = service.as_object_mut() {
            members.retain(|_, value| !value.is_null());
        }
        service
    }

    /// Returns the service if the flags name an external host.
    fn external_service(&self) -> Option<ExternalService> {
        Some(ExternalService {
            host: self.host.clone()?,
            address: self.address.clone()?,
            name: self.name.clone()?,
            id: self.id.clone(),
            port: self.port.unwrap_or(0),
            tags: self.tags.clone(),
            http: self.check.http.clone(),
            tcp: self.check.tcp.clone(),
            interval: Some(self.interval.clone()),
            check: Some(self.check_settings.iter().cloned().collect()),
        })
    }
}

pub(crate) async fn run(registration: &RegistrationCommand, context: &Context) -> anyhow::Result<Exit> {
    match registration {
        RegistrationCommand::Register(register) => run_register(register, context).await,
        RegistrationCommand::Deregister { id, host: None } => run_deregister(id, context).await,
        RegistrationCommand::Deregister { id, host: Some(host) } => deregister_external(host, id, context).await,
        RegistrationCommand::Import(import) => import::run(import, context).await,
    }
}

async fn run_register(args: &RegisterArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(service) = args.external_service() {
        service.register(context).await?;
        return context.output.print_result(&true, || format!("registered: {} on {}", service.id(), service.host));
    }
    let path = Path::new("/v1/agent/service/register");
    let (request, what) = match (&args.name, &args.file) {
        (Some(name), _) => (ApiRequest::put(path).json(&args.definition(name))?, name.clone()),
        (None, Some(file)) => {
            let extension = file.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
            let format = if file.as_os_str() == "-" { "json" } else { extension };
            let request = ApiRequest::put(path.with_param("format", format)).bytes(file::read(file)?);
            (request, file.display().to_string())
        }
        (None, None) => return Err(usage_error("specify a file, or a service with --name")),
    };
    let response = context.client.send_expecting_success(&request).await?;
    print_outcome(&response, "registered", &what, context)
}

/// Prints that a service is `registered` or `deregistered`, or that this change waits, because its host reaches no server.
fn print_outcome(response: &ApiResponse<'_>, state: &str, what: &str, context: &Context) -> anyhow::Result<Exit> {
    if is_pending(response) {
        let text = || format!("not {state} yet: {what}; the change waits until a server answers");
        context.output.print_result(&json!({ "pending": true }), text)
    } else {
        context.output.print_result(&true, || format!("{state}: {what}"))
    }
}

fn is_pending(response: &ApiResponse<'_>) -> bool {
    response.header(headers::REGISTRATION_PENDING).is_some()
}

async fn run_deregister(id: &str, context: &Context) -> anyhow::Result<Exit> {
    // Like Consul, the server accepts an id that no host has, so a wrong id would look like a success. This lookup detects one.
    let lookup = context.client.get::<AgentService>(Path::of_object("/v1/agent/service/", id)).await;
    // The request is sent even after a failed lookup: if another host has the service, its error names that host.
    let request = ApiRequest::put(Path::of_object("/v1/agent/service/deregister/", id));
    let response = context.client.send_expecting_success(&request).await?;
    // The host does not list a service whose registration is pending, so a failed lookup is no error then.
    if !is_pending(&response) {
        lookup?;
    }
    print_outcome(&response, "deregistered", id, context)
}

async fn deregister_external(host: &str, id: &str, context: &Context) -> anyhow::Result<Exit> {
    let service = ExternalService { host: host.to_owned(), name: id.to_owned(), ..ExternalService::default() };
    let stored = service.read_stored(&context.client).await?;
    anyhow::ensure!(
        stored.definition().is_some(),
        "{host} has no service with the id {id}; see `konsulctl nodes {host}`"
    );
    let request = ApiRequest::put("/v1/catalog/deregister").json(&json!({ "Node": host, "ServiceID": id }))?;
    let exit = context.send_and_print(&request, |_: &bool| format!("deregistered: {id} on {host}")).await?;
    if !stored.has_other_services() {
        context.output.note(&format!("{host} has no service left; `konsulctl nodes remove {host}` removes it"));
    }
    Ok(exit)
}

pub(crate) async fn run_maintenance(maintenance: &MaintenanceCommand, context: &Context) -> anyhow::Result<Exit> {
    let (service, enable, reason, duration) = match maintenance {
        MaintenanceCommand::On { service, reason, duration } => (service.as_deref(), true, reason.as_str(), *duration),
        MaintenanceCommand::Off { service } => (service.as_deref(), false, "", None),
    };
    let path = match service {
        Some(id) => Path::of_object("/v1/agent/service/maintenance/", id),
        None => Path::new("/v1/agent/maintenance"),
    };
    let path = path.with_param("enable", &enable).with_param("reason", reason);
    let path = path.with_optional_param("for", duration.map(duration::to_query_value));
    let response = context.client.send_expecting_success(&ApiRequest::put(path)).await?;
    let subject = service.unwrap_or("this host");
    if duration.is_some() {
        anyhow::ensure!(
            response.length() != Some(0),
            "the maintenance of {subject} has begun, but will not end by itself, because this host's konsuld is older than \
             2.0; end it with `konsulctl maintenance off`"
        );
        let end: MaintenanceEnd = response.json().await?;
        return context.output.print_result(&end, || format!("in maintenance until {}: {subject}", end.until));
    }
    let state = if enable { "in maintenance" } else { "in service" };
    context.output.print_result(&true, || format!("{state}: {subject}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        register: RegisterArgs,
    }

    fn parse(flags: &[&str]) -> Result<RegisterArgs, clap::Error> {
        CommandLine::try_parse_from(["register"].iter().chain(flags)).map(|line| line.register)
    }

    #[test]
    fn register_flags_define_a_service_with_one_check() {
        let register = parse(&["--name", "db", "--port", "5432", "--tag", "a", "--unit", "db.service"]).unwrap();
        let expected = json!({ "Name": "db", "Port": 5432, "Tags": ["a"], "Check": { "Unit": "db.service" } });
        assert_eq!(register.definition("db"), expected);
        let checked =
            parse(&["--name", "web", "--http", "http://h/", "--interval", "3s", "--check", "expected_status=401"])
                .unwrap();
        let check = json!({ "HTTP": "http://h/", "Interval": "3s", "expected_status": 401 });
        assert_eq!(checked.definition("web"), json!({ "Name": "web", "Check": check }));
    }

    #[test]
    fn register_requires_either_a_file_or_a_name_and_refuses_conflicting_flags() {
        for wrong in [
            &[][..],
            &["web.hcl", "--name", "web"],
            &["--port", "80"],
            &["--name", "a", "--check", "timeout=3s"],
            &["--name", "a", "--tcp", "h:1", "--ttl", "5s"],
        ] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(parse(&["web.hcl"]).unwrap().file, Some("web.hcl".into()));
    }
}
