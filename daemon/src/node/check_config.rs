//! Reads the files that the configuration names, for `--check-config`. It calls the functions of a start.

use super::build::{self, TransportError};
use super::check_host::{host_mistakes, is_in_unit_directory};
use super::{NodeError, TokenFileError, TraceCollector, ca_setup, ensure_same_name, member_config, read_join_token};
use crate::checks::{Definitions, ScriptChecks};
use crate::clock::Clock;
use crate::cluster::agent_entry::AgentIdentity;
use crate::cluster::ca::SealingError;
use crate::cluster::identity::{https_expiry_warning, is_systemd_credential};
use crate::config::{Config, Problem, StartCheck};
use crate::storage;
use crate::telemetry::chain;
use crate::tls::{ApiServerTls, PeerTls, StagedTls, TlsError, skipped_cert_warning};
use rustix::fs::{FlockOperation, flock};
use rustix::process::geteuid;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns the warnings, or all mistakes if there are any.
pub fn check_files(config: &Config) -> Result<Vec<Problem>, Vec<Problem>> {
    let start = StartCheck::from_environment();
    let definitions = Definitions::read(&config.agent.services_dir);
    let mut warnings = skipped_certificates(config);
    if definitions.has_scripts() && config.agent.scripts == ScriptChecks::Off {
        let text = "service files have script checks, which are critical until you set agent.script_checks = \"files\"";
        warnings.push(Problem::in_section("agent", text.to_owned()));
    }
    // A node also starts with mistakes in its service files.
    let errors = definitions.errors.into_iter().filter(|_| start.is_none());
    let mut mistakes: Vec<Problem> = errors.map(Problem::in_service_file).collect();
    if start == Some(StartCheck::Restart) && !is_data_dir_in_use(config, start) {
        let dir = config.storage.data_dir.display();
        let text = format!("storage.data_dir is {dir}, which is not the directory that the node uses now");
        mistakes.push(Problem::in_section("storage", text));
    }
    if start.is_some() {
        mistakes.extend(host_mistakes(config));
    }
    let parts = [
        ("tls", read_identity(config).map(|()| None)),
        ("https", read_https_files(config)),
        ("http", read_default_token(config)),
    ];
    for (section, read) in parts {
        match read {
            Ok(warning) => warnings.extend(warning.map(|text| Problem::in_section(section, text))),
            Err(error) if may_differ_for_service(&error, config, start) => {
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

/// Returns whether a process holds the lock of the data directory. With another directory, the host would start as a new one.
fn is_data_dir_in_use(config: &Config, start: Option<StartCheck>) -> bool {
    let path = config.storage.data_dir.join("LOCK");
    match File::open(&path) {
        Ok(file) => flock(file, FlockOperation::NonBlockingLockShared).is_err(),
        Err(error) => error.kind() == ErrorKind::PermissionDenied && may_service_have_access(&path, config, start),
    }
}

/// Returns whether the error is about files that the service may be able to use, although this process is not.
fn may_differ_for_service(error: &NodeError, config: &Config, start: Option<StartCheck>) -> bool {
    // Outside of a service, a credential is missing, or is the copy from the last start.
    let is_credential =
        |path: &Path| is_systemd_credential(path) && std::env::var_os("CREDENTIALS_DIRECTORY").is_none();
    let (path, source) = match error {
        NodeError::PeerTls(_) if config.tls.files.iter().any(|files| is_credential(&files.cert_file)) => return true,
        NodeError::PeerTls(TransportError::Tls(TlsError::Read { path, source, .. }))
        | NodeError::ClientTls { source: TlsError::Read { path, source, .. } }
        | NodeError::ReadSealingKeys(SealingError::Read { path, source })
        | NodeError::ReadJoinToken { path, source: TokenFileError::Read(source) } => (path, source),
        NodeError::AccessDataDir { data_dir, source } => (data_dir, source),
        NodeError::DefaultToken(error) => (&error.path, &error.source),
        _ => return false,
    };
    is_credential(path)
        || (source.kind() == ErrorKind::PermissionDenied && may_service_have_access(path, config, start))
}

/// A start check has the user of the service. But only a real start gives that user a state directory of systemd that belongs to another.
fn may_service_have_access(path: &Path, config: &Config, start: Option<StartCheck>) -> bool {
    let is_owner = std::fs::metadata(&config.storage.data_dir).is_ok_and(|dir| dir.uid() == geteuid().as_raw());
    !is_owner && (start.is_none() || is_in_unit_directory(path))
}
