//! Finds and reads the configuration of Consul on this host: the command line of its agent, and the files that it names.

use super::process;
use crate::{
    exit::usage_error,
    file,
    format::hcl::{self, Fields, Format, Value},
};
use anyhow::anyhow;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Flags whose setting does not simply have underscores in place of the dashes.
const SETTING_BY_FLAG: [(&str, &str); 13] = [
    ("advertise", "advertise_addr"),
    ("advertise-wan", "advertise_addr_wan"),
    ("bind", "bind_addr"),
    ("client", "client_addr"),
    ("dc", "datacenter"),
    ("join", "start_join"),
    ("join-wan", "start_join_wan"),
    ("node", "node_name"),
    ("recursor", "recursors"),
    ("rejoin", "rejoin_after_leave"),
    ("serf-lan-bind", "serf_lan"),
    ("serf-wan-bind", "serf_wan"),
    ("syslog", "enable_syslog"),
];
/// The names of a setting for HTTPS in the versions of Consul, the one that takes precedence first.
const TLS_SETTING_PREFIXES: [&str; 3] = ["tls.https.", "tls.defaults.", ""];
pub(crate) const COMMAND_LINE_ORIGIN: &str = "the command line";
/// The files that the move adds to Consul's configuration for one start. Their names sort first and last.
pub(crate) const TEMPORARY_CONFIG_FILES: [&str; 2] = ["!konsul-migrate.hcl", "~konsul-migrate.hcl"];

/// A file, or the flags of an agent.
#[derive(Debug)]
pub(crate) struct ConfigSource {
    pub(crate) origin: String,
    /// An error becomes a verdict, so that one file does not hide the others.
    pub(crate) settings: anyhow::Result<Fields>,
}

/// Reads the files and directories that the user names.
pub(crate) fn read_paths(paths: &[PathBuf]) -> anyhow::Result<Vec<ConfigSource>> {
    if let Some(missing) = paths.iter().find(|path| matches!(path.try_exists(), Ok(false))) {
        return Err(usage_error(format!("{} does not exist", missing.display())));
    }
    Ok(paths.iter().flat_map(|path| read_file_or_dir(path, path, FileSelection::ByExtension)).collect())
}

/// Reads the configuration of each agent of Consul that runs on this host.
pub(crate) fn read_all_agent_configs() -> anyhow::Result<Vec<ConfigSource>> {
    let mut documents = Vec::new();
    for agent in process::find_running_agents()? {
        // As the process sees them, which may run in a container.
        documents.extend(read_agent_config(
            &agent.arguments,
            &agent.proc_dir.join("root"),
            &agent.proc_dir.join("cwd"),
        ));
    }
    if documents.is_empty() {
        let settings = Err(anyhow!("no agent of Consul runs here; name its files with --config"));
        documents.push(ConfigSource { origin: "this host".to_owned(), settings });
    }
    Ok(documents)
}

/// Returns each value of a setting such as `ports.http`, with its origin. The last one overrides the others.
pub(crate) fn setting_values<'d>(documents: &'d [ConfigSource], name: &str) -> Vec<(&'d Value, &'d str)> {
    let mut found = Vec::new();
    for ConfigSource { origin, settings } in documents {
        let values = settings.iter().flat_map(|fields| nested_values(fields, name));
        found.extend(values.map(|value| (value, origin.as_str())));
    }
    found
}

/// Returns the value of a setting that is in force, with its origin.
pub(crate) fn effective_setting<'d>(documents: &'d [ConfigSource], name: &str) -> Option<(&'d str, &'d str)> {
    let mut texts =
        setting_values(documents, name).into_iter().filter_map(|(value, origin)| Some((value.as_str()?, origin)));
    texts.next_back().filter(|(text, _)| !["", "null"].contains(text))
}

pub(crate) fn is_setting_enabled(documents: &[ConfigSource], name: &str) -> bool {
    effective_setting(documents, name).is_some_and(|(value, _)| value == "true")
}

/// Returns a setting for HTTPS, with its origin.
pub(crate) fn tls_setting<'d>(documents: &'d [ConfigSource], name: &str) -> Option<(&'d str, &'d str)> {
    TLS_SETTING_PREFIXES.iter().find_map(|prefix| effective_setting(documents, &format!("{prefix}{name}")))
}

/// Returns all values of a setting with a dotted, lower-case name such as `ports.http`. Fields match in any case.
fn nested_values<'m>(fields: &'m Fields, name: &str) -> Vec<&'m Value> {
    let mut found = Vec::new();
    for (field, value) in fields {
        match name.strip_prefix(&field.to_lowercase()) {
            Some("") => found.push(value),
            Some(rest) if rest.starts_with('.') => {
                found.extend(value.objects().into_iter().flat_map(|inner| nested_values(inner, &rest[1..])));
            }
            Some(_) | None => {}
        }
    }
    found
}

/// Pairs the flags with their values. The agent has no other arguments, so a word without a dash is a value.
fn parse_flags(arguments: &[String]) -> Vec<(&str, &str)> {
    let is_value = |word: &&str| !word.starts_with('-') || word.parse::<i64>().is_ok();
    let mut words = arguments.iter().map(String::as_str).peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let flag = word.trim_start_matches('-');
        match flag.split_once('=') {
            Some(flag_and_value) => flags.push(flag_and_value),
            None => flags.push((flag, words.next_if(is_value).unwrap_or("true"))),
        }
    }
    flags
}

/// Reads the configuration of an agent with these arguments, this root directory and this working directory. The flags override the files.
pub(crate) fn read_agent_config(arguments: &[String], root: &Path, cwd: &Path) -> Vec<ConfigSource> {
    let flags = parse_flags(arguments);
    let selection = FileSelection::of_flags(&flags);
    let resolve = |path: &Path| match path.strip_prefix("/") {
        Ok(below_root) => root.join(below_root),
        Err(_) => cwd.join(path),
    };
    let mut documents = Vec::new();
    let mut flag_settings = Vec::new();
    for (flag, value) in flags {
        match flag {
            "config-format" => {}
            "config-dir" | "config-file" => {
                let path = resolve(Path::new(value));
                documents.extend(read_file_or_dir(&path, Path::new(value), selection));
            }
            "hcl" => {
                documents.push(ConfigSource { origin: COMMAND_LINE_ORIGIN.to_owned(), settings: hcl::parse(value) })
            }
            _ => flag_settings.push((setting_name(flag), Value::Text(value.to_owned()))),
        }
    }
    documents.push(ConfigSource { origin: COMMAND_LINE_ORIGIN.to_owned(), settings: Ok(flag_settings) });
    if is_setting_enabled(&documents, "acl.enable_token_persistence")
        && let Some((data_dir, _)) = effective_setting(&documents, "data_dir")
    {
        let path = Path::new(data_dir).join("acl-tokens.json");
        documents.extend(stored_tokens(&resolve(&path), &path));
    }
    documents
}

/// Reads the tokens that were set through the API, as settings. They override those of the files.
fn stored_tokens(path: &Path, shown: &Path) -> Option<ConfigSource> {
    if !path.exists() {
        return None;
    }
    let ConfigSource { origin, settings } = read_file_or_dir(path, shown, FileSelection::ByExtension).pop()?;
    Some(ConfigSource { origin, settings: settings.map(tokens_as_settings) })
}

fn tokens_as_settings(tokens: Fields) -> Fields {
    let set = tokens.into_iter().filter(|(_, secret)| !secret.equals_str(""));
    set.map(|(name, secret)| (format!("acl.tokens.{name}"), secret)).collect()
}

/// Returns the directories that an agent with these arguments reads.
pub(crate) fn config_dirs(arguments: &[String]) -> Vec<&Path> {
    parse_flags(arguments)
        .into_iter()
        .filter(|(flag, _)| *flag == "config-dir")
        .map(|(_, dir)| Path::new(dir))
        .collect()
}

/// Returns the format in which an agent with these arguments reads a file whose name ends with `.hcl`.
pub(crate) fn config_format(arguments: &[String]) -> Format {
    if parse_flags(arguments).contains(&("config-format", "json")) { Format::Json } else { Format::Hcl }
}

/// Returns arguments for the same configuration without its watches. `save` stores the rest of a file, and returns its path.
pub(crate) fn args_without_watches(
    arguments: &[String],
    cwd: &Path,
    mut save: impl FnMut(&Fields) -> anyhow::Result<String>,
) -> anyhow::Result<Vec<String>> {
    let flags = parse_flags(arguments);
    let selection = FileSelection::of_flags(&flags);
    let mut words = Vec::new();
    for (flag, value) in flags {
        let is_path = matches!(flag, "config-dir" | "config-file");
        let documents =
            if is_path { read_file_or_dir(&cwd.join(value), Path::new(value), selection) } else { Vec::new() };
        // A flag whose files have watches becomes one flag for each file, so that a saved copy can take the place of such a file.
        if documents.iter().any(|document| without_watches(&document.settings).is_some()) {
            for ConfigSource { origin, settings } in documents {
                let file = match without_watches(&settings) {
                    Some(rest) => save(&rest)?,
                    None => origin,
                };
                words.push(format!("-config-file={file}"));
            }
        } else if flag == "hcl"
            && let Some(rest) = without_watches(&hcl::parse(value))
        {
            words.push(format!("-hcl={}", hcl::serialize(&rest, Format::Hcl)));
        } else {
            words.push(format!("-{flag}={value}"));
        }
    }
    Ok(words)
}

/// Returns the other settings, or `None` if these have no watches or are unreadable.
fn without_watches(settings: &anyhow::Result<Fields>) -> Option<Fields> {
    let settings = settings.as_ref().ok()?;
    hcl::find_field(settings, "watches")?;
    Some(settings.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("watches")).cloned().collect())
}

/// Returns the name that a flag has in a file.
fn setting_name(flag: &str) -> String {
    let name = SETTING_BY_FLAG.iter().find(|(known, _)| *known == flag).map_or(flag, |(_, name)| *name);
    match name.strip_suffix("-port") {
        Some(port) => format!("ports.{}", port.replace('-', "_")),
        None => name.replace('-', "_"),
    }
}

/// The files of a directory that Consul reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileSelection {
    /// Those that end with `.json` or `.hcl`.
    ByExtension,
    All,
}

impl FileSelection {
    fn of_flags(flags: &[(&str, &str)]) -> Self {
        if flags.iter().any(|(flag, _)| *flag == "config-format") { Self::All } else { Self::ByExtension }
    }
}

fn unreadable(error: io::Error) -> anyhow::Error {
    let advice = if error.kind() == io::ErrorKind::PermissionDenied { "; use sudo" } else { "" };
    anyhow!("{error}{advice}")
}

fn read_file(path: &Path, shown: &Path) -> ConfigSource {
    let text = file::read_regular(path).and_then(|bytes| file::decode_text(&bytes)).map_err(unreadable);
    ConfigSource { origin: shown.display().to_string(), settings: text.and_then(|text| hcl::parse(&text)) }
}

/// Reads a file, or the files of a directory that Consul reads. `shown` is the path for messages.
fn read_file_or_dir(path: &Path, shown: &Path, selection: FileSelection) -> Vec<ConfigSource> {
    if !path.is_dir() {
        return vec![read_file(path, shown)];
    }
    let names = fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect());
    let mut names: Vec<PathBuf> = match names {
        Ok(names) => names,
        Err(error) => {
            return vec![ConfigSource { origin: shown.display().to_string(), settings: Err(unreadable(error)) }];
        }
    };
    if selection == FileSelection::ByExtension {
        names.retain(|name| name.extension().is_some_and(|end| end == "json" || end == "hcl"));
    }
    names.retain(|name| !TEMPORARY_CONFIG_FILES.map(Path::new).contains(&name.as_path()) && !path.join(name).is_dir());
    names.sort();
    names.iter().map(|name| read_file(&path.join(name), &shown.join(name))).collect()
}

#[cfg(test)]
pub(crate) fn parse_config_texts(files: &[&str]) -> Vec<ConfigSource> {
    files.iter().map(|text| ConfigSource { origin: "a".to_owned(), settings: hcl::parse(text) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_agent_tokens_override_those_in_configuration_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("acl-tokens.json"), r#"{"dns": "api", "default": ""}"#).unwrap();
        for (persists, expected) in [(true, ["api", "file"]), (false, ["file", "file"])] {
            let tokens = r#"tokens { dns = "file" default = "file" }"#;
            let acl = format!("-hcl=acl {{ enable_token_persistence = {persists} {tokens} }}");
            let documents = read_agent_config(&["-data-dir=/".to_owned(), acl], dir.path(), dir.path());
            assert_eq!(
                ["acl.tokens.dns", "acl.tokens.default"].map(|it| effective_setting(&documents, it).unwrap().0),
                expected
            );
        }
    }

    #[test]
    fn consul_flags_are_parsed_in_each_spelling_and_mapped_to_setting_names() {
        let words = ["-server", "--node", "n1", "-serf-wan-port", "-1", "-data-dir=/a=b", "-ui"].map(str::to_owned);
        let flags = parse_flags(&words);
        let named: Vec<String> = flags.iter().map(|(flag, value)| format!("{} {value}", setting_name(flag))).collect();
        assert_eq!(named, ["server true", "node_name n1", "ports.serf_wan -1", "data_dir /a=b", "ui true"]);
    }

    #[test]
    fn removing_watches_from_the_arguments_replaces_only_the_config_sources_that_have_watches() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a.hcl"), "a = 1").unwrap();
        fs::write(dir.path().join("b.json"), r#"{"b": 2, "watches": [{}]}"#).unwrap();
        let words = ["-server", "-config-dir", ".", "-hcl", "c = 3 watches {}"].map(str::to_owned);
        let found = args_without_watches(&words, dir.path(), |rest| Ok(hcl::serialize(rest, Format::Json))).unwrap();
        assert_eq!(found, ["-server=true", "-config-file=./a.hcl", r#"-config-file={"b": 2}"#, r#"-hcl="c" = 3"#]);
    }
}
