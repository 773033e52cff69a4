//! What the operator asks for, and the host on which that happens.

use crate::{client::Client, output::Output};
use std::{path::PathBuf, time::Duration};

/// An application on this host.
#[derive(Debug)]
pub(crate) struct Request {
    /// The name of its service, its prefix of keys, and its grant.
    pub(crate) name: String,
    /// The name of its unit, without `.service` or `.timer`. It may be an alias.
    pub(crate) unit: String,
    pub(crate) form: Form,
    pub(crate) settings: Option<Settings>,
}

/// How the hosts of an application share its work.
#[derive(Debug)]
pub(crate) enum Form {
    /// Each host runs it.
    Service(Endpoint),
    /// One host runs it, and the others wait.
    Standby(Endpoint),
    /// One host runs it in each period of its timer.
    Once,
}

impl Form {
    pub(super) fn endpoint(&self) -> Option<&Endpoint> {
        match self {
            Form::Service(endpoint) | Form::Standby(endpoint) => Some(endpoint),
            Form::Once => None,
        }
    }
}

/// Where clients reach an instance.
#[derive(Debug, Default)]
pub(crate) struct Endpoint {
    /// `None`: the address of the host.
    pub(crate) address: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) tags: Vec<String>,
    pub(crate) probe: Option<Probe>,
}

/// The check of the application itself, in addition to that of its unit.
#[derive(Debug)]
pub(crate) struct Probe {
    /// The name or address to connect to, without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// `None`: an accepted connection is enough.
    pub(crate) url: Option<String>,
}

impl Probe {
    /// Returns `HOST:PORT`.
    pub(crate) fn authority(&self) -> String {
        let Probe { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

/// The directory with a file for each key of the application.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) directory: String,
    /// `None`: the user of the unit.
    pub(crate) owner: Option<String>,
    pub(crate) is_in_place: bool,
    pub(crate) on_change: OnChange,
}

/// What makes an application use changed files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OnChange {
    Restart,
    Reload,
    Nothing,
}

/// This host's daemon.
pub(crate) struct Host {
    /// Uses the admin socket without a token, as the units will.
    pub(crate) client: Client,
    pub(crate) services_dir: PathBuf,
    /// The limit of each wait.
    pub(crate) wait: Duration,
    pub(crate) output: Output,
}
