//! The access token of every request. It comes from the environment or a file, never from an argument: every user of a host can read the
//! arguments of a process.

use super::{profile, server::ServerAddress};
use crate::{client::tls, exit::usage_error, file};
use hyper::header::HeaderValue;
use konsul_api::{headers::ADMINISTRATOR_SCHEME, sync::lock};
use std::{
    path::PathBuf,
    sync::{Mutex, OnceLock},
};

const TOKEN_VARIABLES: [&str; 2] = ["KONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN"];
const TOKEN_FILE_VARIABLES: [&str; 2] = ["KONSUL_HTTP_TOKEN_FILE", "CONSUL_HTTP_TOKEN_FILE"];

static CACHED_TOKEN: OnceLock<Result<Option<HeaderValue>, String>> = OnceLock::new();
/// The file that may have a newer token, and the token that was taken from it.
static REPLACEMENT_PATH: OnceLock<PathBuf> = OnceLock::new();
static REPLACEMENT: Mutex<Option<HeaderValue>> = Mutex::new(None);

/// Returns the token, or `None` if none is configured.
pub(crate) fn token() -> Result<Option<HeaderValue>, String> {
    match lock(&REPLACEMENT).clone() {
        Some(replacement) => Ok(Some(replacement)),
        None => CACHED_TOKEN.get_or_init(load_token).clone(),
    }
}

/// Returns the token for a request to this server. That of a profile is only for the servers of the profile.
pub(super) fn token_for(server: &ServerAddress) -> Option<HeaderValue> {
    let is_of_environment =
        [TOKEN_VARIABLES, TOKEN_FILE_VARIABLES].iter().any(|names| tls::first_set_variable(names).is_some());
    let is_for_others = !is_of_environment && profile::active().is_some() && !server.is_in_profile();
    if is_for_others { None } else { token().ok().flatten() }
}

/// Names the file in which [`reread`] looks for a newer token.
pub(crate) fn allow_replacement(path: PathBuf) {
    REPLACEMENT_PATH.get_or_init(|| path);
}

/// Switches to the token in the replacement file, if that is a valid token other than the present one. Returns whether it has switched.
/// Callers do this only when the present token has failed, so that a wrong file does not replace a working token.
pub(crate) fn reread() -> bool {
    let Some(text) = REPLACEMENT_PATH.get().and_then(|path| file::read_any_encoding(path).ok()) else { return false };
    let Ok(mut found) = HeaderValue::from_str(text.trim()) else { return false };
    if found.is_empty() || token().ok().flatten().as_ref() == Some(&found) {
        return false;
    }
    found.set_sensitive(true);
    *lock(&REPLACEMENT) = Some(found);
    true
}

/// Names the source of the token, for errors.
pub(super) fn describe_token() -> String {
    match (tls::first_set_variable(&TOKEN_VARIABLES), tls::first_set_variable(&TOKEN_FILE_VARIABLES)) {
        (Some((name, _)), _) => format!("the token of {name}"),
        (None, Some((name, path))) => format!("the token in {path} ({name})"),
        (None, None) => match profile::active() {
            Some(profile) => format!("the token in {}", profile.path.display()),
            None => "the token".to_owned(),
        },
    }
}

fn load_token() -> Result<Option<HeaderValue>, String> {
    let (name, token) = if let Some(given) = tls::first_set_variable(&TOKEN_VARIABLES) {
        given
    } else if let Some((name, path)) = tls::first_set_variable(&TOKEN_FILE_VARIABLES) {
        let text = file::read_any_encoding(path.as_ref()).map_err(|error| format!("{name}: read {path}: {error}"))?;
        (name, text)
    } else if let Some(profile) = profile::active().filter(|profile| !profile.content.token.is_empty()) {
        (profile::USUAL_PATH, profile.content.token.clone())
    } else {
        return Ok(None);
    };
    let wrong = |_| format!("{name} does not contain a valid token");
    let mut token = HeaderValue::from_str(token.trim()).map_err(wrong)?;
    token.set_sensitive(true);
    Ok(Some(token))
}

/// Returns the header that names the person who has run this program with `sudo`. Only the admin socket accepts it, and only from root.
pub(crate) fn sudo_user() -> Option<HeaderValue> {
    let user = std::env::var("SUDO_USER").ok().filter(|user| user != "root")?;
    HeaderValue::from_bytes(format!("{ADMINISTRATOR_SCHEME} {user}").as_bytes()).ok()
}

/// Returns the token in a file that the command line names, for another cluster; `-` reads stdin.
pub(crate) fn read_token_file(path: &str) -> anyhow::Result<HeaderValue> {
    let token = HeaderValue::from_str(file::read_text(path)?.trim());
    token.map_err(|_| usage_error(format!("{path} does not contain a valid token")))
}
