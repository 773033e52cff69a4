//! Checks of units, over a real message bus.

use futures_util::StreamExt;
use konsul_state::CheckStatus;
use konsuld::checks::{CheckResult, SystemdClient};
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;
use zbus::message::Type;
use zbus::{Connection, MessageStream, ObjectPath, Variant};

/// A message bus for one test.
struct Bus {
    daemon: std::process::Child,
    address: String,
    _dir: tempfile::TempDir,
}

impl Bus {
    /// Starts the bus.
    fn start() -> Bus {
        let dir = tempfile::tempdir().unwrap();
        let address = format!("unix:path={}/bus", dir.path().display());
        let config = format!(
            "<!DOCTYPE busconfig PUBLIC \"-//freedesktop//DTD D-BUS Bus Configuration 1.0//EN\" \
             \"http://www.freedesktop.org/standards/dbus/1.0/busconfig.dtd\"><busconfig><listen>{address}</listen>\
             <policy context=\"default\"><allow send_destination=\"*\"/><allow eavesdrop=\"true\"/><allow own=\"*\"/></policy></busconfig>"
        );
        std::fs::write(dir.path().join("bus.conf"), config).unwrap();
        let daemon = Command::new("dbus-daemon")
            .arg(format!("--config-file={}/bus.conf", dir.path().display()))
            .args(["--nofork", "--print-address"])
            .stdout(Stdio::null())
            .spawn();
        Bus { daemon: daemon.expect("dbus-daemon is installed"), address, _dir: dir }
    }

    async fn connect(&self) -> Connection {
        loop {
            match zbus::connection::Builder::address(self.address.as_str()).build().await {
                Ok(connection) => return connection,
                Err(_not_yet) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

impl Drop for Bus {
    fn drop(&mut self) {
        self.daemon.kill().unwrap();
        self.daemon.wait().unwrap();
    }
}

/// Imitates the part of systemd that a check uses. `state` has the `ActiveState` and `SubState` of the unit, which runs no process,
/// and the state of its instance.
async fn systemd(connection: Connection, state: tokio::sync::watch::Receiver<[&'static str; 3]>) {
    let mut calls = MessageStream::from(&connection);
    while let Some(Ok(call)) = calls.next().await {
        if call.message_type() != Type::MethodCall {
            continue;
        }
        let header = call.header();
        let method = header.member().map(ToString::to_string).unwrap_or_default();
        match method.as_str() {
            "LoadUnit" => {
                let path = ObjectPath::try_from("/org/freedesktop/systemd1/unit/db").unwrap();
                connection.reply(&header, &path).await.unwrap();
            }
            "Get" => {
                let body = call.body();
                let (_interface, name): (String, String) = body.deserialize().unwrap();
                let value = match name.as_str() {
                    "ActiveState" => state.borrow()[0],
                    "LoadState" => "loaded",
                    _sub_state => state.borrow()[1],
                };
                connection.reply(&header, &Variant::from(value)).await.unwrap();
            }
            "GetUnitProcesses" => {
                let processes: [(&str, u32, &str); 0] = [];
                connection.reply(&header, &(&processes[..],)).await.unwrap();
            }
            "ListUnitsByPatterns" => {
                let path = ObjectPath::try_from("/").unwrap();
                let state = state.borrow()[2];
                let unit = ("db@15-main.service", "", "loaded", "active", state, "", &path, 0_u32, "", &path);
                connection.reply(&header, &(&[unit][..],)).await.unwrap();
            }
            _subscribe => connection.reply(&header, &()).await.unwrap(),
        }
    }
}

#[tokio::test]
async fn a_unit_health_check_runs_as_soon_as_systemd_reports_a_change() {
    let bus = Bus::start();
    let connection = bus.connect().await;
    connection.request_name("org.freedesktop.systemd1").await.unwrap();
    let (state, seen) = tokio::sync::watch::channel(["active", "running", ""]);
    tokio::spawn(systemd(connection.clone(), seen));
    let units = SystemdClient::on_bus(bus.address.clone());
    let mut watched = units.watch("db.service").await.unwrap();
    assert_eq!(watched.status().await.unwrap(), CheckResult::passing("db.service: active (running)"));
    state.send_replace(["inactive", "dead", ""]);
    let changed: (&str, BTreeMap<&str, Variant<'_>>, Vec<&str>) =
        ("org.freedesktop.systemd1.Unit", BTreeMap::new(), vec!["ActiveState"]);
    let (path, properties) = ("/org/freedesktop/systemd1/unit/db", "org.freedesktop.DBus.Properties");
    connection.emit_signal(None::<&str>, path, properties, "PropertiesChanged", &changed).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), watched.changed()).await.expect("the change is reported").unwrap();
    assert_eq!(watched.status().await.unwrap(), CheckResult::critical("db.service: inactive (dead)"));

    // Debian's `postgresql.service` is like this: its program has ended, and the database may or may not run under another unit.
    let expected = "db.service: active (exited), but runs no process, so its state does not show the health of a \
                    service; check db@15-main.service instead";
    for (instance, status) in [("failed", CheckStatus::Critical), ("running", CheckStatus::Warning)] {
        state.send_replace(["active", "exited", instance]);
        assert_eq!(units.status("db.service").await.unwrap(), CheckResult { status, output: expected.to_owned() });
    }
}
