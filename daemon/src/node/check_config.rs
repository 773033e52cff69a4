//! Reads the files that the configuration names, for `--check-config`. It calls the functions of a start, as the user of the service.

use super::build::{self, TransportError};
use super::{NodeError, TokenFileError, TraceCollector, ca_setup, ensure_same_name, member_config, read_join_token};
use crate::checks::{Definitions, ScriptChecks};
use crate::clock::Clock;
use crate::cluster::agent_entry::AgentIdentity;
use crate::cluster::ca::SealingError;
use crate::cluster::identity::https_expiry_warning;
use crate::config::{Config, Problem};
use crate::storage;
use crate::telemetry::chain;
use crate::tls::{ApiServerTls, PeerTls, StagedTls, TlsError, skipped_cert_warning};
use nix::unistd::{Group, User, getgrouplist};
use rustix::fs::{Gid, Uid};
use rustix::process::geteuid;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::ffi::CString;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

/// The directory in which systemd provides credentials, but only to the running service.
const SYSTEMD_CREDENTIALS_DIR: &str = "/run/credentials";

/// Returns the warnings, or all mistakes if there are any. Root can read every file, so it reads as the owner of the data directory.
pub fn check_files(config: &Config) -> Result<Vec<Problem>, Vec<Problem>> {
    let data_dir = || std::fs::metadata(&config.storage.data_dir).ok();
    let check = || {
        if let Some(owner) = data_dir().filter(|owner| geteuid().is_root() && owner.uid() != 0) {
            switch_thread_user(owner.uid(), owner.gid()).map_err(|error| {
                vec![Problem::in_section("storage", format!("read the files as user {}: {error}", owner.uid()))]
            })?;
        }
        // With `DynamicUser=`, the owner can enter its directory only within the service.
        read_files(config, data_dir().is_some_and(|owner| owner.uid() == geteuid().as_raw()))
    };
    std::thread::scope(|scope| scope.spawn(check).join()).expect("reading the files does not panic")
}

/// Gives the calling thread this user with all its groups.
fn switch_thread_user(uid: u32, gid: u32) -> io::Result<()> {
    let groups = match User::from_uid(uid.into())? {
        Some(user) => getgrouplist(&CString::new(user.name)?, user.gid)?,
        None => Vec::new(),
    };
    let groups = groups.iter().map(|group| group.as_raw()).chain(groups_of_unit());
    set_thread_groups(&groups.map(Gid::from_raw).collect::<Vec<_>>())?;
    set_thread_res_gid(None, Gid::from_raw(gid), None)?;
    Ok(set_thread_res_uid(None, Uid::from_raw(uid), None)?)
}

/// Returns the known groups that the unit adds to those of its user. A host without systemd has none.
fn groups_of_unit() -> Vec<u32> {
    let query = ["show", "--value", "--property=Group,SupplementaryGroups", "konsul.service"];
    let names = Command::new("systemctl").args(query).output().map(|output| output.stdout).unwrap_or_default();
    let id_of = |name: &str| name.parse().ok().or_else(|| Some(Group::from_name(name).ok()??.gid.as_raw()));
    String::from_utf8_lossy(&names).split_whitespace().filter_map(id_of).collect()
}

fn read_files(config: &Config, is_service_user: bool) -> Result<Vec<Problem>, Vec<Problem>> {
    let definitions = Definitions::read(&config.agent.services_dir);
    let mut warnings = skipped_certificates(config);
    if definitions.has_scripts() && config.agent.scripts == ScriptChecks::Off {
        let text = "service files have script checks, which are critical until you set agent.script_checks = \"files\"";
        warnings.push(Problem::in_section("agent", text.to_owned()));
    }
    let mut mistakes: Vec<Problem> = definitions.errors.into_iter().map(Problem::in_service_file).collect();
    let parts = [
        ("tls", read_identity(config).map(|()| None)),
        ("https", read_https_files(config)),
        ("http", read_default_token(config)),
    ];
    for (section, read) in parts {
        match read {
            Ok(warning) => warnings.extend(warning.map(|text| Problem::in_section(section, text))),
            Err(error) if may_be_readable_by_service(&error, is_service_user) => {
                warnings.push(Problem::in_section(section, format!("the files were not checked: {}", chain(&error))));
            }
            Err(error) => mistakes.push(Problem::in_section(section, chain(&error))),
        }
    }
    let collector_error = config.traces.as_ref().and_then(|traces| TraceCollector::new(traces).err());
    mistakes.extend(collector_error.map(|error| Problem::in_section("telemetry", chain(&error))));
    if mistakes.is_empty() { Ok(warnings) } else { Err(mistakes) }
}

fn skipped_certificates(config: &Config) -> Vec<Problem> {
    let https = &config.http.https.tls;
    let of_nodes = config.tls.files.iter().flat_map(|files| [&files.cert_file, &files.ca_file]);
    let of_clients = https.files.iter().map(|files| &files.cert_file).chain(&https.client_ca_file);
    let paths = of_nodes.map(|path| ("tls", path)).chain(of_clients.map(|path| ("https", path)));
    paths.filter_map(|(section, path)| Some(Problem::in_section(section, skipped_cert_warning(path)?))).collect()
}

/// Reads the certificates, keys and tokens with which this host proves itself to its cluster.
fn read_identity(config: &Config) -> Result<(), NodeError> {
    let data_dir = &config.storage.data_dir;
    let agent = AgentIdentity::load(data_dir).map_err(|error| NodeError::AgentIdentity { source: error.into() })?;
    if let Some(identity) = agent {
        return Ok(build::agent_tls(config, &identity).map(drop)?);
    }
    let member_name = storage::member_name(data_dir);
    ensure_same_name(config, member_name.as_deref())?;
    let is_member = member_name.is_some();
    let config = member_config(config.clone(), is_member)?;
    let transport = build::peer_transport(&config, is_member)?;
    // Without join tokens, a node also starts with files that its peers refuse, but it does not return to its cluster.
    if let Some(files) = transport.tls().and_then(PeerTls::file_config).filter(|_| !config.cluster.uses_init_or_join())
    {
        let name = (!config.cluster.peers.is_empty()).then_some(config.node.name.as_str());
        StagedTls::read(files, name, config.cert_usage()).map_err(TransportError::Tls)?;
    }
    if is_member {
        ca_setup::sealing_keys(&config)?;
    }
    read_join_token(&config, is_member).map(drop)
}

/// Returns a warning, if there is one.
fn read_https_files(config: &Config) -> Result<Option<String>, NodeError> {
    let tls = ApiServerTls::open(config.http.https.tls.clone(), None);
    let tls = tls.map_err(|source| NodeError::ClientTls { source })?;
    Ok(https_expiry_warning(&tls, Clock::start().wall().as_millis()))
}

/// Returns a warning, if there is one.
fn read_default_token(config: &Config) -> Result<Option<String>, NodeError> {
    let text = "the file of http.default_token_file contains quotes or spaces, which count as part of the token";
    let token = config.http.default_token()?;
    Ok(token.filter(|token| token.as_bytes().iter().any(|byte| b"\"' ".contains(byte))).map(|_| text.to_owned()))
}

/// Returns whether the error is about a file that the service may be able to read, although this process is not.
fn may_be_readable_by_service(error: &NodeError, is_service_user: bool) -> bool {
    let (path, source) = match error {
        NodeError::PeerTls(TransportError::Tls(TlsError::Read { path, source, .. }))
        | NodeError::ClientTls { source: TlsError::Read { path, source, .. } }
        | NodeError::ReadSealingKeys(SealingError::Read { path, source })
        | NodeError::ReadJoinToken { path, source: TokenFileError::Read(source) } => (path, source),
        NodeError::DefaultToken(error) => (&error.path, &error.source),
        _ => return false,
    };
    path.starts_with(SYSTEMD_CREDENTIALS_DIR) || (!is_service_user && source.kind() == io::ErrorKind::PermissionDenied)
}
