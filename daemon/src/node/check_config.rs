//! Reads the files that the configuration names, for `--check-config`. It calls the functions of a start.

use super::build::{self, TransportError};
use super::check_host::{host_mistakes, is_in_unit_directory};
use super::{NodeError, TokenFileError, TraceCollector, ca_setup, ensure_same_name, member_config, read_join_token};
use crate::checks::{Definitions, ScriptChecks};
use crate::cluster::agent_entry::AgentIdentity;
use crate::cluster::ca::SealingError;
use crate::cluster::identity::{https_expiry_warning, is_systemd_credential};
use crate::config::{Config, Problem, StartCheck};
use konsul_replication::clock::Clock;
use konsul_replication::storage;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{ApiServerTls, PeerTls, StagedTls, TlsError, skipped_cert_warning};
use rustix::fs::{FlockOperation, flock};
use rustix::process::geteuid;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns the warnings, or all mistakes if there are any.
pub fn check_files(config: &Config) -> Result<Vec<Problem>, Vec<Problem>> {
    // `Some` if konsulctl asks whether the service would start, and `None` for a plain `--check-config`.
    let start = StartCheck::from_environment();
    let definitions = Definitions::read(&config.agent.services_dir);
    let mut warnings = skipped_certificates(config);
    if definitions.has_scripts() && config.agent.scripts == ScriptChecks::Off {
        let text = "service files have script checks, which are critical until you set agent.script_checks = \"files\"";
        warnings.push(Problem::in_section("agent", text.to_owned()));
    }
    warnings.extend(definitions.skipped_files().map(|text| Problem::in_section("agent", text)));
    let mut mistakes = Vec::new();
    // A start check ignores mistakes in service files, because a node also starts with them.
    if start.is_none() {
        mistakes.extend(definitions.errors.into_iter().map(Problem::in_service_file));
    }
    if start == Some(StartCheck::Restart) && !is_data_dir_in_use(config, start) {
        let dir = config.storage.data_dir.display();
        let text = format!("storage.data_dir is {dir}, which is not the directory that the node uses now");
        mistakes.push(Problem::in_section("storage", text));
    }
    if start.is_some() {
        mistakes.extend(host_mistakes(config));
    }
    let file_checks = [
        ("tls", read_identity(config).map(|()| None)),
        ("https", read_https_files(config)),
        ("http", read_default_token(config)),
    ];
    for (section, result) in file_checks {
        match result {
            Ok(warning) => warnings.extend(warning.map(|text| Problem::in_section(section, text))),
            Err(error) if may_differ_for_service(&error, config, start) => {
                warnings.push(Problem::in_section(section, format!("the files were not checked: {}", chain(&error))));
            }
            Err(error) => mistakes.push(Problem::in_section(section, chain(&error))),
        }
    }
    if let Some(traces) = &config.traces
        && let Err(error) = TraceCollector::new(traces)
    {
        mistakes.push(Problem::in_section("telemetry", chain(&error)));
    }
    if mistakes.is_empty() { Ok(warnings) } else { Err(mistakes) }
}

fn skipped_certificates(config: &Config) -> Vec<Problem> {
    let https = &config.http.https.tls;
    let mut files = Vec::new();
    if let Some(tls) = &config.tls.files {
        files.extend([("tls", &tls.cert_file), ("tls", &tls.ca_file)]);
    }
    if let Some(server) = &https.files {
        files.push(("https", &server.cert_file));
    }
    if let Some(client_ca_file) = &https.client_ca_file {
        files.push(("https", client_ca_file));
    }
    let mut warnings = Vec::new();
    for (section, path) in files {
        if let Some(text) = skipped_cert_warning(path) {
            warnings.push(Problem::in_section(section, text));
        }
    }
    warnings
}

/// Reads the certificates, keys and tokens with which this host proves itself to its cluster.
fn read_identity(config: &Config) -> Result<(), NodeError> {
    let data_dir = &config.storage.data_dir;
    let agent = AgentIdentity::load(data_dir).map_err(NodeError::agent_identity)?;
    if let Some(identity) = agent {
        return Ok(build::agent_tls(config, &identity).map(drop)?);
    }
    let member_name = storage::member_name(data_dir);
    ensure_same_name(config, member_name.as_deref())?;
    let is_member = member_name.is_some();
    let config = member_config(config.clone(), is_member)?;
    let transport = build::peer_transport(&config, is_member)?;
    // Without join tokens, a node also starts with files that its peers refuse, but it does not return to its cluster.
    if !config.cluster.uses_init_or_join()
        && let Some(files) = transport.tls().and_then(PeerTls::file_config)
    {
        let name = if config.cluster.peers.is_empty() { None } else { Some(config.node.name.as_str()) };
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
    let Some(token) = config.http.default_token()? else { return Ok(None) };
    let has_quote_or_space = token.as_bytes().iter().any(|byte| b"\"' ".contains(byte));
    Ok(has_quote_or_space.then(|| text.to_owned()))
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
    let (path, source) = match error {
        NodeError::PeerTls(_) if config.tls.files.iter().any(|files| is_unavailable_credential(&files.cert_file)) => {
            return true;
        }
        NodeError::PeerTls(TransportError::Tls(TlsError::Read { path, source, .. }))
        | NodeError::ClientTls { source: TlsError::Read { path, source, .. } }
        | NodeError::ReadSealingKeys(SealingError::Read { path, source })
        | NodeError::ReadJoinToken { path, source: TokenFileError::Read(source) } => (path, source),
        NodeError::AccessDataDir { data_dir, source } => (data_dir, source),
        NodeError::DefaultToken(error) => (&error.path, &error.source),
        _ => return false,
    };
    is_unavailable_credential(path)
        || (source.kind() == ErrorKind::PermissionDenied && may_service_have_access(path, config, start))
}

/// Outside of a service, a credential is missing, or is the copy from the last start.
fn is_unavailable_credential(path: &Path) -> bool {
    is_systemd_credential(path) && std::env::var_os("CREDENTIALS_DIRECTORY").is_none()
}

/// A start check has the user of the service. But only a real start gives that user a state directory of systemd that belongs to another.
fn may_service_have_access(path: &Path, config: &Config, start: Option<StartCheck>) -> bool {
    let is_owner = std::fs::metadata(&config.storage.data_dir).is_ok_and(|dir| dir.uid() == geteuid().as_raw());
    !is_owner && (start.is_none() || is_in_unit_directory(path))
}
