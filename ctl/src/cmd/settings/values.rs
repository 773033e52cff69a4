//! Reads the values of `konsulctl settings set`. A secret is never an argument, because every user of the host can read command lines.

use crate::{
    backup::destination::bucket::keys_in_file, backup_conf::recipients_in, exit::usage_error, file, output::Output,
    terminal::prompt,
};
use anyhow::Context as _;
use konsul_api::settings::{self, BACKUP_CREDENTIALS, BACKUP_RECIPIENT, BACKUP_TO, SettingValues};
use std::{
    io::{self, IsTerminal as _},
    path::Path,
};

/// Parses arguments of the form `NAME=VALUE`, `NAME=-` and `NAME=@FILE`.
pub(super) fn read(arguments: &[String], output: Output) -> anyhow::Result<SettingValues> {
    // Every argument is checked before the first question.
    let assignments: Vec<(&str, &str)> =
        arguments.iter().map(|argument| split(argument)).collect::<anyhow::Result<_>>()?;
    let mut values = SettingValues::new();
    for (name, given) in assignments {
        let value = match given.strip_prefix('@') {
            Some(path) => read_file(name, Path::new(path))?,
            None if given == "-" => read_input(name, output)?,
            None => given.to_owned(),
        };
        if let Some(why) = settings::invalid_reason(name, &value) {
            return Err(usage_error(why));
        }
        let value = if name == BACKUP_TO { settings::normalized_destination(&value) } else { value };
        if values.insert(name.to_owned(), value).is_some() {
            return Err(usage_error(format!("{name} is given twice")));
        }
    }
    Ok(values)
}

fn split(argument: &str) -> anyhow::Result<(&str, &str)> {
    let (name, value) = argument.split_once('=').ok_or_else(|| usage_error("write each setting as NAME=VALUE"))?;
    if let Some(why) = settings::unknown_name_reason(name) {
        return Err(usage_error(why));
    }
    if value == "-" || value.starts_with('@') {
        return Ok((name, value));
    }
    if settings::is_secret(name, value) && !value.is_empty() {
        return Err(usage_error(format!(
            "{name} is a secret, and other users can read arguments; write {name}=- to enter it, or {name}=@FILE"
        )));
    }
    match settings::invalid_reason(name, value) {
        Some(why) => Err(usage_error(why)),
        None => Ok((name, value)),
    }
}

fn read_file(name: &str, path: &Path) -> anyhow::Result<String> {
    let text = file::read_any_encoding(path).with_context(|| format!("read {name} from {}", path.display()))?;
    Ok(match name {
        BACKUP_CREDENTIALS => keys_in_file(&text, "default").unwrap_or_else(|| text.trim().to_owned()),
        BACKUP_RECIPIENT => recipients_in(&text).join(","),
        _ => text.trim().to_owned(),
    })
}

fn read_input(name: &str, output: Output) -> anyhow::Result<String> {
    if !io::stdin().is_terminal() {
        let mut line = String::new();
        io::stdin().read_line(&mut line).with_context(|| format!("read {name} from standard input"))?;
        if line.trim().is_empty() {
            return Err(usage_error(format!("standard input has no line for {name}")));
        }
        return Ok(line.trim().to_owned());
    }
    if name != BACKUP_CREDENTIALS {
        return prompt::read_hidden_line(&format!("{name}: "), output);
    }
    let key_id = prompt::read_line("Access key id: ", output)?;
    Ok(format!("{}:{}", key_id.trim(), prompt::read_hidden_line("Secret access key: ", output)?))
}
