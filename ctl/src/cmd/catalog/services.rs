//! `konsulctl services`: all services, or the instances of one.

use super::registration::{self, RegistrationCommand};
use super::{WatchFlag, decode_or_default, failing_count_cell, format_address, output_summary, status_cell};
use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    feed::OptionalBody,
    output::{self, Cell},
};
use anyhow::bail;
use konsul_api::{
    availability::InstanceState,
    catalog::{Check, Instance, ServiceOverview},
};

const SINCE: &str = "SINCE";

/// `konsulctl services`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The status of an instance is the worst status of its checks and those of its host. SINCE is the \
                  time at which the first check got that status; the column appears only if a check does not pass. Exit \
                  code 1 if there is no such instance.\n\n\
                  Examples:\n  konsulctl services\n  konsulctl services web\n  \
                  konsulctl services web --passing --json\n  \
                  konsulctl services --watch"
)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ServicesArgs {
    #[command(subcommand)]
    registration: Option<RegistrationCommand>,
    /// Show the instances of this service
    #[arg(value_name = "SERVICE")]
    name: Option<String>,
    /// Only instances that pass all checks
    #[arg(long, requires = "name")]
    passing: bool,
    /// Only instances with this tag
    #[arg(long, value_name = "TAG", requires = "name")]
    tag: Option<String>,
    #[command(flatten)]
    watch_flag: WatchFlag,
}

pub(crate) async fn run(args: &ServicesArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(registration) = &args.registration {
        return registration::run(registration, context).await;
    }
    let unfiltered_path = |name: &String| instances_path(name, false, None);
    let Some(name) = super::name_unless_list_keyword(args.name.as_ref(), unfiltered_path, context).await? else {
        let all = vec![Path::new("/v1/cluster/services")];
        return args.watch_flag.show_once_or_watch(all, context, |bodies| show_all(bodies, context)).await;
    };
    let path = instances_path(name, args.passing, args.tag.as_deref()).with_flag("with-state", true);
    args.watch_flag.show_once_or_watch(vec![path], context, |bodies| show_one(args, name, bodies, context)).await
}

/// Returns the query for the instances of a service.
pub(crate) fn instances_path(name: &str, passing: bool, tag: Option<&str>) -> Path {
    Path::of_object("/v1/health/service/", name).with_flag("passing", passing).with_optional_param("tag", tag)
}

fn show_all(bodies: &[OptionalBody], context: &Context) -> anyhow::Result<Exit> {
    let services: Vec<ServiceOverview> = decode_or_default(&bodies[0])?;
    let header = vec!["SERVICE", "PASSING", "WARNING", "CRITICAL", "TAGS", SINCE];
    let has_times = services.iter().any(|service| service.failing_since.is_some());
    let table = || table(header, has_times, services.iter().map(service_row).collect());
    context.output.print_list(&services, "no services", table)
}

fn service_row(service: &ServiceOverview) -> Vec<Cell> {
    let warning = failing_count_cell(service.warning);
    // Standbys count as critical, but only wait for a lock. They are no problem while an instance passes and no other one is critical.
    let critical = match service.standby {
        0 => failing_count_cell(service.critical),
        standby if standby == service.critical && service.passing > 0 => Cell::new(format!("{standby} (standby)")),
        standby => output::problem_cell(format!("{} ({standby} standby)", service.critical)),
    };
    let tags = service.tags.join(", ");
    output::row(&[&service.name, &service.passing, &warning, &critical, &tags, &since(service.failing_since)])
}

fn show_one(args: &ServicesArgs, name: &str, bodies: &[OptionalBody], context: &Context) -> anyhow::Result<Exit> {
    let found: Vec<Instance> = decode_or_default(&bodies[0])?;
    if found.is_empty() && !args.watch_flag.watch {
        match (args.passing, &args.tag) {
            (false, None) => bail!("no such service: {name}; `konsulctl services` lists all"),
            (true, None) => bail!("no instance of {name} passes all checks; `konsulctl services {name}` shows why"),
            (_, Some(tag)) => bail!("no such instance of {name} with the tag {tag}"),
        }
    }
    let header = vec!["NODE", "ID", "ADDRESS", "STATUS", "TAGS", SINCE, "PROBLEM"];
    let has_times = found.iter().any(|instance| instance.failing_since.is_some());
    let table = || table(header, has_times, found.iter().map(instance_row).collect());
    context.output.print_list(&found, &format!("no such instance of {name}"), table)
}

fn instance_row(instance: &Instance) -> Vec<Cell> {
    let node = &instance.node;
    let service = &instance.service;
    let address = if service.address.is_empty() { &node.address } else { &service.address };
    let address = format_address(address, service.port);
    let (state, cause) = InstanceState::with_cause(&instance.checks);
    let cause_id = cause.map(|check| check.id);
    let causing_check = instance.checks.iter().find(|check| Some(check.check_id.as_str()) == cause_id);
    let (status, problem) = match causing_check {
        _ if state == InstanceState::Standby => (Cell::new(state.api_name()), String::new()),
        Some(check) => (status_cell(&check.status), describe_problem(check)),
        None => (status_cell("passing"), String::new()),
    };
    output::row(&[
        &node.node,
        &service.id,
        &address,
        &status,
        &service.tags.join(", "),
        &since(instance.failing_since),
        &problem,
    ])
}

fn describe_problem(check: &Check) -> String {
    let output = output_summary(check);
    if output.is_empty() { check.name.clone() } else { format!("{}: {output}", check.name) }
}

fn since(failing_since_ms: Option<u64>) -> String {
    failing_since_ms.map(output::to_second).unwrap_or_default()
}

/// Renders a table, without the column [`SINCE`] if it would be empty.
fn table(mut header: Vec<&str>, has_times: bool, mut rows: Vec<Vec<Cell>>) -> String {
    if !has_times && let Some(at) = header.iter().position(|name| *name == SINCE) {
        header.remove(at);
        for row in &mut rows {
            row.remove(at);
        }
    }
    output::table_with_optional_columns(&header, &["TAGS", "ID"], rows)
}
