//! The settings that `konsul.service` passes to the daemon as variables. A command on the node's data needs them, too: without them, it may
//! use another directory or other certificates than the node.

use crate::{backup_conf::syntax, host::program};
use anyhow::Context as _;
use std::{collections::BTreeMap, fs, path::Path};

const UNIT: &str = "konsul.service";
/// Exists if systemd has booted this host: see sd_booted(3).
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// Returns the variables of the unit, which need not run. Returns none on a host without systemd.
pub(crate) fn read() -> anyhow::Result<BTreeMap<String, String>> {
    if !Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        return Ok(BTreeMap::new());
    }
    parse(&program::unit_property(UNIT, "Environment")?, &program::unit_property(UNIT, "EnvironmentFiles")?)
}

/// Returns the `KONSUL_` variables of a unit, and reads its environment files for that. The arguments are the properties `Environment` and
/// `EnvironmentFiles`, as `systemctl show` prints them. The files override `Environment=`, and each file overrides the earlier ones.
fn parse(assignments: &str, files: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for assignment in syntax::split_arguments(assignments) {
        if let Some((name, value)) = assignment.split_once('=') {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    for (pattern, _) in files.lines().filter_map(|line| line.rsplit_once(" (ignore_errors=")) {
        for path in glob::glob(pattern).with_context(|| format!("expand {pattern}, an EnvironmentFile= of {UNIT}"))? {
            let path = path?;
            let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            variables.extend(syntax::assignments(&bytes));
        }
    }
    variables.retain(|name, _| name.starts_with("KONSUL_"));
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_are_those_of_the_unit_and_its_files_in_the_order_of_systemd() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("tls env");
        fs::write(&file, "# renewed\nKONSUL_TLS_KEY_FILE='/new key'\nLD_PRELOAD=x\n").expect("write");
        let assignments = r#"KONSUL_TLS_KEY_FILE=/old "KONSUL_TLS_CA_FILE=/a \"b\"" TZ=UTC"#;
        let files = format!("{}/*env (ignore_errors=no)\n/absent (ignore_errors=yes)", dir.path().display());
        let expected = [("KONSUL_TLS_CA_FILE", "/a \"b\""), ("KONSUL_TLS_KEY_FILE", "/new key")];
        let expected = BTreeMap::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert_eq!(parse(assignments, &files).expect("variables"), expected);
        parse("", &format!("{} (ignore_errors=no)", dir.path().display())).expect_err("a directory cannot be read");
    }
}
