//! The credentials file that all S3 programs read, used if the environment has no keys.

use super::BucketAddress;
use super::variables::{BucketEnvironment, SERVICE_CREDENTIALS_FILE};
use crate::backup_conf::BackupConf;
use crate::file::read_any_encoding;
use anyhow::Context as _;
use konsul_api::settings::{BACKUP_CREDENTIALS, BACKUP_REGION, SettingValues};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use rustix::fs::{Access, access};
use std::{collections::BTreeMap, env, io, path::PathBuf};

/// Returns the file with the keys. `AWS_SHARED_CREDENTIALS_FILE` comes first. If the file of the backup services is readable, it is used
/// for their bucket, and for any bucket if the user has no file. In all other cases, the user's file is used.
fn find_credentials_file(variables: &BucketEnvironment) -> Option<PathBuf> {
    if let Some(named) = variables.get("AWS_SHARED_CREDENTIALS_FILE") {
        return Some(PathBuf::from(named));
    }
    let user_file = variables.get("HOME").map(|home| PathBuf::from(home).join(".aws/credentials"));
    if access(SERVICE_CREDENTIALS_FILE, Access::READ_OK).is_err() {
        return user_file;
    }
    if let Some(user_file) = user_file
        && user_file.exists()
        && !variables.is_backup_conf_bucket()
    {
        return Some(user_file);
    }
    Some(PathBuf::from(SERVICE_CREDENTIALS_FILE))
}

/// Returns the user's credentials file if it has the profile in `AWS_PROFILE`, unless the environment itself contains keys.
fn user_file_with_profile() -> Option<PathBuf> {
    if env::var_os("AWS_ACCESS_KEY_ID").is_some() {
        return None;
    }
    let profile = env::var("AWS_PROFILE").ok()?;
    let path = match env::var_os("AWS_SHARED_CREDENTIALS_FILE") {
        Some(named) => PathBuf::from(named),
        None => PathBuf::from(env::var_os("HOME")?).join(".aws/credentials"),
    };
    let text = read_any_encoding(&path).ok()?;
    if parse_ini_section(&text, &profile).is_empty() { None } else { Some(path) }
}

/// Returns the file to take the keys from. The user's file with the named profile comes first. Otherwise the result is `None` if the
/// variables contain the keys, or if there is no file.
fn choose_credentials_file(variables: &BucketEnvironment) -> Option<PathBuf> {
    // The profile of a service comes from a file, which does not override stored keys.
    if !BackupConf::is_service()
        && let Some(user_file) = user_file_with_profile()
    {
        return Some(user_file);
    }
    if variables.get("AWS_ACCESS_KEY_ID").is_some() {
        return None;
    }
    find_credentials_file(variables)
}

/// Adds the keys of the credentials file to the builder, and its region unless the builder already has one.
pub(super) fn add_access_keys(
    builder: AmazonS3Builder,
    variables: &BucketEnvironment,
) -> anyhow::Result<AmazonS3Builder> {
    let Some(path) = choose_credentials_file(variables) else { return Ok(builder) };
    let text = match read_any_encoding(&path) {
        Ok(text) => text,
        // Without the file, the host has a role, or the store's error reports what is missing.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(builder),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let profile = variables.get("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let keys = parse_ini_section(&text, &profile);
    let required =
        |name: &str| keys.get(name).with_context(|| format!("{} has no {name} in [{profile}]", path.display()));
    let mut builder = builder
        .with_access_key_id(*required("aws_access_key_id")?)
        .with_secret_access_key(*required("aws_secret_access_key")?);
    if let Some(token) = keys.get("aws_session_token") {
        builder = builder.with_token(*token);
    }
    if let Some(region) = keys.get("region")
        && builder.get_config_value(&AmazonS3ConfigKey::Region).is_none()
    {
        builder = builder.with_region(*region);
    }
    Ok(builder)
}

/// Returns the permanent keys of a profile as `KEY_ID:SECRET`.
pub(crate) fn keys_in_file(text: &str, profile: &str) -> Option<String> {
    let keys = parse_ini_section(text, profile);
    if keys.contains_key("aws_session_token") {
        return None;
    }
    Some(format!("{}:{}", keys.get("aws_access_key_id")?, keys.get("aws_secret_access_key")?))
}

/// Adds the keys and the region of the services' file to settings that lack them. Temporary keys stay in the file, where another program
/// renews them.
pub(crate) fn add_keys_of_service_file(address: &BucketAddress, values: &mut SettingValues) -> anyhow::Result<()> {
    let variables = BucketEnvironment::for_bucket(&address.bucket);
    let Some(path) = choose_credentials_file(&variables).filter(|path| path.exists()) else { return Ok(()) };
    let text = read_any_encoding(&path).with_context(|| format!("read {}", path.display()))?;
    let profile = variables.get("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let Some(keys) = keys_in_file(&text, &profile) else { return Ok(()) };
    values.insert(BACKUP_CREDENTIALS.to_owned(), keys);
    if let Some(region) = parse_ini_section(&text, &profile).get("region") {
        values.entry(BACKUP_REGION.to_owned()).or_insert_with(|| (*region).to_owned());
    }
    Ok(())
}

/// Returns the names and values of one section. Like AWS's SDK for Go, it removes quotes and trailing comments, which AWS's command
/// line keeps in the value.
pub(super) fn parse_ini_section<'a>(text: &'a str, wanted: &str) -> BTreeMap<&'a str, &'a str> {
    let mut is_wanted = false;
    let mut found = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        if let Some(name) = without_comment(line).strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            is_wanted = name.trim() == wanted;
        } else if is_wanted
            && !line.starts_with(['#', ';'])
            && let Some((name, value)) = line.split_once('=')
        {
            found.insert(name.trim(), without_quotes(without_comment(value.trim())));
        }
    }
    found
}

/// A trailing comment begins after a space, because the secret keys of some stores contain `#` or `;`.
fn without_comment(text: &str) -> &str {
    let mut heads = text.match_indices(['#', ';']).map(|(at, _)| &text[..at]);
    heads.find(|head| head.ends_with(char::is_whitespace)).unwrap_or(text).trim_end()
}

fn without_quotes(value: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::parse_ini_section;

    #[test]
    fn parsing_an_ini_section_ignores_comments_and_other_sections() {
        let text = "[default]\naws_access_key_id = A1\n# aws_secret_access_key = no\naws_secret_access_key=S=1\n\n\
                    [ other ]\naws_access_key_id=A2\n";
        let keys = parse_ini_section(text, "default");
        assert_eq!((keys["aws_access_key_id"], keys["aws_secret_access_key"], keys.len()), ("A1", "S=1", 2));
        assert_eq!(parse_ini_section(text, "other")["aws_access_key_id"], "A2");
        assert!(parse_ini_section(text, "nobody").is_empty());
    }

    #[test]
    fn quotes_and_trailing_comments_are_not_part_of_a_value() {
        let table = [
            ("\"S1\"", "S1"),
            ("'S1' # rotated in May", "S1"),
            ("S1\t; old", "S1"),
            ("S#1;2", "S#1;2"),
            ("#S1", "#S1"),
            ("\"S1'", "\"S1'"),
            ("\"", "\""),
        ];
        for (written, value) in table {
            let text = format!("[default] # backups\nkey = {written}\n");
            assert_eq!(parse_ini_section(&text, "default")["key"], value, "{written}");
        }
    }
}
