//! The file with which a person reaches a cluster from another computer: the addresses of the servers, their CA, and a token.
//!
//! It applies as a whole, and only in place of the default address. Its token is therefore never sent to another server.

use crate::{exit::usage_error, file};
use serde::{Deserialize, Serialize};
use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// The usual path, for messages.
pub(crate) const USUAL_PATH: &str = "~/.config/konsul/config.toml";
const FILE_BYTES_MAX: u64 = 1 << 20;

static ACTIVE: OnceLock<ActiveProfile> = OnceLock::new();

/// The content of the file. It has no `Debug`, because of the token.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Profile {
    pub(crate) servers: Vec<String>,
    #[serde(default)]
    pub(crate) token: String,
    /// PEM. Without it, the CAs of the system are trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<String>,
}

/// The profile that this process uses.
pub(super) struct ActiveProfile {
    pub(super) path: PathBuf,
    pub(super) content: Profile,
}

pub(super) fn active() -> Option<&'static ActiveProfile> {
    ACTIVE.get()
}

/// Reads this user's profile, and uses it from now on. Returns `None` if the user has no profile.
pub(super) fn activate() -> anyhow::Result<Option<&'static ActiveProfile>> {
    let Some(path) = path() else { return Ok(None) };
    let read = read(&path).map_err(|why| usage_error(format!("{}: {why}", path.display())))?;
    Ok(read.map(|profile| ACTIVE.get_or_init(|| profile)))
}

fn path() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let config_dir = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(config_dir.join("konsul/config.toml"))
}

fn read(path: &Path) -> Result<Option<ActiveProfile>, String> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        // A service, or a command after `su`, may have a home directory that it cannot enter.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err("a profile is a file of at most 1 MiB".to_owned());
    }
    let text = file::read_any_encoding(path).map_err(|error| error.to_string())?;
    let content: Profile = toml::from_str(&text).map_err(|error| {
        // The whole error quotes the line, which may have the token.
        let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
        format!("line {line} is not valid; `konsulctl acl token create --profile` prints a profile with servers, token and ca")
    })?;
    if !content.token.is_empty() && metadata.permissions().mode() & 0o077 != 0 {
        return Err(format!("other users may read its token; run: chmod 600 {}", path.display()));
    }
    if content.servers.is_empty() {
        return Err("it names no server".to_owned());
    }
    Ok(Some(ActiveProfile { path: path.to_owned(), content }))
}

impl Profile {
    pub(crate) fn to_toml(&self) -> String {
        let quoted = |text: &str| toml::Value::from(text).to_string();
        let servers: Vec<String> = self.servers.iter().map(|server| quoted(server)).collect();
        let mut text = format!(
            "# A profile for konsulctl. Save it as {USUAL_PATH}, with the mode 0600.\nservers = [{}]\ntoken = {}",
            servers.join(", "),
            quoted(&self.token)
        );
        if let Some(ca) = &self.ca {
            text.push_str(&format!("\nca = {}", quoted(&format!("{ca}\n"))));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_text(text: &str, mode: u32) -> Result<Option<ActiveProfile>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
        read(file.path())
    }

    #[test]
    fn a_printed_profile_is_read_back() {
        let servers = vec!["https://n1:8501".to_owned(), "https://[fd00::2]:8501".to_owned()];
        let profile = Profile { servers, token: "secret".to_owned(), ca: Some("-----BEGIN\nx".to_owned()) };
        let found = read_text(&profile.to_toml(), 0o600).unwrap().unwrap();
        assert_eq!(found.content.servers, profile.servers);
        assert_eq!([found.content.token, found.content.ca.unwrap()], ["secret", "-----BEGIN\nx\n"]);
    }

    #[test]
    fn a_wrong_or_readable_profile_is_refused_without_showing_its_token() {
        for (text, mode, expected) in [
            ("servers = [\"n1\"]\ntoken = \"secret\"", 0o644, "chmod 600"),
            ("servers = [\"n1\"]\ntoken = secret", 0o600, "line 2 is not valid"),
            ("servers = [\"n1\"]\ntokn = \"secret\"", 0o600, "line 2 is not valid"),
            ("servers = []", 0o600, "no server"),
            ("", 0o600, "line 1 is not valid"),
        ] {
            let why = read_text(text, mode).err().unwrap();
            assert!(why.contains(expected) && !why.contains("secret"), "{text}: {why}");
        }
    }
}
