//! Finds the reasons why a request cannot work, before anything is changed. Each error names its remedy.

use super::{
    files::{CONFIG_DIR, application_of},
    recipe::{DROP_IN, PAIR_GUARD, drain_command, job_holder},
    request::{Host, OnChange, Probe, Settings},
    systemd::{Unit, UnitFile},
};
use crate::{
    client::{ApiRequest, ClientError, path::Path as ApiPath},
    cluster::availability::{fetch_host_name, is_critical_on_host},
    exit::precondition_error,
    file,
    host::program,
};
use anyhow::Context as _;
use hyper::{StatusCode, header::HeaderValue};
use konsul_api::catalog::{NodeOverview, NodeServices};
use nix::unistd::{Uid, User};
use std::{fs, net::UdpSocket, path::Path, time::Duration};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

/// How long a grant that has just been made, or an application that has just been started, may need.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn refuse<T>(text: String) -> anyhow::Result<T> {
    Err(precondition_error(text))
}

/// Returns a unit that is installed. `remedy` applies if there is none.
pub(super) fn installed(name: &str, remedy: &str) -> anyhow::Result<Unit> {
    let unit = Unit::show(name)?;
    match unit.get("LoadState") {
        "loaded" if unit.is("Transient") => refuse(format!("{name} is transient, and would be gone after its stop")),
        "loaded" if unit.id().starts_with("konsul") => refuse(format!("{} is a part of Konsul", unit.id())),
        "loaded" => Ok(unit),
        "not-found" => refuse(format!("{name} is not installed; {remedy}")),
        "masked" => refuse(format!("{name} is masked; run `systemctl unmask {name}`")),
        _ => refuse(format!("systemd cannot load {name}; `systemd-analyze verify {name}` shows why")),
    }
}

/// Checks what applies to each form: the unit serves no other application, and has no lock of its own.
pub(super) fn check_unclaimed(name: &str, unit: &Unit, files: &[UnitFile]) -> anyhow::Result<()> {
    let id = unit.id();
    if let Some(other) = files.iter().filter_map(|file| application_of(&file.text)).find(|other| *other != name) {
        return refuse(format!("{id} belongs to the application {other}; run `konsulctl unit remove {other}` first"));
    }
    if unit.get("ExecStart").contains("konsulctl lock ") {
        return refuse(format!("{id} runs `konsulctl lock` itself; remove that from its ExecStart= first"));
    }
    Ok(())
}

/// Fails if a drop-in in another directory has the name of this one, because systemd reads only one of them.
pub(super) fn check_unhidden(drop_in: &Path, files: &[UnitFile]) -> anyhow::Result<()> {
    match files.iter().find(|file| file.path != drop_in && file.path.file_name() == drop_in.file_name()) {
        Some(other) => refuse(format!(
            "systemd would read only one of {} and {}; rename or delete the first",
            other.path.display(),
            drop_in.display()
        )),
        None => Ok(()),
    }
}

/// Checks that the unit has a process for as long as the application works.
pub(super) fn check_long_running(name: &str, service: &Unit) -> anyhow::Result<()> {
    let id = service.id();
    if service.get("Type") != "oneshot" {
        return Ok(());
    }
    if let Some(part) = service.words("ConsistsOf").find(|part| part.contains('@') && !part.starts_with("konsul-")) {
        return refuse(format!(
            "{id} only starts other units; name the one that runs the application, as in --unit {part}"
        ));
    }
    if !service.is("RemainAfterExit") {
        return refuse(format!("{id} is a job that ends; `konsulctl unit once {name}` runs such a job on one host"));
    }
    Ok(())
}

/// Checks that no later drop-in removes the drain.
pub(super) fn check_drain(name: &str, files: &[UnitFile]) -> anyhow::Result<()> {
    for file in files.iter().filter(|file| file.comes_after(DROP_IN)) {
        let mut stops = file.assignments("Service");
        stops.retain(|(setting, _)| setting == "ExecStop");
        let has_drain = stops.iter().any(|(_, command)| command.contains("konsulctl drain "));
        if stops.iter().any(|(_, command)| command.is_empty()) && !has_drain {
            return refuse(format!(
                "{} clears ExecStop=, and would remove the drain; give it a name before {DROP_IN}, or add this line after \
                 the empty one:\nExecStop={}",
                file.path.display(),
                drain_command(name)
            ));
        }
    }
    Ok(())
}

/// Checks that nothing undoes the guard of a pair, or serves clients on a standby.
pub(super) fn check_guard(service: &Unit, files: &[UnitFile]) -> anyhow::Result<()> {
    for file in files.iter().filter(|file| file.comes_after(PAIR_GUARD)) {
        let is_reset = |(setting, value): &(String, String)| setting.starts_with("Condition") && value.is_empty();
        if let Some((setting, _)) = file.assignments("Unit").into_iter().find(is_reset) {
            let path = file.path.display();
            return refuse(format!(
                "the empty {setting}= in {path} would let the service start without its lock; remove it"
            ));
        }
    }
    for socket in service.words("TriggeredBy").filter(|unit| unit.ends_with(".socket")) {
        let socket = Unit::show(socket)?;
        check_socket(service, &socket, &socket.files()?)?;
    }
    Ok(())
}

/// Checks that a socket listens only under the lock of its service. Its present state shows nothing, because the service may start it.
fn check_socket(service: &Unit, socket: &Unit, files: &[UnitFile]) -> anyhow::Result<()> {
    let held = format!("/run/konsul-lock/{}/held", service.stem());
    let is_guard = |(setting, path): (String, String)| {
        setting == "ConditionPathExists" && path.replace("%N", socket.stem()) == held
    };
    if files.iter().flat_map(|file| file.assignments("Unit")).any(is_guard) {
        return Ok(());
    }
    let id = socket.id();
    refuse(format!(
        "{id} would accept connections on a standby. If {} does not need it, mask it. Otherwise make sure that the service has \
         Requires={id}, and add these lines with `systemctl edit {id}`:\n[Unit]\nConditionPathExists={held}",
        service.id()
    ))
}

/// Checks that the timer has periods, and that only the holder will start its job.
pub(super) fn check_timer(timer: &Unit, timer_files: &[UnitFile], job: &Unit) -> anyhow::Result<()> {
    let id = timer.id();
    let job_id = job.id();
    if timer.get("TimersCalendar").is_empty() {
        return refuse(format!("{id} has no OnCalendar=, so the hosts would have no common period; give it one"));
    }
    let holder = job_holder("%N");
    for file in timer_files {
        if file.assignments("Timer").iter().any(|(setting, unit)| setting == "Unit" && *unit != holder) {
            return refuse(format!(
                "Unit= in {} would start the job without its lock; remove it with `systemctl edit --full {id}`. The timer \
                 then starts {job_id}",
                file.path.display()
            ));
        }
    }
    let starts_job = |setting: &&str| timer.words(setting).any(|unit| unit == job_id);
    if let Some(setting) = ["Requires", "Wants", "BindsTo"].into_iter().find(starts_job) {
        return refuse(format!(
            "{setting}= of {id} would start {job_id} without its lock; remove it with `systemctl edit --full {id}`"
        ));
    }
    if let Some(target) = job.words("WantedBy").find(|unit| unit.ends_with(".target")) {
        return refuse(format!("{target} would start {job_id} without its lock; run `systemctl disable {job_id}`"));
    }
    Ok(())
}

/// Returns what does not keep a job from running, but will surprise its operator.
pub(super) fn job_warnings(job: &Unit, files: &[UnitFile]) -> Vec<String> {
    let id = job.id();
    let mut warnings = Vec::new();
    if job.get("Restart") != "no" {
        warnings.push(format!("Restart= of {id} has no effect, because a job starts at most once in each period"));
    }
    let mut conditions = Vec::new();
    for (setting, value) in files.iter().flat_map(|file| file.assignments("Unit")) {
        match (setting.starts_with("Condition"), value.is_empty()) {
            (true, true) => conditions.clear(),
            // Only systemd itself resolves specifiers.
            (true, false) if !value.contains('%') => conditions.push(format!("{setting}={value}")),
            _ => {}
        }
    }
    let arguments: Vec<&str> = ["condition"].into_iter().chain(conditions.iter().map(String::as_str)).collect();
    if !conditions.is_empty() && program::run("systemd-analyze", &arguments).is_err() {
        let conditions = conditions.join(" ");
        warnings.push(format!("this host does not meet {conditions} of {id}, so a run here would count as failed"));
    }
    warnings
}

/// Checks that the watch can write the directory, and that the application can read it.
pub(super) fn check_settings(settings: &Settings, service: &Unit) -> anyhow::Result<()> {
    let id = service.id();
    let directory = Path::new(&settings.directory);
    let shown = directory.display();
    let store = directory.with_file_name(format!(".{}.konsul", directory.file_name().unwrap_or_default().display()));
    let is_of_watch = if settings.is_in_place { directory.join(".konsul").exists() } else { store.exists() };
    let is_free = fs::read_dir(directory).map_or_else(|_| !directory.exists(), |mut entries| entries.next().is_none());
    if !is_of_watch && !is_free {
        return refuse(format!("{shown} has content that the watch has not written; name a new or empty directory"));
    }
    if let Some(owner) = &settings.owner {
        let user = owner.split(':').next().unwrap_or_default();
        if user.parse::<u32>().is_err() && User::from_name(user)?.is_none() {
            return refuse(format!("there is no user {user}"));
        }
    }
    if settings.on_change == OnChange::Reload && !service.is("CanReload") {
        return refuse(format!("{id} cannot reload; omit --on-change"));
    }
    if service.is("DynamicUser") && settings.owner.is_none() {
        return match settings.on_change {
            OnChange::Reload => refuse(format!("{id} has a dynamic user, which gets new files only at a restart")),
            OnChange::Restart | OnChange::Nothing => Ok(()),
        };
    }
    let is_below = |roots: &[&str]| roots.iter().any(|root| directory.starts_with(root));
    if matches!(service.get("ProtectHome"), "yes" | "tmpfs") && is_below(&["/home", "/root", "/run/user"]) {
        return refuse(format!("ProtectHome= hides {shown} from {id}; choose a directory below /etc"));
    }
    if service.is("PrivateTmp") && is_below(&["/tmp", "/var/tmp"]) {
        return refuse(format!("PrivateTmp= hides {shown} from {id}; choose a directory below /etc"));
    }
    Ok(())
}

/// Returns the advice for an application that has changed from root to another user, and so may be unable to read root's files.
pub(super) fn changed_user_advice(service: &Unit) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{}/status", service.get("MainPID"))).ok()?;
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    let effective = Uid::from_raw(ids.split_whitespace().nth(1)?.parse().ok()?);
    if effective.is_root() {
        return None;
    }
    let user = User::from_uid(effective).ok().flatten().map_or_else(|| effective.to_string(), |user| user.name);
    Some(format!(
        "{} changes to the user {user}, which cannot read the settings of root; add --owner {user}, or --owner root if it \
         reads them first",
        service.id()
    ))
}

/// Returns why clients cannot use this address of the host although the checks pass, which use the loopback address. Behind NAT, the
/// host does not have the address, and cannot try it.
pub(super) async fn loopback_only_reason(name: &str, address: &str, port: u16) -> Option<String> {
    let is_own_address = UdpSocket::bind((address, 0)).is_ok();
    let is_hidden =
        is_own_address && !accepts_connections(address, port).await && accepts_connections("localhost", port).await;
    is_hidden.then(|| {
        format!(
            "{name} accepts connections only on localhost, but clients would get {address}; let it listen on that address, or add \
             --address 127.0.0.1"
        )
    })
}

/// Checks that a running application accepts connections at the address of the host.
pub(super) async fn check_reachable(name: &str, port: u16, host: &Host) -> anyhow::Result<()> {
    let path = ApiPath::of_object("/v1/catalog/node-services/", &fetch_host_name(&host.client).await?);
    let Some(node) = host.client.get::<NodeServices>(path).await?.node else { return Ok(()) };
    loopback_only_reason(name, &node.address, port).await.map_or(Ok(()), refuse)
}

async fn accepts_connections(host: &str, port: u16) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await, Ok(Ok(_)))
}

/// Checks that a running application has the port, so that a typo does not take it out of DNS.
pub(super) async fn check_port(probe: &Probe, service: &Unit) -> anyhow::Result<()> {
    let deadline = Instant::now() + ARRIVAL_TIMEOUT;
    while !accepts_connections(&probe.host, probe.port).await {
        if Instant::now() >= deadline {
            return refuse(format!(
                "{} is running, but nothing accepts connections at {}; `ss --listening --tcp --numeric --processes` shows its \
                 address. Correct --port, add --address, or add --udp",
                service.id(),
                probe.authority()
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Checks that no other file, and no client, has registered a service with this id.
pub(super) async fn check_unregistered(id: &str, host: &Host) -> anyhow::Result<()> {
    if is_critical_on_host(&host.client, id, None).await?.is_none() {
        return Ok(());
    }
    refuse(format!(
        "this host already has a service {id}; remove it from its file in {} and run `systemctl reload konsul`, or run \
         `konsulctl services deregister {id}`",
        host.services_dir.display()
    ))
}

/// Checks that this host has the grant for a service, if other hosts have it. Otherwise the cluster would refuse the registration.
pub(super) async fn check_unreserved(name: &str, host: &Host) -> anyhow::Result<()> {
    let hosts: Vec<NodeOverview> = host.client.get("/v1/cluster/nodes").await?;
    if hosts.iter().any(|other| other.apps.iter().any(|app| app == name)) {
        check_access(name, &format!("{name}/"), None, host).await?;
    }
    Ok(())
}

/// Checks that the units of the application may read this key or prefix, and returns whether it exists. A holder unit uses the token file
/// of `holder_stem` if there is one.
pub(super) async fn check_access(
    name: &str,
    key: &str,
    holder_stem: Option<&str>,
    host: &Host,
) -> anyhow::Result<bool> {
    let token_file =
        holder_stem.map(|stem| format!("{CONFIG_DIR}/{stem}.token")).filter(|path| Path::new(path).exists());
    let token = match &token_file {
        Some(path) => HeaderValue::from_str(file::read_text(path)?.trim()).with_context(|| format!("read {path}"))?,
        None => HeaderValue::from_static(""),
    };
    let client = host.client.recreate().with_token(Some(token));
    let request = ApiRequest::get(ApiPath::kv(key).with_flag("keys", key.ends_with('/')));
    let deadline = Instant::now() + ARRIVAL_TIMEOUT;
    loop {
        match client.send_allowing_status(&request, StatusCode::NOT_FOUND).await {
            Ok(response) => return Ok(response.status == StatusCode::OK),
            Err(error) if !is_forbidden(&error) => return Err(error.into()),
            Err(_) if Instant::now() >= deadline => break,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    match token_file {
        Some(path) => {
            refuse(format!("the token in {path} may not use {key}; delete that file to use the grant of this host"))
        }
        None => refuse(format!(
            "this host may not use {key}; on a server, run `sudo konsulctl nodes allow {} {name}`",
            fetch_host_name(&host.client).await?
        )),
    }
}

fn is_forbidden(error: &ClientError) -> bool {
    error.status() == Some(StatusCode::FORBIDDEN.as_u16())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit_file(name: &str, text: &str) -> UnitFile {
        UnitFile { path: name.into(), is_drop_in: name.ends_with(".conf"), text: text.to_owned() }
    }

    fn refusal(result: anyhow::Result<()>) -> String {
        result.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_timer_is_refused_if_its_job_could_start_without_the_lock_or_has_no_period() {
        let calendar = "TimersCalendar={ OnCalendar=daily }";
        for (timer, text, job, expected) in [
            (calendar, "[Timer]\nUnit=konsul-once@%N.service", "", None),
            ("", "", "", Some("no OnCalendar=")),
            (calendar, "[Timer]\nUnit=a.service", "", Some("Unit= in a.timer")),
            (&format!("{calendar}\nRequires=sysinit.target a.service"), "", "", Some("Requires= of a.timer")),
            (calendar, "", "WantedBy=multi-user.target", Some("systemctl disable a.service")),
        ] {
            let timer = Unit::parse(&format!("Id=a.timer\n{timer}"));
            let job = Unit::parse(&format!("Id=a.service\n{job}"));
            let found = refusal(check_timer(&timer, &[unit_file("a.timer", text)], &job));
            assert!(expected.map_or(found.is_empty(), |words| found.contains(words)), "{text}: {found}");
        }
    }

    #[test]
    fn only_a_later_drop_in_can_remove_the_drain_or_the_guard() {
        let text = "[Unit]\nConditionPathExists=\n[Service]\nExecStop=\n";
        let service = Unit::parse("Id=a.service");
        for (name, is_refused) in [("a.service", false), ("10-early.conf", false), ("override.conf", true)] {
            let files = [unit_file(name, text)];
            assert_eq!(check_drain("a", &files).is_err(), is_refused, "{name}");
            assert_eq!(check_guard(&service, &files).is_err(), is_refused, "{name}");
        }
        let with_drain = format!("{text}ExecStop={}", drain_command("a"));
        assert!(check_drain("a", &[unit_file("override.conf", &with_drain)]).is_ok());
    }

    #[test]
    fn a_socket_needs_the_lock_of_its_service_even_if_it_is_neither_active_nor_enabled() {
        let service = Unit::parse("Id=a.service");
        let line = "ConditionPathExists=/run/konsul-lock/a/held";
        let with_specifier = "ConditionPathExists=/run/konsul-lock/%N/held";
        for (id, text, is_refused) in [
            ("a.socket", "", true),
            ("a.socket", "#ConditionPathExists=/run/konsul-lock/a/held", true),
            ("a.socket", with_specifier, false),
            ("b.socket", with_specifier, true),
            ("b.socket", line, false),
        ] {
            let socket = Unit::parse(&format!("Id={id}\nActiveState=inactive\nUnitFileState=static"));
            let found = refusal(check_socket(&service, &socket, &[unit_file(id, &format!("[Unit]\n{text}"))]));
            assert_eq!(found.ends_with(line), is_refused, "{id} {text}: {found}");
        }
    }

    #[test]
    fn a_wrapper_and_a_job_are_no_services() {
        let found = |properties: &str| refusal(check_long_running("db", &Unit::parse(properties)));
        assert!(found("Type=oneshot\nRemainAfterExit=yes\nConsistsOf=pg@15.service").ends_with("--unit pg@15.service"));
        assert!(found("Type=oneshot").contains("unit once db"));
        assert_eq!(found("Type=oneshot\nRemainAfterExit=yes\nConsistsOf=konsul-failover@db.service"), "");
    }
}
