//! Recognizes a file that an operator meant to define services, although its name keeps it from being read.
//!
//! The directory also has examples, backups, scripts and certificates. A warning about those would be false.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// Extensions of configuration files in other formats.
const CONFIG_EXTENSIONS: [&str; 4] = ["conf", "cfg", "yaml", "yml"];
/// Extensions with which operators disable a file.
const DISABLED_EXTENSIONS: [&str; 8] = ["bak", "backup", "disabled", "example", "off", "old", "orig", "sample"];
/// The part of a file in which its first setting is expected.
const BEGINNING_BYTES: u64 = 4096;

/// Returns whether this file seems to have definitions. `read_extensions`: those of the files that are read, which it lacks.
pub(super) fn looks_like_definitions(path: &Path, read_extensions: &[&str]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let extensions: Vec<&str> = name.split('.').skip(1).collect();
    if let Some((last, earlier)) = extensions.split_last() {
        if CONFIG_EXTENSIONS.contains(last) {
            return true;
        }
        // Editors and package managers append to the name, as in `web.hcl.dpkg-old`.
        let is_copy = name.ends_with('~') || earlier.iter().any(|extension| read_extensions.contains(extension));
        if is_copy || DISABLED_EXTENSIONS.contains(last) {
            return false;
        }
    }
    // Opening a named pipe would wait for a writer.
    let mut beginning = Vec::new();
    path.is_file()
        && File::open(path).and_then(|file| file.take(BEGINNING_BYTES).read_to_end(&mut beginning)).is_ok()
        && begins_with_definition(&String::from_utf8_lossy(&beginning))
}

/// Returns whether the first setting is a service or a check, in any of the formats.
fn begins_with_definition(text: &str) -> bool {
    if text.starts_with("#!") {
        return false;
    }
    let lines = text.lines().map(|line| line.trim_start_matches([' ', '\t', '{', '[', '"', '\u{feff}']));
    let mut settings = lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '/']));
    let first = settings.next().unwrap_or_default().to_ascii_lowercase();
    let after_name = ["services", "service", "checks", "check"].iter().find_map(|name| first.strip_prefix(name));
    after_name.is_some_and(|rest| rest.trim_start().starts_with(['{', '=', ':', '"', ']']))
}
