//! The credentials file that all S3 programs read, used if the environment has no keys.

use super::variables::{BucketEnvironment, SERVICE_CREDENTIALS_FILE};
use crate::file::read_any_encoding;
use anyhow::Context as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use rustix::fs::{Access, access};
use std::{collections::BTreeMap, env, io, path::PathBuf};

/// Returns the file with the keys. That of the services comes first for their bucket, and last for others.
fn find_credentials_file(variables: &BucketEnvironment) -> Option<PathBuf> {
    let of_services =
        Some(PathBuf::from(SERVICE_CREDENTIALS_FILE)).filter(|path| access(path, Access::READ_OK).is_ok());
    let of_user = variables.get("HOME").map(|home| PathBuf::from(home).join(".aws/credentials"));
    let of_user = of_user.filter(|path| of_services.is_none() || (path.exists() && !variables.is_backup_conf_bucket()));
    variables.get("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or(of_user).or(of_services)
}

/// Returns the user's file if it has the profile that the environment names. That choice precedes the keys of the services.
fn user_file_with_profile() -> Option<PathBuf> {
    let profile = env::var("AWS_PROFILE").ok().filter(|_| env::var_os("AWS_ACCESS_KEY_ID").is_none())?;
    let in_home = || Some(PathBuf::from(env::var_os("HOME")?).join(".aws/credentials"));
    let path = env::var_os("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or_else(in_home)?;
    read_any_encoding(&path).is_ok_and(|text| !parse_ini_section(&text, &profile).is_empty()).then_some(path)
}

/// Adds the keys of the file to the builder, unless it already has some.
pub(super) fn add_access_keys(
    builder: AmazonS3Builder,
    variables: &BucketEnvironment,
) -> anyhow::Result<AmazonS3Builder> {
    let Some(path) = user_file_with_profile()
        .or_else(|| find_credentials_file(variables).filter(|_| variables.get("AWS_ACCESS_KEY_ID").is_none()))
    else {
        return Ok(builder);
    };
    let text = match read_any_encoding(&path) {
        Ok(text) => text,
        // Without the file, the host has a role, or the store's error reports what is missing.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(builder),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let profile = variables.get("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let keys = parse_ini_section(&text, &profile);
    let wanted =
        |name: &str| keys.get(name).with_context(|| format!("{} has no {name} in [{profile}]", path.display()));
    let builder = builder
        .with_access_key_id(*wanted("aws_access_key_id")?)
        .with_secret_access_key(*wanted("aws_secret_access_key")?);
    let builder = match keys.get("aws_session_token") {
        Some(token) => builder.with_token(*token),
        None => builder,
    };
    Ok(match keys.get("region") {
        Some(region) if builder.get_config_value(&AmazonS3ConfigKey::Region).is_none() => builder.with_region(*region),
        Some(_) | None => builder,
    })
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
