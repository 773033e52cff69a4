//! Reads the files that the configuration names as a start would, for `--check-config`.

use super::{Config, Problem, TlsMode};
use crate::checks::{Definitions, ScriptChecks};
use crate::tls::{ApiServerTls, StagedTls, TlsError, skipped_cert_warning};
use konsul_api::error::chain;
use std::io::ErrorKind;

/// The directory in which systemd provides credentials, but only to the running service.
const SYSTEMD_CREDENTIALS_DIR: &str = "/run/credentials";

/// Returns the warnings, or all mistakes if there are any.
pub(super) fn validate_referenced_files(config: &Config) -> Result<Vec<Problem>, Vec<Problem>> {
    let definitions = Definitions::read_as_daemon_user(&config.agent.services_dir, &config.storage.data_dir);
    let mut warnings = certificate_problems(config);
    if definitions.has_scripts() && config.agent.scripts == ScriptChecks::Off {
        let text = "service files have script checks, which are critical until you set agent.script_checks = \"files\"";
        warnings.push(Problem::in_section("agent", text.to_owned()));
    }
    let mut mistakes: Vec<Problem> = definitions.errors.into_iter().map(Problem::in_service_file).collect();
    for (section, error) in [("tls", peer_tls_error(config)), ("https", client_tls_error(config))] {
        match error {
            None => {}
            Some(error) if may_be_readable_by_daemon(&error) => {
                warnings.push(Problem::in_section(section, format!("the files were not checked: {}", chain(&error))));
            }
            Some(error) => mistakes.push(Problem::in_section(section, chain(&error))),
        }
    }
    match config.http.default_token() {
        Ok(Some(token)) if token.as_bytes().iter().any(|byte| b"\"' ".contains(byte)) => {
            let text =
                "the file of http.default_token_file contains quotes or spaces, which count as part of the token";
            warnings.push(Problem::in_section("http", text.to_owned()));
        }
        Ok(_) => {}
        Err(error) => {
            let list = if error.source.kind() == ErrorKind::PermissionDenied { &mut warnings } else { &mut mistakes };
            list.push(Problem::in_section("http", chain(&error)));
        }
    }
    if mistakes.is_empty() { Ok(warnings) } else { Err(mistakes) }
}

fn certificate_problems(config: &Config) -> Vec<Problem> {
    let https = &config.http.https.tls;
    let of_nodes = config.tls.files.iter().flat_map(|files| [&files.cert_file, &files.ca_file]);
    let of_clients = https.files.iter().map(|files| &files.cert_file).chain(&https.client_ca_file);
    let paths = of_nodes.map(|path| ("tls", path)).chain(of_clients.map(|path| ("https", path)));
    paths.filter_map(|(section, path)| Some(Problem::in_section(section, skipped_cert_warning(path)?))).collect()
}

fn peer_tls_error(config: &Config) -> Option<TlsError> {
    let is_used = config.tls.mode != TlsMode::Off;
    let files = config.tls.files.clone().filter(|_| is_used)?;
    StagedTls::read(files, Some(&config.node.name), config.cert_usage()).err()
}

fn client_tls_error(config: &Config) -> Option<TlsError> {
    let https = &config.http.https;
    let is_served = !https.listen.is_empty() || !https.issuer_listen.is_empty();
    is_served.then(|| ApiServerTls::open(https.tls.clone(), None).err()).flatten()
}

/// Returns whether the service may be able to read a file that this process cannot read.
fn may_be_readable_by_daemon(error: &TlsError) -> bool {
    matches!(error, TlsError::Read { path, source, .. }
        if source.kind() == ErrorKind::PermissionDenied || path.starts_with(SYSTEMD_CREDENTIALS_DIR))
}
