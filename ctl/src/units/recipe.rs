//! The contents of the files. These functions only turn a request and the facts of its unit into text.

use super::{
    files::{DROP_IN_ROOT, GUARD_ROOT, OwnFile, service_path, watch_path},
    request::{Endpoint, Form, OnChange, Probe, Request, Settings},
    systemd::{Unit, UnitFile},
};
use crate::{
    client::server::ADMIN_SOCKET,
    format::{duration, hcl::quote_string},
};
use konsul_api::unit_report::settings_service;
use std::{path::Path, time::Duration};

pub(super) const DROP_IN: &str = "konsul.conf";
pub(super) const PAIR_GUARD: &str = "lock.conf";
pub(super) const JOB_GUARD: &str = "once.conf";
const CREDENTIAL_DROP_IN: &str = "konsul-settings.conf";
/// `konsulctl drain` waits 5 s, so a failing check has to take an instance out of DNS well within that time.
const CHECK_INTERVAL: &str = "2s";
/// Stands in for the `TimeoutStartSec=` of a unit without one, so that a failing check cannot delay the boot forever.
const START_TIMEOUT_DEFAULT: Duration = Duration::from_secs(90);

pub(super) fn pair_holder(stem: &str) -> String {
    format!("konsul-failover@{stem}.service")
}

pub(super) fn job_holder(stem: &str) -> String {
    format!("konsul-once@{stem}.service")
}

pub(super) fn watch_unit(name: &str) -> String {
    format!("konsul-watch@{name}.service")
}

/// Returns the service file, unless the application is a job without settings.
pub(super) fn service_file(request: &Request, service: &Unit, services_dir: &Path) -> Option<OwnFile> {
    let name = &request.name;
    let mut body = match &request.form {
        Form::Service(endpoint) => service_block(name, endpoint, &[service.id()]),
        Form::Standby(endpoint) => service_block(name, endpoint, &[service.id(), &pair_holder(service.stem())]),
        Form::Once => String::new(),
    };
    if request.settings.is_some() {
        body += &format!(
            "service {{\n  name = \"{}\"\n  checks = [{{ unit = \"{}\", interval = \"{CHECK_INTERVAL}\", success_before_passing = 2 }}]\n}}\n",
            settings_service(name),
            watch_unit(name)
        );
    }
    (!body.is_empty()).then(|| OwnFile::new(name, service_path(name, services_dir), &body))
}

fn service_block(name: &str, endpoint: &Endpoint, units: &[&str]) -> String {
    let mut lines = vec![format!("name = \"{name}\"")];
    lines.extend(endpoint.address.iter().map(|address| format!("address = {}", quote_string(address))));
    lines.extend(endpoint.port.map(|port| format!("port = {port}")));
    if !endpoint.tags.is_empty() {
        let tags: Vec<String> = endpoint.tags.iter().map(|tag| quote_string(tag)).collect();
        lines.push(format!("tags = [{}]", tags.join(", ")));
    }
    let mut checks: Vec<String> = units.iter().map(|unit| format!("{{ unit = {} }}", quote_string(unit))).collect();
    if let Some(probe) = &endpoint.probe {
        let target = match &probe.url {
            Some(url) => format!("http = {}", quote_string(url)),
            None => format!("tcp = {}", quote_string(&probe.authority())),
        };
        checks.push(format!("{{ {target}, interval = \"{CHECK_INTERVAL}\" }}"));
    }
    lines.push(format!("checks = [{}]", checks.join(", ")));
    format!("service {{\n  {}\n}}\n", lines.join("\n  "))
}

/// Returns the drop-in that lets a start wait until the application answers, and a stop until clients have left.
pub(super) fn service_drop_in(name: &str, service: &Unit, files: &[UnitFile], wait: Option<String>) -> OwnFile {
    let mut lines = vec!["[Service]".to_owned()];
    lines.extend(wait.map(|command| format!("ExecStartPost={command}")));
    let own_stops = stop_commands(files);
    if !own_stops.is_empty() {
        lines.push("# The drain has to come first, so the unit's own lines are cleared and repeated.".to_owned());
        lines.push("ExecStop=".to_owned());
    }
    lines.push(format!("ExecStop={}", drain_command(name)));
    lines.extend(own_stops.iter().map(|command| format!("ExecStop={command}")));
    if has_short_stop_timeout(files) {
        lines.push("TimeoutStopSec=30s".to_owned());
    }
    OwnFile::new(name, format!("{DROP_IN_ROOT}/{}.d/{DROP_IN}", service.id()), &(lines.join("\n") + "\n"))
}

/// Names the socket, because the variables of the application may name another server.
pub(super) fn drain_command(name: &str) -> String {
    format!("-+konsulctl drain {name} --server unix://{ADMIN_SOCKET}")
}

/// Returns the assignments of `[Service]` that systemd applies before [`DROP_IN`].
fn earlier_assignments(files: &[UnitFile]) -> impl Iterator<Item = (String, String)> {
    let earlier = files.iter().filter(|file| !file.comes_after(DROP_IN) && !file.path.ends_with(DROP_IN));
    earlier.flat_map(|file| file.assignments("Service"))
}

fn stop_commands(files: &[UnitFile]) -> Vec<String> {
    let mut commands = Vec::new();
    for (_, command) in earlier_assignments(files).filter(|(name, _)| name == "ExecStop") {
        if command.is_empty() { commands.clear() } else { commands.push(command) }
    }
    commands
}

/// Returns whether systemd would cut the drain short, and then skip the unit's own `ExecStop=`. Debian's nginx allows 5 s. This reads the
/// files, because systemd's value includes that of an earlier run.
fn has_short_stop_timeout(files: &[UnitFile]) -> bool {
    let timeouts = earlier_assignments(files).filter(|(name, _)| name == "TimeoutSec" || name == "TimeoutStopSec");
    let Some((_, timeout)) = timeouts.last() else { return false };
    let seconds = timeout.trim_end_matches(['s', 'e', 'c', 'o', 'n', 'd', ' ']).parse::<u64>();
    timeout.ends_with("ms") || seconds.is_ok_and(|seconds| (1..30).contains(&seconds))
}

/// Returns the command that ends when the application answers or has exited. A start script has no main process, so `MAINPID` is empty.
///
/// systemd stops the application if this command fails or reaches `TimeoutStartSec=`. So the command gives up earlier, and its result is
/// ignored. The checks keep the instance out of DNS, and systemd still fails the start if the main process has failed.
pub(super) fn wait_command(probe: &Probe, service: &Unit, has_curl: bool) -> String {
    let start_timeout = duration::parse(service.get("TimeoutStartUSec")).unwrap_or(START_TIMEOUT_DEFAULT);
    let seconds = (start_timeout * 2 / 3).as_secs_f64();
    let attempt = match &probe.url {
        Some(url) if has_curl => format!(
            "curl --fail --silent --location --globoff --noproxy \"*\" --max-time 10 \"{}\" >/dev/null",
            url.replace('%', "%%")
        ),
        Some(_) | None => format!(": 2>/dev/null </dev/tcp/{}/{}", probe.host, probe.port),
    };
    format!("-+timeout {seconds} /bin/bash -c 'until {attempt}; do test -e /proc/$MAINPID || exit; sleep 1; done'")
}

/// Returns the files that keep the settings up to date, and hand them to the application.
pub(super) fn settings_files(request: &Request, settings: &Settings, service: &Unit) -> Vec<OwnFile> {
    let Settings { directory, owner, is_in_place, on_change } = settings;
    let name = &request.name;
    let unit = service.id();
    let mut watch = format!("WATCH=prefix {name}/ --directory {directory}");
    // A dynamic user exists only while its unit runs.
    let needs_credential = service.is("DynamicUser") && owner.is_none();
    let user = owner.as_deref().unwrap_or_else(|| service.get("User"));
    if !user.is_empty() && !needs_credential {
        watch += &format!(" --owner {user}");
    }
    if *is_in_place {
        watch += " --in-place";
    }
    let verb = match on_change {
        OnChange::Restart => Some("try-restart"),
        OnChange::Reload => Some("try-reload-or-restart"),
        OnChange::Nothing => None,
    };
    if let Some(verb) = verb {
        let command = match request.form {
            // A correction has to start what the bad value has broken, but not what an operator has stopped.
            Form::Service(_) => format!(
                "if systemctl --quiet is-failed {unit}; then systemctl reset-failed {unit}; systemctl restart {unit}; else systemctl {verb} {unit}; fi"
            ),
            Form::Standby(_) | Form::Once => format!("systemctl {verb} {unit}"),
        };
        watch += &format!(" --one-at-a-time {name}\nCOMMAND={command}");
    }
    let mut files = vec![OwnFile::new(name, watch_path(name), &format!("{watch}\n"))];
    if needs_credential {
        let body = format!("[Service]\nLoadCredential=settings:{directory}\n");
        files.push(OwnFile::new(name, format!("{DROP_IN_ROOT}/{unit}.d/{CREDENTIAL_DROP_IN}"), &body));
    }
    files
}

/// `template`: the package's `failover.conf`.
pub(super) fn pair_guard(name: &str, service: &Unit, template: &str) -> OwnFile {
    OwnFile::new(name, format!("{GUARD_ROOT}/{}.d/{PAIR_GUARD}", service.id()), template)
}

/// `template`: the package's `once.conf`.
pub(super) fn job_files(name: &str, timer: &Unit, template: &str) -> Vec<OwnFile> {
    let mut files = Vec::new();
    if timer.stem() != name {
        let path = format!("{GUARD_ROOT}/{}.d/{DROP_IN}", job_holder(timer.stem()));
        files.push(OwnFile::new(name, path, &format!("[Service]\nEnvironment=JOB={name}\n")));
    }
    files.push(OwnFile::new(name, format!("{GUARD_ROOT}/{}.d/{JOB_GUARD}", timer.id()), template));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit_file(name: &str, lines: &str) -> UnitFile {
        UnitFile { path: name.into(), is_drop_in: name.ends_with(".conf"), text: format!("[Service]\n{lines}") }
    }

    fn body(file: &OwnFile) -> &str {
        file.text.split_once('\n').unwrap().1
    }

    #[test]
    fn the_drain_precedes_the_stop_commands_of_earlier_files_and_a_second_run_writes_the_same() {
        let service = Unit::parse("Id=nginx.service");
        let mut files = vec![
            unit_file("nginx.service", "ExecStop=gone\nTimeoutStopSec=5"),
            unit_file("10-site.conf", "ExecStop=\nExecStop=-quit \"%i\""),
            unit_file("override.conf", "ExecStop=later"),
        ];
        let first = service_drop_in("web", &service, &files, None);
        let expected =
            format!("ExecStop=\nExecStop={}\nExecStop=-quit \"%i\"\nTimeoutStopSec=30s\n", drain_command("web"));
        assert!(first.text.ends_with(&expected), "{}", first.text);
        files.insert(2, unit_file(DROP_IN, &first.text));
        assert_eq!(service_drop_in("web", &service, &files, None), first);
    }

    #[test]
    fn the_wait_cannot_fail_and_ends_before_systemd_would_stop_the_application() {
        let probe = Probe { host: "localhost".to_owned(), port: 80, url: Some("http://localhost:80/".to_owned()) };
        for (limit, seconds) in
            [("1min 30s", "60"), ("15s", "10"), ("10min", "400"), ("750ms", "0.5"), ("infinity", "60")]
        {
            let service = Unit::parse(&format!("TimeoutStartUSec={limit}"));
            for has_curl in [true, false] {
                let command = wait_command(&probe, &service, has_curl);
                assert!(command.starts_with(&format!("-+timeout {seconds} ")), "{limit}: {command}");
            }
        }
    }

    #[test]
    fn only_a_stop_timeout_that_would_cut_the_drain_short_is_raised() {
        for (value, expected) in
            [("5", true), ("10s", true), ("500ms", true), ("0", false), ("5min", false), ("90", false)]
        {
            assert_eq!(has_short_stop_timeout(&[unit_file("a", &format!("TimeoutSec={value}"))]), expected, "{value}");
        }
    }

    #[test]
    fn the_settings_belong_to_the_user_of_the_unit_or_become_its_credential() {
        let files_for = |properties: &str| {
            let settings =
                Settings { directory: "/s".to_owned(), owner: None, is_in_place: false, on_change: OnChange::Nothing };
            let request = Request { name: "a".to_owned(), unit: "a".to_owned(), form: Form::Once, settings: None };
            let files = settings_files(&request, &settings, &Unit::parse(properties));
            files.iter().map(body).collect::<String>()
        };
        assert_eq!(files_for("User="), "WATCH=prefix a/ --directory /s\n");
        assert_eq!(files_for("User=redis"), "WATCH=prefix a/ --directory /s --owner redis\n");
        assert_eq!(
            files_for("User=a\nDynamicUser=yes"),
            "WATCH=prefix a/ --directory /s\n[Service]\nLoadCredential=settings:/s\n"
        );
    }

    #[test]
    fn a_pair_is_checked_by_its_unit_its_holder_and_its_port() {
        let probe = Probe { host: "::1".to_owned(), port: 53, url: None };
        let form = Form::Standby(Endpoint { port: Some(53), probe: Some(probe), ..Endpoint::default() });
        let request = Request { name: "dns".to_owned(), unit: "bind9".to_owned(), form, settings: None };
        let file = service_file(&request, &Unit::parse("Id=named.service"), Path::new("/d")).unwrap();
        let checks = r#"[{ unit = "named.service" }, { unit = "konsul-failover@named.service" }, { tcp = "[::1]:53", interval = "2s" }]"#;
        assert_eq!(body(&file), format!("service {{\n  name = \"dns\"\n  port = 53\n  checks = {checks}\n}}\n"));
    }
}
