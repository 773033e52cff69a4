//! Finds and reads the configuration of Consul on this host: the command line of its agent, and the files that it names.

use crate::{
    exit::usage,
    file,
    hcl::{self, Members, Value},
};
use anyhow::{Context as _, anyhow};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Flags whose setting does not simply have underscores in place of the dashes.
const FLAGS: [(&str, &str); 13] = [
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
const COMMAND_LINE: &str = "the command line";

/// A file, or the flags of an agent.
#[derive(Debug)]
pub(super) struct Document {
    pub(super) origin: String,
    /// An error becomes a verdict, so that one file does not hide the others.
    pub(super) settings: anyhow::Result<Members>,
}

/// Reads the files and directories that the user names.
pub(super) fn at(paths: &[PathBuf]) -> anyhow::Result<Vec<Document>> {
    if let Some(missing) = paths.iter().find(|path| matches!(path.try_exists(), Ok(false))) {
        return Err(usage(format!("{} does not exist", missing.display())));
    }
    Ok(paths.iter().flat_map(|path| read(path, path, false)).collect())
}

/// Reads the configuration of each agent of Consul that runs on this host.
pub(super) fn of_agents() -> anyhow::Result<Vec<Document>> {
    let mut documents = Vec::new();
    for process in fs::read_dir("/proc").context("list the processes")? {
        let process = process.context("list the processes")?.path();
        // Other entries are not processes, or have ended meanwhile.
        let Ok(line) = fs::read(process.join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line);
        let words: Vec<&str> = line.split_terminator('\0').collect();
        if let [program, "agent", arguments @ ..] = words.as_slice()
            && Path::new(program).ends_with("consul")
        {
            documents.extend(of_agent(&process, &flags(arguments)));
        }
    }
    if documents.is_empty() {
        let settings = Err(anyhow!("no agent of Consul runs here; name its files with --config"));
        documents.push(Document { origin: "this host".to_owned(), settings });
    }
    Ok(documents)
}

/// Pairs the flags with their values. The agent has no other arguments, so a word without a dash is a value.
fn flags<'a>(arguments: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let is_value = |word: &&str| !word.starts_with('-') || word.parse::<i64>().is_ok();
    let mut words = arguments.iter().copied().peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let flag = word.trim_start_matches('-');
        flags.push(flag.split_once('=').unwrap_or_else(|| (flag, words.next_if(is_value).unwrap_or("true"))));
    }
    flags
}

fn of_agent(process: &Path, flags: &[(&str, &str)]) -> Vec<Document> {
    let reads_all = flags.iter().any(|(flag, _)| *flag == "config-format");
    let mut documents = Vec::new();
    let mut settings = Vec::new();
    for &(flag, value) in flags {
        match flag {
            "config-format" => {}
            "config-dir" | "config-file" => {
                // As the process sees it, which may run in a container.
                let path =
                    value.strip_prefix('/').map_or_else(|| format!("cwd/{value}"), |rest| format!("root/{rest}"));
                documents.extend(read(&process.join(path), Path::new(value), reads_all));
            }
            "hcl" => documents.push(Document { origin: COMMAND_LINE.to_owned(), settings: hcl::parse(value) }),
            _ => settings.push((setting(flag), Value::Scalar(value.to_owned()))),
        }
    }
    documents.push(Document { origin: COMMAND_LINE.to_owned(), settings: Ok(settings) });
    documents
}

/// Returns the name that a flag has in a file.
fn setting(flag: &str) -> String {
    let name = FLAGS.iter().find(|(known, _)| *known == flag).map_or(flag, |(_, name)| *name);
    name.strip_suffix("-port").map_or_else(|| name.to_owned(), |port| format!("ports.{port}")).replace('-', "_")
}

/// Reads a file, or the files of a directory that Consul reads. `shown` is the path for messages.
fn read(path: &Path, shown: &Path, reads_all: bool) -> Vec<Document> {
    let unreadable = |error: io::Error| {
        let step = if error.kind() == io::ErrorKind::PermissionDenied { "; use sudo" } else { "" };
        anyhow!("{error}{step}")
    };
    let document = |path: &Path, shown: &Path| Document {
        origin: shown.display().to_string(),
        settings: file::text_file(path).map_err(unreadable).and_then(|text| hcl::parse(&text)),
    };
    if !path.is_dir() {
        return vec![document(path, shown)];
    }
    let names = fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect());
    let mut names: Vec<PathBuf> = match names {
        Ok(names) => names,
        Err(error) => return vec![Document { origin: shown.display().to_string(), settings: Err(unreadable(error)) }],
    };
    names.retain(|name| reads_all || name.extension().is_some_and(|end| end == "json" || end == "hcl"));
    names.retain(|name| !path.join(name).is_dir());
    names.sort();
    names.iter().map(|name| document(&path.join(name), &shown.join(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_in_each_spelling_and_named_as_in_files() {
        let flags = flags(&["-server", "--node", "n1", "-serf-wan-port", "-1", "-data-dir=/a=b", "-ui"]);
        let named: Vec<String> = flags.iter().map(|(flag, value)| format!("{} {value}", setting(flag))).collect();
        assert_eq!(named, ["server true", "node_name n1", "ports.serf_wan -1", "data_dir /a=b", "ui true"]);
    }
}
