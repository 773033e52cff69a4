//! The command line: its commands, and a help text that lists them in groups.

use crate::{cmd::Command, terminal::global_options::GlobalArgs};
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use std::fmt::Write as _;

/// Groups of commands in the order of `konsulctl --help`: those for daily use first.
const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    ("Common commands", &["status", "kv", "diff", "apply", "services", "nodes", "checks", "cluster", "doctor"]),
    ("Run commands", &["unit", "watch", "lock", "drain", "sessions", "events"]),
    (
        "Operate",
        &[
            "settings",
            "snapshot",
            "audit",
            "upgrade",
            "reboot",
            "maintenance",
            "autopilot",
            "recover",
            "notify",
            "migrate",
        ],
    ),
    ("Access and certificates", &["acl", "tenant", "client", "ca", "tls"]),
    ("Query one server", &["health", "metrics", "agent", "openapi", "ui"]),
    ("For scripts and tools", &["txn", "batch", "prometheus", "operator", "bench", "completion", "man"]),
];

/// The commands whose requests cross links, and that therefore have `--datacenter`.
const DATACENTER_COMMANDS: [&str; 19] = [
    "kv get",
    "kv put",
    "kv delete",
    "kv list",
    "kv cas",
    "kv watch",
    "kv export",
    "kv import",
    "txn",
    "batch",
    "services",
    "nodes",
    "checks",
    "watch key",
    "watch prefix",
    "watch service",
    "watch services",
    "watch nodes",
    "watch checks",
];
/// Their options that need the history, which does not cross links.
const LOCAL_OPTIONS: [&str; 1] = ["forget"];
const DATACENTER_OPTION: &str = "datacenter_of_requests";

const EXAMPLES_HELP: &str = "\
Examples:
  konsulctl status
  konsulctl kv put app/color blue
  konsulctl kv get app/color
  konsulctl --server http://10.0.0.1:8500,http://10.0.0.2:8500 cluster status
  konsulctl snapshot save backup.kbs

Environment:
  KONSUL_HTTP_ADDR, CONSUL_HTTP_ADDR   servers to use without --server, separated by commas
  KONSUL_CACERT, CONSUL_CACERT         PEM file with the CA certificates for https:// servers [default: the system trust store]
  KONSUL_HTTP_TOKEN, CONSUL_HTTP_TOKEN   access token; KONSUL_HTTP_TOKEN_FILE names a file with it
  KONSUL_CLIENT_CERT, KONSUL_CLIENT_KEY   client certificate and key; also with the prefix CONSUL_

Files:
  ~/.config/konsul/config.toml   servers, CA and token, if no address is given; see `acl token create --profile`

Exit codes:
  0 success, 1 failure, 2 usage error, 10 the cluster has no leader. Backups, upgrades and recoveries also use 3 \
  precondition not met (nothing was changed), 4 damaged data, 5 written by a newer version, 6 rolled back, 7 partly done";

/// Manage Konsul: shared configuration, service discovery and locks for Linux servers.
#[derive(Debug, Parser)]
#[command(name = "konsulctl", bin_name = "konsulctl", version, after_help = EXAMPLES_HELP, arg_required_else_help = true, max_term_width = 120)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
    /// The value of `--datacenter`.
    #[arg(skip)]
    pub(crate) datacenter: Option<String>,
}

/// Returns the command line, with the commands in groups.
pub(crate) fn command() -> clap::Command {
    let whole = DATACENTER_COMMANDS.into_iter().fold(Args::command(), add_datacenter_option);
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{}\n{{options}}{{after-help}}",
        grouped_help(&whole),
        styled_heading(&whole, "Options")
    );
    whole.help_template(template)
}

/// Parses the command line.
pub(crate) fn parse() -> Result<Args, clap::Error> {
    let mut whole = command();
    let matches = whole.try_get_matches_from_mut(std::env::args_os())?;
    let args = Args::from_arg_matches(&matches).map_err(|error| error.format(&mut whole))?;
    let mut innermost = &matches;
    while let Some((_name, subcommand)) = innermost.subcommand() {
        innermost = subcommand;
    }
    // Most commands do not have this option.
    let datacenter = innermost.try_get_one(DATACENTER_OPTION).unwrap_or(None).cloned();
    Ok(Args { datacenter, ..args })
}

/// Adds `--datacenter` to one command below `parent`. `path` has the words of that command, separated by spaces.
fn add_datacenter_option(parent: clap::Command, path: &str) -> clap::Command {
    if let Some((name, below)) = path.split_once(' ') {
        return parent.mut_subcommand(name, |command| add_datacenter_option(command, below));
    }
    parent.mut_subcommand(path, |command| {
        let conflicts = LOCAL_OPTIONS.into_iter().filter(|id| command.get_arguments().any(|arg| arg.get_id() == id));
        let option = clap::Arg::new(DATACENTER_OPTION)
            .long("datacenter")
            .value_name("NAME")
            .value_parser(clap::builder::NonEmptyStringValueParser::new())
            .help("Use this linked datacenter")
            .conflicts_with_all(conflicts.collect::<Vec<_>>());
        command.arg(option)
    })
}

fn styled_heading(whole: &clap::Command, text: &str) -> String {
    let style = whole.get_styles().get_header();
    format!("{style}{text}:{style:#}")
}

fn grouped_help(whole: &clap::Command) -> String {
    let literal = whole.get_styles().get_literal();
    let mut text = String::new();
    for (group, names) in COMMAND_GROUPS {
        text.push_str(&styled_heading(whole, group));
        for name in names {
            let about = whole.find_subcommand(name).and_then(clap::Command::get_about).map(ToString::to_string);
            let about = about.unwrap_or_default();
            write!(text, "\n  {literal}{name:<11}{literal:#}  {about}").expect("a String takes everything");
        }
        text.push_str("\n\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_package_names_in_the_readme_have_the_current_version() {
        let readme = include_str!("../../README.md");
        // As in scripts/package.
        let version = env!("CARGO_PKG_VERSION").replacen('-', "~", 1);
        assert!(readme.contains(&format!("konsul_{version}-1_amd64.deb")));
        assert!(readme.contains(&format!("konsul-{version}-1.x86_64.rpm")));
    }

    #[test]
    fn the_clap_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn the_help_has_each_command_in_one_group() {
        let whole = Args::command();
        let known = whole.get_subcommands().map(clap::Command::get_name);
        let listed: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        assert_eq!(listed.iter().copied().collect::<BTreeSet<_>>(), known.collect());
        assert_eq!(listed.len(), listed.iter().collect::<BTreeSet<_>>().len());
        let help = command().render_help().to_string();
        assert!(help.contains("Common commands:\n  status ") && help.contains("\nOptions:\n"), "{help}");
        assert!(!help.contains('{'), "{help}");
    }

    #[test]
    fn the_help_of_snapshot_has_only_the_commands_for_operators() {
        let whole = Args::command();
        let below = whole.find_subcommand("snapshot").expect("the command").get_subcommands();
        let shown: Vec<&str> = below.filter(|it| !it.is_hide_set()).map(clap::Command::get_name).collect();
        assert_eq!(shown, ["save", "backup", "restore", "get", "diff", "verify", "status", "list"]);
    }

    /// Checks the help of a command and of all commands below it.
    fn assert_whole_paragraphs(command: &clap::Command) {
        let is_paragraph = |line: &str| !line.is_empty() && !line.starts_with(' ');
        for help in [command.get_long_about(), command.get_after_help()].into_iter().flatten() {
            let help = help.to_string();
            let lines: Vec<&str> = help.lines().collect();
            let is_broken = lines.windows(2).any(|pair| is_paragraph(pair[0]) && is_paragraph(pair[1]));
            assert!(!is_broken, "{}: {help}", command.get_name());
        }
        command.get_subcommands().for_each(assert_whole_paragraphs);
    }

    #[test]
    fn the_help_breaks_no_line_inside_a_paragraph() {
        assert_whole_paragraphs(&command());
    }
}
