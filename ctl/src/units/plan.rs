//! Compares the host with a request, and returns the steps that close the gap.
//!
//! The order of the steps makes each interruption safe:
//!
//! - The settings come first, so the restart that they cause precedes the entry into DNS.
//! - The drop-in of a service comes last, after its checks have passed. With a wrong port, it would delay each later start.
//! - A unit is stopped and disabled before its guard is removed, or it would run on all hosts.

use super::{
    await_result::Goal,
    files::{self, OwnFile},
    preconditions::{self as require, installed},
    recipe::{self, JOB_GUARD, PAIR_GUARD},
    request::{Form, Host, Request},
    step::Step,
    systemd::{Unit, UnitFile},
};
use crate::{cluster::availability::is_critical_on_host, exit::precondition_error, file};
use std::path::{Path, PathBuf};

const DAEMON: &str = "konsul.service";
const PAIR_TEMPLATE: &str = "/usr/share/konsul/failover.conf";
const JOB_TEMPLATE: &str = "/usr/share/konsul/once.conf";

/// The steps for one application.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<Step>,
    /// What the operator should know, although it prevents nothing.
    pub(crate) notes: Vec<String>,
}

/// The unit of an application, as systemd describes it.
struct Target {
    service: Unit,
    /// The files of the service, and of the timer.
    files: Vec<UnitFile>,
    /// The timer of a job.
    timer: Option<Unit>,
}

/// The files that a request needs, in the order in which they are written.
struct Wanted {
    settings: Vec<OwnFile>,
    service: Option<OwnFile>,
    guards: Vec<OwnFile>,
    drop_in: Option<OwnFile>,
}

impl Wanted {
    fn all(&self) -> impl Iterator<Item = &OwnFile> {
        self.settings.iter().chain(&self.service).chain(&self.guards).chain(&self.drop_in)
    }
}

/// Collects the steps of a plan.
struct Planner {
    plan: Plan,
    /// The application's files on the host.
    present: Vec<OwnFile>,
    /// Whether the last command may have written files without loading them.
    is_unfinished: bool,
}

impl Planner {
    fn run(&mut self, arguments: &[&str]) {
        self.plan.steps.push(Step::systemctl(arguments));
    }

    fn wait(&mut self, goal: Goal) {
        self.plan.steps.push(Step::Await(goal));
    }

    fn has(&self, path: &Path) -> bool {
        self.present.iter().any(|file| file.path == path)
    }

    /// Writes those files that differ, and returns whether they have to be loaded.
    fn write<'f>(&mut self, files: impl IntoIterator<Item = &'f OwnFile>) -> bool {
        let mut needs_loading = false;
        for file in files {
            let differs = !self.present.contains(file);
            if differs {
                self.plan.steps.push(Step::Write(file.clone()));
            }
            needs_loading |= differs || self.is_unfinished;
        }
        needs_loading
    }

    fn enable(&mut self, unit: &Unit) {
        if unit.get("UnitFileState") == "disabled" {
            self.run(&["enable", unit.id()]);
        }
        let is_pulled_in = ["WantedBy", "RequiredBy", "TriggeredBy"].iter().any(|by| !unit.get(by).is_empty());
        if unit.get("UnitFileState") == "static" && !is_pulled_in {
            let id = unit.id();
            self.plan
                .notes
                .push(format!("warning: {id} will not start at boot, because it has no WantedBy= in [Install]"));
        }
    }

    /// Removes these files, and has systemd and the daemon forget them.
    fn remove(&mut self, name: &str, files: &[OwnFile], host: &Host) -> anyhow::Result<()> {
        for file in files {
            if file.path == files::watch_path(name) {
                self.run(&["disable", "--now", &recipe::watch_unit(name)]);
            }
            self.plan.steps.push(Step::Remove(file.path.clone()));
        }
        if self.is_unfinished || files.iter().any(|file| file.unit().is_some()) {
            self.run(&["daemon-reload"]);
        }
        let has_service_file = files.iter().any(|file| file.path.starts_with(&host.services_dir));
        if (self.is_unfinished || has_service_file) && Unit::show(DAEMON)?.is_active() {
            self.run(&["reload", DAEMON]);
        }
        Ok(())
    }
}

fn is_guard(file: &OwnFile) -> bool {
    file.path.ends_with(PAIR_GUARD) || file.path.ends_with(JOB_GUARD)
}

/// Returns the steps that set an application up, or the reason why it cannot work. It changes nothing.
pub(crate) async fn plan_setup(request: &Request, host: &Host, is_unfinished: bool) -> anyhow::Result<Plan> {
    let name = &request.name;
    let target = find_target(request)?;
    let present = files::find(name, &host.services_dir)?;
    let wanted = wanted_files(request, &target, host)?;
    let is_wanted = |file: &&OwnFile| wanted.all().any(|wanted| wanted.path == file.path);
    let obsolete: Vec<OwnFile> = present.iter().filter(|file| !is_wanted(file)).cloned().collect();
    if let Some(unit) = obsolete.iter().filter(|file| is_guard(file)).find_map(OwnFile::unit) {
        return Err(precondition_error(format!(
            "{name} keeps {unit} under a lock, which this would remove; run `konsulctl unit remove {name}` first"
        )));
    }
    for file in wanted.all() {
        files::require_free(&file.path, &present)?;
        if file.unit().is_some_and(|unit| !unit.starts_with("konsul-")) {
            require::check_unhidden(&file.path, &target.files)?;
        }
    }
    let has_other_checks = wanted.service.as_ref().is_some_and(|file| !present.contains(file));
    let mut planner = Planner { plan: Plan::default(), present, is_unfinished };
    planner.plan.notes = check_request(request, &target, &planner, has_other_checks, host).await?;
    if obsolete.iter().any(|file| file.path == files::watch_path(name)) {
        planner
            .plan
            .notes
            .push(format!("warning: without --settings, the files no longer follow the keys below {name}/"));
    }
    if !obsolete.is_empty() {
        planner.remove(name, &obsolete, host)?;
    }
    // The former drop-in would let a restart wait for the former port. Its drain has to stay.
    if let Some(drop_in) = &wanted.drop_in
        && has_other_checks
        && planner.has(&drop_in.path)
        && !planner.present.contains(drop_in)
    {
        planner.write([&recipe::service_drop_in(name, &target.service, &target.files, None)]);
        planner.run(&["daemon-reload"]);
    }
    plan_settings(&mut planner, name, &wanted.settings)?;
    if let Some(file) = &wanted.service {
        let id = if request.form.endpoint().is_some() {
            name.clone()
        } else {
            konsul_api::unit_report::settings_service(name)
        };
        if planner.write([file]) || is_critical_on_host(&host.client, &id, None).await?.is_none() {
            planner.run(&["reload", DAEMON]);
            planner.wait(Goal::Registered { id });
        }
    }
    if planner.write(&wanted.guards) {
        planner.run(&["daemon-reload"]);
    }
    plan_start(&mut planner, request, &target)?;
    if planner.write(&wanted.drop_in) {
        planner.run(&["daemon-reload"]);
    }
    Ok(planner.plan)
}

/// Finds the units, and checks that they suit the form.
fn find_target(request: &Request) -> anyhow::Result<Target> {
    let Request { name, unit, form, .. } = request;
    let other_name = "if its unit has another name, add --unit";
    let service = installed(&format!("{unit}.service"), other_name);
    let timer = match form {
        Form::Service(_) | Form::Standby(_) => None,
        Form::Once if service.is_ok() => {
            let remedy = "create it with OnCalendar= in [Timer], and WantedBy=timers.target in [Install]";
            Some(installed(&format!("{unit}.timer"), remedy)?)
        }
        Form::Once => Some(installed(&format!("{unit}.timer"), other_name)?),
    };
    let service = match &timer {
        Some(timer) => installed(&format!("{}.service", timer.stem()), "a job needs the name of its timer")?,
        None => service?,
    };
    let mut files = service.files()?;
    match (&timer, form) {
        (Some(timer), _) => {
            let timer_files = timer.files()?;
            require::check_timer(timer, &timer_files, &service)?;
            require::check_unclaimed(name, timer, &timer_files)?;
            files.extend(timer_files);
        }
        (None, Form::Standby(_)) => require::check_guard(&service, &files)?,
        (None, Form::Service(_) | Form::Once) => require::check_drain(name, &files)?,
    }
    require::check_unclaimed(name, &service, &files)?;
    if timer.is_none() {
        require::check_long_running(name, &service)?;
    }
    Ok(Target { service, files, timer })
}

fn wanted_files(request: &Request, target: &Target, host: &Host) -> anyhow::Result<Wanted> {
    let name = &request.name;
    let service = &target.service;
    let settings = request.settings.iter().flat_map(|settings| recipe::settings_files(request, settings, service));
    let mut wanted = Wanted {
        settings: settings.collect(),
        service: recipe::service_file(request, service, &host.services_dir),
        guards: Vec::new(),
        drop_in: None,
    };
    match &request.form {
        Form::Service(endpoint) => {
            let has_curl = Path::new("/usr/bin/curl").exists();
            let wait = endpoint.probe.as_ref().map(|probe| recipe::wait_command(probe, service, has_curl));
            wanted.drop_in = Some(recipe::service_drop_in(name, service, &target.files, wait));
        }
        Form::Standby(_) => wanted.guards.push(recipe::pair_guard(name, service, &file::read_text(PAIR_TEMPLATE)?)),
        Form::Once => {
            let template = file::read_text(JOB_TEMPLATE)?;
            wanted.guards.extend(target.timer.iter().flat_map(|timer| recipe::job_files(name, timer, &template)));
        }
    }
    Ok(wanted)
}

/// Runs the checks that ask the application or the cluster, and returns the notes for the operator.
async fn check_request(
    request: &Request,
    target: &Target,
    planner: &Planner,
    has_other_checks: bool,
    host: &Host,
) -> anyhow::Result<Vec<String>> {
    let name = &request.name;
    let service = &target.service;
    let mut notes = Vec::new();
    if let Some(settings) = &request.settings {
        require::check_settings(settings, service)?;
        if settings.owner.is_none() && service.get("User").is_empty() && !service.is("DynamicUser") {
            notes.extend(check_root_settings(service, planner.has(&files::watch_path(name)))?);
        }
        if !require::check_access(name, &format!("{name}/"), None, host).await? {
            notes.push(format!("there are no keys below {name}/ yet; `konsulctl kv put {name}/FILE` creates a file"));
        }
        if service.is("DynamicUser") && settings.owner.is_none() && !planner.has(&files::watch_path(name)) {
            let id = service.id();
            notes.push(format!(
                "{id} has a dynamic user, and finds {name}/FILE in $CREDENTIALS_DIRECTORY/settings_FILE"
            ));
        }
    }
    let lock_key = match request.form {
        Form::Service(_) => None,
        Form::Standby(_) => Some(format!("konsul/locks/{name}")),
        Form::Once => Some(format!("jobs/{name}")),
    };
    if let Some(key) = lock_key {
        require::check_access(name, &key, Some(service.stem()), host).await?;
    }
    let Some(endpoint) = request.form.endpoint() else {
        notes.extend(require::job_warnings(service, &service.files()?));
        return Ok(notes);
    };
    // An unfinished removal leaves the service registered.
    if !planner.has(&files::service_path(name, &host.services_dir)) && !planner.is_unfinished {
        require::check_unregistered(name, host).await?;
    }
    if has_other_checks {
        require::check_unreserved(name, host).await?;
    }
    // An application may get its port from the settings, which it does not have yet.
    let awaits_settings = request.settings.is_some() && !planner.has(&files::watch_path(name));
    if let Some(probe) = &endpoint.probe
        && has_other_checks
        && service.is_active()
        && !awaits_settings
    {
        require::check_port(probe, service).await?;
        if let (None, Some(port)) = (&endpoint.address, endpoint.port) {
            require::check_reachable(name, port, host).await?;
        }
    }
    Ok(notes)
}

/// Checks settings that will belong to root, and returns a note. Only a running application shows whether it changes its user. Once it
/// has a watch, it may have started with such files, so it is not refused.
fn check_root_settings(service: &Unit, has_watch: bool) -> anyhow::Result<Option<String>> {
    match require::changed_user_advice(service) {
        Some(advice) if has_watch => Ok(Some(format!("warning: {advice}"))),
        Some(advice) => Err(precondition_error(advice)),
        None if service.is_active() => Ok(None),
        None => {
            Ok(Some(format!("only root can read the settings; if {} changes its user, add --owner USER", service.id())))
        }
    }
}

fn plan_settings(planner: &mut Planner, name: &str, files: &[OwnFile]) -> anyhow::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let watch = Unit::show(&recipe::watch_unit(name))?;
    let has_changed = planner.write(files);
    if has_changed && files.iter().any(|file| file.unit().is_some()) {
        planner.run(&["daemon-reload"]);
    }
    planner.enable(&watch);
    if has_changed || !watch.is_active() {
        planner.run(&["restart", watch.id()]);
    }
    planner.wait(Goal::Settings { name: name.to_owned() });
    Ok(())
}

/// Starts without waiting, because a unit may have no time limit for its start.
fn plan_start(planner: &mut Planner, request: &Request, target: &Target) -> anyhow::Result<()> {
    let name = request.name.clone();
    let service = &target.service;
    let stem = service.stem().to_owned();
    if let Some(timer) = &target.timer {
        planner.enable(timer);
        if !timer.is_active() {
            planner.run(&["start", timer.id()]);
        }
        planner.wait(Goal::Timer { name, stem: timer.stem().to_owned() });
        return Ok(());
    }
    planner.enable(service);
    let is_pair = matches!(request.form, Form::Standby(_));
    if is_pair && !Unit::show(&recipe::pair_holder(&stem))?.is_active_or_starting() {
        // A service that is running has no lock yet.
        planner.run(&["restart", "--no-block", service.id()]);
    }
    if !is_pair && !service.is_active_or_starting() {
        if service.has_failed() {
            planner.run(&["reset-failed", service.id()]);
        }
        planner.run(&["start", "--no-block", service.id()]);
    }
    let has_changed = planner.plan.steps.iter().any(|step| step.change().is_some());
    planner.wait(Goal::Instance { name, stem, is_pair, has_changed });
    Ok(())
}

/// Returns the steps that undo a setup. It changes nothing.
pub(crate) fn plan_removal(name: &str, host: &Host, is_unfinished: bool) -> anyhow::Result<Plan> {
    let mut present = files::find(name, &host.services_dir)?;
    let service_path = files::service_path(name, &host.services_dir);
    files::require_free(&service_path, &present)?;
    let mut planner = Planner { plan: Plan::default(), present: present.clone(), is_unfinished };
    for guard in present.iter().filter(|file| is_guard(file)) {
        let Some(id) = guard.unit() else { continue };
        let unit = Unit::show(id)?;
        if unit.get("LoadState") == "loaded" {
            planner.run(&["disable", "--now", id]);
            planner.plan.notes.push(match unit.get("UnitFileState") {
                "enabled" | "disabled" => format!(
                    "{id} is stopped and disabled, because it would now run without a lock; `systemctl enable --now {id}` allows that"
                ),
                _ => format!(
                    "warning: {id} is stopped, but cannot be disabled, and may start without a lock; `systemctl mask {id}` prevents that"
                ),
            });
        }
        if guard.path.ends_with(PAIR_GUARD) {
            planner.run(&["stop", &recipe::pair_holder(unit.stem())]);
            planner.plan.steps.push(Step::Remove(PathBuf::from(format!("/var/lib/konsul-lock/{id}.keys"))));
        }
    }
    // A guard goes before the drop-in that names the key of its job.
    present.sort_by_key(|file| !is_guard(file));
    planner.remove(name, &present, host)?;
    if planner.has(&service_path) && Unit::show(DAEMON)?.is_active() {
        planner.wait(Goal::Deregistered { id: name.to_owned() });
    }
    if planner.has(&files::watch_path(name)) {
        planner.plan.notes.push(format!("the keys below {name}/ and their files remain"));
    }
    Ok(planner.plan)
}
