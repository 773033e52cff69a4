//! Checks units of systemd over D-Bus. systemd reports each change at once, so the agent does not poll.

use super::CheckResult;
use futures_util::StreamExt;
use futures_util::stream::SelectAll;
use konsul_api::unit_report::{DRAINING_TEXT, STANDBY_TEXT, UnitReport, UnitState, guarded_service};
use konsul_state::CheckStatus;
use serde::de::DeserializeOwned;
use std::num::NonZeroUsize;
use std::time::Duration;
use tokio::sync::Mutex;
use zbus::message::Type;
use zbus::zvariant::DynamicType;
use zbus::{Connection, MatchRule, Message, MessageStream, OwnedObjectPath, Type as WireType, as_variant};

const SYSTEMD_BUS_NAME: &str = "org.freedesktop.systemd1";
const MANAGER_INTERFACE: &str = "org.freedesktop.systemd1.Manager";
const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
const PROPERTIES_INTERFACE: &str = "org.freedesktop.DBus.Properties";
/// Timeout for calls to systemd, which answers within milliseconds if it is running.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of the queue of signals for one unit.
const QUEUED_SIGNALS_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// Maximum number of template instances that an output names.
const LISTED_INSTANCES_MAX: usize = 3;

/// A connection to the system bus that all checks of units share.
#[derive(Debug, Default)]
pub struct SystemdClient {
    /// The address of another bus than the system bus, for tests.
    bus_address: Option<String>,
    connection: Mutex<Option<Connection>>,
}

/// A unit that systemd has loaded.
#[derive(Debug)]
struct Unit {
    name: String,
    path: OwnedObjectPath,
    connection: Connection,
}

/// A unit with a subscription to its changes.
#[derive(Debug)]
pub struct WatchedUnit {
    unit: Unit,
    changes: SelectAll<MessageStream>,
}

/// An element that `ListUnitsByPatterns` returns: first the name, description, `LoadState`, `ActiveState` and `SubState`.
type ListedUnit = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// A line such as `ExecStop=`: the program, its arguments, whether it may fail, the wall and monotonic times of its last start, those of
/// its end, and its process id and result.
type UnitCommand = (String, Vec<String>, bool, u64, u64, u64, u64, u32, i32, i32);

impl SystemdClient {
    /// Uses the bus at this address instead of the system bus.
    pub fn on_bus(address: String) -> SystemdClient {
        SystemdClient { bus_address: Some(address), connection: Mutex::default() }
    }

    async fn connection(&self) -> zbus::Result<Connection> {
        let mut cached = self.connection.lock().await;
        if let Some(connection) = cached.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(connection.clone());
        }
        let bus = match &self.bus_address {
            Some(address) => zbus::connection::Builder::address(address.as_str()),
            None => zbus::connection::Builder::system(),
        };
        let connection = bus.method_timeout(CALL_TIMEOUT).build().await?;
        // systemd sends signals about changes only after this call.
        call_manager(&connection, "Subscribe", &()).await?;
        *cached = Some(connection.clone());
        Ok(connection)
    }

    async fn load_unit(&self, unit: &str) -> zbus::Result<Unit> {
        Unit::load(self.connection().await?, unit).await
    }

    /// Returns the current state of a unit.
    pub async fn status(&self, unit: &str) -> zbus::Result<CheckResult> {
        self.load_unit(unit).await?.status().await
    }

    /// Subscribes to the changes of a unit, and of the service that it guards.
    pub async fn watch(&self, unit: &str) -> zbus::Result<WatchedUnit> {
        let unit = self.load_unit(unit).await?;
        let mut changes = SelectAll::new();
        changes.push(unit.changes().await?);
        if let Some(service) = guarded_service(&unit.name) {
            changes.push(self.load_unit(service).await?.changes().await?);
        }
        Ok(WatchedUnit { unit, changes })
    }
}

async fn call_manager<B>(connection: &Connection, method: &str, body: &B) -> zbus::Result<Message>
where
    B: serde::Serialize + DynamicType,
{
    connection
        .call_method(Some(SYSTEMD_BUS_NAME), "/org/freedesktop/systemd1", Some(MANAGER_INTERFACE), method, body)
        .await
}

impl Unit {
    async fn load(connection: Connection, name: &str) -> zbus::Result<Unit> {
        let loaded = call_manager(&connection, "LoadUnit", &(name,)).await?;
        let path = loaded.body().deserialize()?;
        Ok(Unit { name: name.to_owned(), path, connection })
    }

    async fn changes(&self) -> zbus::Result<MessageStream> {
        let rule = MatchRule::builder()
            .msg_type(Type::Signal)
            .interface(PROPERTIES_INTERFACE)
            .member("PropertiesChanged")
            .path(self.path.clone())
            .build()?;
        MessageStream::for_match_rule(rule, &self.connection, Some(QUEUED_SIGNALS_MAX)).await
    }

    /// Returns the result of the first rule that applies. The states that Konsul adds come first (waiting for a lock, draining, unapplied),
    /// because systemd may list such a unit as active. Then come the reasons why a unit does not run, and last the rules for a running one.
    async fn status(&self) -> zbus::Result<CheckResult> {
        // Read before and after the state, because the unit may start or end between two calls.
        let earlier_text = self.service_property("StatusText").await?;
        let active_state = self.property("ActiveState").await?;
        let sub_state = self.property("SubState").await?;
        let text = self.service_property("StatusText").await?;
        let report = UnitReport::parse(&text);
        let waiting_report =
            [report, UnitReport::parse(&earlier_text)].into_iter().flatten().find(|report| report.state.is_waiting());
        let name = &self.name;
        // A unit that is starting or stopping does not serve.
        let is_running = matches!(active_state.as_str(), "active" | "reloading" | "refreshing");
        let is_restarting = sub_state.starts_with("auto-restart");

        if let Some(waiting) = waiting_report
            && (is_running || active_state == "activating")
            && let Some(result) = self.status_of_waiting_holder(waiting, is_restarting)
        {
            return Ok(result);
        }
        if sub_state == "stop" && waiting_report.is_none() && self.runs_drain().await? {
            return Ok(self.critical(UnitState::Draining, &format!("{DRAINING_TEXT} ({name})")));
        }
        if let Some(UnitReport { state: UnitState::Unapplied, text, .. }) = report
            && active_state == "active"
        {
            return Ok(self.critical(UnitState::Unapplied, &format!("{name}: {text}")));
        }

        if self.property("LoadState").await? == "not-found" {
            return Ok(CheckResult::critical(format!("{name}: this unit does not exist")));
        }
        if let Some(service) = guarded_service(name)
            && active_state == "inactive"
        {
            return self.status_of_inactive_holder(service).await;
        }
        let output = format!("{name}: {active_state} ({sub_state})");
        if active_state == "failed" || is_restarting {
            let result = self.service_property("Result").await?;
            let has_crashed = !["", "success"].contains(&result.as_str());
            if has_crashed {
                return Ok(self.critical(UnitState::Crashed, &format!("{output}, with the result {result}")));
            }
        }

        if let Some(report @ UnitReport { state: UnitState::Active, .. }) = report
            && is_running
        {
            return Ok(CheckResult::passing(UnitReport { text: &output, unit: name, ..report }.to_string()));
        }
        if is_running && !self.has_process(&sub_state).await? {
            return self.status_without_process(&output).await;
        }
        Ok(CheckResult { status: if is_running { CheckStatus::Passing } else { CheckStatus::Critical }, output })
    }

    /// Returns the result for a holder that waits for its lock. Returns `None` for a standby that systemd is restarting: it may have
    /// crashed.
    fn status_of_waiting_holder(&self, report: UnitReport<'_>, is_restarting: bool) -> Option<CheckResult> {
        let is_ready = report.state == UnitState::Standby;
        if is_ready && is_restarting {
            return None;
        }
        let text = if is_ready { &format!("{STANDBY_TEXT} ({})", self.name) } else { report.cause };
        Some(CheckResult::critical(UnitReport { text, unit: &self.name, cause: "", ..report }.to_string()))
    }

    /// Returns the result for a unit that is active without a process: a warning if an instance of its template runs, and critical if none
    /// does. The output begins with `state`, and suggests which unit to check.
    async fn status_without_process(&self, state: &str) -> zbus::Result<CheckResult> {
        let instances = self.template_instances().await?;
        let names: Vec<&str> = instances.iter().map(|(name, ..)| name.as_str()).take(LISTED_INSTANCES_MAX).collect();
        let unit_to_check =
            if names.is_empty() { "the unit that runs the program".to_owned() } else { names.join(" or ") };
        let why = "runs no process, so its state does not show the health of a service";
        // A critical check could make clients drop a service whose program runs under another unit.
        let has_running_instance = instances
            .iter()
            .any(|(_, _, _, active_state, sub_state, ..)| active_state == "active" && sub_state == "running");
        let status = if has_running_instance { CheckStatus::Warning } else { CheckStatus::Critical };
        Ok(CheckResult { status, output: format!("{state}, but {why}; check {unit_to_check} instead") })
    }

    async fn status_of_inactive_holder(&self, service: &str) -> zbus::Result<CheckResult> {
        let guarded = Unit::load(self.connection.clone(), service).await?;
        if guarded.property("ActiveState").await? == "active" {
            let text = format!("{service} runs without its lock; install its drop-in, and restart it");
            return Ok(self.critical(UnitState::Unguarded, &text));
        }
        Ok(self.critical(UnitState::Stopped, &format!("{service} is stopped, and does not take over")))
    }

    fn critical(&self, state: UnitState, text: &str) -> CheckResult {
        CheckResult::critical(UnitReport { unit: &self.name, ..UnitReport::new(state, text) }.to_string())
    }

    /// Returns whether a process keeps the unit active. A service of type `oneshot` can stay active after its program has ended,
    /// and a target never has a process. Mounts, sockets and timers work without one.
    async fn has_process(&self, sub_state: &str) -> zbus::Result<bool> {
        if self.name.ends_with(".target") {
            return Ok(false);
        }
        if sub_state != "exited" {
            return Ok(true);
        }
        match call_manager(&self.connection, "GetUnitProcesses", &(&self.name,)).await {
            Ok(response) => Ok(!response.body().deserialize::<Vec<(String, u32, String)>>()?.is_empty()),
            Err(zbus::Error::MethodError(..)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the loaded instances of the template with the same name. For example, Debian runs PostgreSQL as
    /// `postgresql@15-main.service`.
    async fn template_instances(&self) -> zbus::Result<Vec<ListedUnit>> {
        let stem = self.name.rsplit_once('.').map_or(self.name.as_str(), |(stem, _)| stem);
        let any_state = [""; 0];
        let patterns = [format!("{stem}@*.service")];
        let listed = match call_manager(&self.connection, "ListUnitsByPatterns", &(&any_state[..], &patterns[..])).await
        {
            Ok(response) => response.body().deserialize::<Vec<ListedUnit>>()?,
            Err(zbus::Error::MethodError(..)) => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(listed)
    }

    /// Returns a property that only services have, or else an empty text.
    async fn service_property(&self, name: &str) -> zbus::Result<String> {
        match self.property_of(SERVICE_INTERFACE, name).await {
            Err(zbus::Error::MethodError(..)) => Ok(String::new()),
            text => text,
        }
    }

    /// Returns whether the first `ExecStop=` of a service is `konsulctl drain`, and has not ended. Until then, the application still serves.
    async fn runs_drain(&self) -> zbus::Result<bool> {
        let commands: Vec<UnitCommand> = self.property_of(SERVICE_INTERFACE, "ExecStop").await?;
        let Some((program, arguments, _, _, started, _, ended, ..)) = commands.first() else { return Ok(false) };
        Ok(program.ends_with("konsulctl") && arguments.iter().any(|word| word == "drain") && started > ended)
    }

    async fn property(&self, name: &str) -> zbus::Result<String> {
        self.property_of("org.freedesktop.systemd1.Unit", name).await
    }

    async fn property_of<T: WireType + DeserializeOwned>(&self, interface: &str, name: &str) -> zbus::Result<T> {
        let arguments = (interface, name);
        let response = self
            .connection
            .call_method(Some(SYSTEMD_BUS_NAME), &self.path, Some(PROPERTIES_INTERFACE), "Get", &arguments)
            .await?;
        Ok(response.body().deserialize::<as_variant::Deserialize<'_, T>>()?.0)
    }
}

impl WatchedUnit {
    /// Returns the current state of the unit.
    pub async fn status(&self) -> zbus::Result<CheckResult> {
        self.unit.status().await
    }

    /// Returns when a property of the unit may have changed.
    pub async fn changed(&mut self) -> zbus::Result<()> {
        match self.changes.next().await {
            Some(message) => message.map(drop),
            None => Err(zbus::Error::Failure("the connection to the system bus was closed".to_owned())),
        }
    }
}
