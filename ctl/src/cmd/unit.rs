//! `konsulctl unit`: turns an installed systemd unit into a service, a standby pair or a job that runs once.

use crate::{
    backup::archive::daemon::KonsuldRunner,
    client::{
        Client,
        server::{ADMIN_SOCKET, ServerAddress},
    },
    cluster::availability::fetch_host_name,
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    format::duration,
    units::{self, Endpoint, Form, Host, OnChange, Plan, Probe, Request, RunLock, Settings, Step},
};
use anyhow::Context as _;
use hyper::{Uri, header::HeaderValue};
use konsul_api::app::invalid_name_reason;
use serde::Serialize;
use std::{
    path::{Component, Path, PathBuf},
    time::Duration,
};

/// The limit of paths, URLs, tags and names of units, in bytes.
const WORD_BYTES_MAX: usize = 200;

/// `konsulctl unit …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum UnitCommand {
    /// Put a unit into DNS for as long as it works, and let clients leave before it stops
    #[command(
        after_help = "This enables and starts the unit, and waits until it is in DNS. A unit that is running is \
        restarted only to get its first settings.\n\n\
        Examples:\n  konsulctl unit service web --port 8080 --http /health --settings /etc/web/settings\n  \
        konsulctl unit service db --unit postgresql@15-main --port 5432\n  \
        konsulctl unit service nginx --port 80 --dry-run"
    )]
    Service(ServiceArgs),
    /// Run a unit on one host at a time, with the other hosts as its standbys
    #[command(
        after_help = "Run this on each host, first on the one where the unit is running. That restarts the unit \
        once, under the lock konsul/locks/NAME. Konsul copies no data between the hosts.\n\n\
        Examples:\n  konsulctl unit standby worker\n  konsulctl unit standby proxy --unit squid --port 3128"
    )]
    Standby(ServiceArgs),
    /// Run the job of a timer on only one of its hosts in each period
    #[command(after_help = "Run this on each host. The timer needs OnCalendar=, and the name of its service. The key \
        jobs/NAME records the last run.\n\n\
        Examples:\n  konsulctl unit once report\n  konsulctl unit once dump --unit pg_dump@15-main")]
    Once(SetupArgs),
    /// Undo one of the other commands on this host
    #[command(after_help = "A service leaves DNS and keeps running. The unit of a standby and the timer of a job are \
        stopped and disabled, because they would otherwise run on all hosts. Keys, their files and the grant remain.")]
    Remove(CommonArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CommonArgs {
    /// Name of the application: of its service in DNS, its keys below NAME/, and its grant
    #[arg(value_name = "NAME")]
    name: String,
    /// Check everything and show the changes, but make none
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for the settings, and then for the application
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::parse)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetupArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// The systemd unit [default: NAME]
    #[arg(long, value_name = "UNIT", value_parser = parse_unit)]
    unit: Option<String>,
    /// Keep a file for each key below NAME/ in this new or empty directory
    #[arg(long, value_name = "DIRECTORY", value_parser = parse_directory)]
    settings: Option<String>,
    /// What follows a change of the settings, on one host at a time [default: restart; for a job: nothing]
    #[arg(long, value_name = "ACTION", requires = "settings")]
    on_change: Option<OnChange>,
    /// Owner of the settings' files [default: the user of the unit]
    #[arg(long, value_name = "USER[:GROUP]", requires = "settings", value_parser = parse_word)]
    owner: Option<String>,
    /// Replace the settings' files one by one in a plain directory, for inotify or a mount point
    #[arg(long, requires = "settings")]
    in_place: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Port for clients. Without --http, a check connects to it
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Check this path on --port, or this URL
    #[arg(long, value_name = "PATH|URL", value_parser = parse_http)]
    http: Option<String>,
    /// The port has only UDP, so do not connect to it
    #[arg(long, requires = "port")]
    udp: bool,
    /// Address for clients and checks [default: that of the host for clients, localhost for checks]
    #[arg(long, value_parser = parse_word)]
    address: Option<String>,
    /// A tag; may be repeated
    #[arg(long = "tag", value_name = "TAG", value_parser = parse_word)]
    tags: Vec<String>,
}

/// Accepts only text that needs no quoting in a unit, a shell command or an environment file.
fn parse_plain(text: &str, punctuation: &str) -> Result<String, String> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    if text.is_empty() || text.len() > WORD_BYTES_MAX || text.starts_with('-') || !text.chars().all(is_plain) {
        return Err(format!("expected 1 to {WORD_BYTES_MAX} letters, digits and {punctuation}"));
    }
    Ok(text.to_owned())
}

fn parse_word(text: &str) -> Result<String, String> {
    parse_plain(text, "._:=/-")
}

/// Returns the name without its type.
fn parse_unit(text: &str) -> Result<String, String> {
    let stem = [".service", ".timer"].iter().find_map(|end| text.strip_suffix(end)).unwrap_or(text);
    if stem.ends_with('@') {
        return Err(format!("this is a template; name one of its instances, such as {stem}main"));
    }
    if [".socket", ".target", ".path", ".mount"].iter().any(|end| stem.ends_with(end)) {
        return Err("name the service that runs the application".to_owned());
    }
    parse_plain(stem, "._:@-")
}

fn parse_directory(text: &str) -> Result<String, String> {
    let path = Path::new(text);
    if !path.is_absolute() || path.file_name().is_none() || path.components().any(|part| part == Component::ParentDir) {
        return Err("expected an absolute path, such as /etc/web/settings".to_owned());
    }
    parse_plain(text.trim_end_matches('/'), "._@+/-")
}

fn parse_http(text: &str) -> Result<String, String> {
    if !["/", "http://", "https://"].iter().any(|start| text.starts_with(start)) {
        return Err("expected a path such as /health, or a URL with http:// or https://".to_owned());
    }
    parse_plain(text, "._~:/?&=%+,[]-")
}

impl SetupArgs {
    fn request(&self, form: Form) -> anyhow::Result<Request> {
        let is_job = matches!(form, Form::Once);
        let on_change = self.on_change.unwrap_or(if is_job { OnChange::Nothing } else { OnChange::Restart });
        if is_job && on_change != OnChange::Nothing {
            return Err(usage_error("a job reads its settings at its next run; omit --on-change"));
        }
        let settings = self.settings.clone().map(|directory| Settings {
            directory,
            owner: self.owner.clone(),
            is_in_place: self.in_place,
            on_change,
        });
        let name = self.common.name.clone();
        Ok(Request { unit: self.unit.clone().unwrap_or_else(|| name.clone()), name, form, settings })
    }
}

impl ServiceArgs {
    fn endpoint(&self) -> anyhow::Result<Endpoint> {
        let host = self.address.clone().unwrap_or_else(|| "localhost".to_owned());
        let is_host_name = host.chars().all(|character| character.is_ascii_alphanumeric() || ".-".contains(character));
        if host.parse::<std::net::IpAddr>().map_or(!is_host_name, |address| address.is_unspecified()) {
            return Err(usage_error(format!(
                "--address needs an IP address or a name that clients can use, not {host}"
            )));
        }
        let of_port = match self.port {
            Some(port) if !self.udp => Some(Probe { host, port, url: None }),
            Some(_) | None => None,
        };
        let probe = match (&self.http, of_port) {
            (None, probe) => probe,
            (Some(url), _) if !url.starts_with('/') => Some(probe_of_url(url)?),
            (Some(path), Some(probe)) => {
                Some(Probe { url: Some(format!("http://{}{path}", probe.authority())), ..probe })
            }
            (Some(_), None) => {
                return Err(usage_error("a path in --http needs a TCP port in --port; or give a whole URL"));
            }
        };
        Ok(Endpoint { address: self.address.clone(), port: self.port, tags: self.tags.clone(), probe })
    }
}

fn probe_of_url(url: &str) -> anyhow::Result<Probe> {
    let invalid = || usage_error(format!("{url} is not a URL with a host"));
    let parsed: Uri = url.parse().map_err(|_| invalid())?;
    let host = parsed.host().filter(|host| !host.is_empty()).ok_or_else(invalid)?.trim_matches(['[', ']']).to_owned();
    let port = parsed.port_u16().unwrap_or_else(|| if url.starts_with("https:") { 443 } else { 80 });
    Ok(Probe { host, port, url: Some(url.to_owned()) })
}

/// The result, also of a dry run.
#[derive(Debug, Serialize)]
struct Report {
    name: String,
    changed: bool,
    dry_run: bool,
    changes: Vec<String>,
    notes: Vec<String>,
    /// What was observed at the end; absent after a dry run and a removal.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
}

pub(crate) async fn run(command: &UnitCommand, context: &Context) -> anyhow::Result<Exit> {
    let (common, request) = match command {
        UnitCommand::Service(args) => (&args.setup.common, Some(args.setup.request(Form::Service(args.endpoint()?))?)),
        UnitCommand::Standby(args) => (&args.setup.common, Some(args.setup.request(Form::Standby(args.endpoint()?))?)),
        UnitCommand::Once(args) => (&args.common, Some(args.request(Form::Once)?)),
        UnitCommand::Remove(common) => (common, None),
    };
    let name = &common.name;
    if let Some(reason) = invalid_name_reason(name) {
        let hint = match (&request, parse_unit(name)) {
            (Some(_), Ok(unit)) => format!("; choose a short name for DNS and keys, and add --unit {unit}"),
            (None, _) | (_, Err(_)) => String::new(),
        };
        return Err(usage_error(format!("{reason}{hint}")));
    }
    let host = this_host(common.wait, context)?;
    let lock = RunLock::take(name)?;
    let plan = match &request {
        Some(request) => {
            check_daemon(&host).await?;
            Box::pin(units::plan_setup(request, &host, lock.is_unfinished()?)).await?
        }
        None => units::plan_removal(name, &host, lock.is_unfinished()?)?,
    };
    let changes: Vec<String> = plan.steps.iter().filter_map(Step::change).collect();
    let changed = !changes.is_empty();
    let notes = plan.notes.clone();
    let mut report = Report { name: name.clone(), changed, dry_run: common.dry_run, changes, notes, state: None };
    if common.dry_run {
        return context.output.print_result(&report, || describe_dry_run(&plan, changed));
    }
    if changed {
        lock.begin_changes()?;
    }
    let observed =
        carry_out(&plan, &host).await.map_err(|error| unfinished_error(&error, &report, request.is_some()))?;
    lock.finish()?;
    plan.notes.iter().for_each(|note| context.output.note(note));
    if request.is_some() {
        report.state = observed;
    }
    context.output.print_result(&report, || match (&report.state, changed) {
        (Some(state), true) => state.clone(),
        (Some(state), false) => format!("unchanged: {state}"),
        (None, true) => format!("removed: {name}"),
        (None, false) => format!("unchanged: this host has no application {name}"),
    })
}

/// Returns this host's daemon, as the units of an application will reach it. Variables and profiles may name another host.
fn this_host(wait: Duration, context: &Context) -> anyhow::Result<Host> {
    let socket = vec![ServerAddress::Unix(ADMIN_SOCKET.into())];
    if context.client.is_named_by_flag() && context.client.servers() != socket {
        return Err(usage_error("this command changes the host on which it runs; omit --server"));
    }
    if !Path::new("/run/systemd/system").exists() || !Path::new("/usr/share/konsul/once.conf").exists() {
        return Err(precondition_error("this command needs systemd, and the package konsul"));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(precondition_error("this command changes units; run it with sudo"));
    }
    let config: toml::Table = run_konsuld("--print-config")?.parse().context("read the configuration of konsuld")?;
    let services_dir = config.get("agent").and_then(|agent| agent.get("services_dir")?.as_str()).map(PathBuf::from);
    Ok(Host {
        client: Client::new(socket, context.client.timeout()).with_token(Some(HeaderValue::from_static(""))),
        services_dir: services_dir.context("konsuld has not named agent.services_dir")?,
        wait,
        output: context.output,
    })
}

fn run_konsuld(option: &str) -> anyhow::Result<String> {
    let output = KonsuldRunner::default().service_command(None).arg(option).output().context("run konsuld")?;
    if !output.status.success() {
        let mistake = String::from_utf8_lossy(&output.stderr);
        return Err(precondition_error(format!("correct this mistake in the host's files first: {}", mistake.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Checks that the daemon has a cluster, and that its reload will succeed.
async fn check_daemon(host: &Host) -> anyhow::Result<()> {
    run_konsuld("--check-config")?;
    let asked = async {
        let name = fetch_host_name(&host.client).await?;
        let path = crate::client::path::Path::of_object("/v1/health/node/", &name);
        anyhow::Ok(host.client.get::<serde_json::Value>(path).await?)
    };
    match asked.await {
        Ok(_) => Ok(()),
        Err(error) => Err(precondition_error(format!(
            "this host cannot use its cluster: {error:#}\n`konsulctl doctor` shows what to do"
        ))),
    }
}

/// Returns what the last wait has observed.
async fn carry_out(plan: &Plan, host: &Host) -> anyhow::Result<Option<String>> {
    let mut observed = None;
    for step in &plan.steps {
        if let Some(change) = step.change() {
            host.output.note(&change);
        }
        observed = step.run(host).await?.or(observed);
    }
    Ok(observed)
}

fn unfinished_error(error: &anyhow::Error, report: &Report, is_setup: bool) -> anyhow::Error {
    let Report { name, changed, notes, .. } = report;
    let notes: String = notes.iter().map(|note| format!("\n{note}")).collect();
    match (changed, is_setup) {
        (false, _) => ExitError::with_code(Exit::Failed, format!("{error:#}")),
        (true, false) => {
            ExitError::with_code(Exit::PartlyDone, format!("{error:#}\nCorrect that, and repeat the command."))
        }
        (true, true) => ExitError::with_code(
            Exit::PartlyDone,
            format!(
                "{error:#}{notes}\nCorrect that and repeat the command, or undo it with `konsulctl unit remove {name}`."
            ),
        ),
    }
}

fn describe_dry_run(plan: &Plan, has_changes: bool) -> String {
    let mut lines = Vec::new();
    for step in &plan.steps {
        lines.extend(step.change());
        if let Step::Write(file) = step {
            lines.extend(file.text.lines().skip(1).map(|line| format!("    {line}")));
        }
    }
    lines.extend(plan.notes.iter().cloned());
    lines.push(if has_changes { "dry run: nothing was changed" } else { "unchanged" }.to_owned());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_may_have_its_type_dots_and_an_instance_but_is_no_template() {
        assert_eq!(parse_unit("php8.2-fpm.service").as_deref(), Ok("php8.2-fpm"));
        assert_eq!(parse_unit("pg_dump@15-main.timer").as_deref(), Ok("pg_dump@15-main"));
        for wrong in ["getty@.service", "ssh.socket", "a b", "../a", "-a", "a*", ""] {
            assert!(parse_unit(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn text_that_a_unit_or_a_shell_would_interpret_is_refused() {
        for wrong in ["/a b", "/a'", "/a\"", "/$a", "/`a`", "/a\nb", "/a\\", "health"] {
            assert!(parse_http(wrong).is_err() && parse_directory(wrong).is_err(), "{wrong}");
        }
        assert!(
            parse_directory("/etc/../a").is_err() && parse_directory("/").is_err() && parse_directory("/%i").is_err()
        );
        assert_eq!(parse_directory("/etc/web/").as_deref(), Ok("/etc/web"));
    }
}
