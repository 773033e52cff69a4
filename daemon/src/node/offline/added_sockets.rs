//! The units that open one address beside those of a running socket unit. Each is a copy of that main unit, with an administrator's options.
//!
//! systemd has no way to share drop-ins between two units, and applies some options, such as `IPAddressDeny=`, at a reload. So the generator
//! renews each copy whenever the main unit is read again.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// systemd loads a new unit from here without a reload.
pub(super) const RUNTIME_UNIT_DIR: &str = "/run/systemd/system";
/// Separates the name of the main unit from the address.
pub(super) const NAME_INFIX: &str = "-added-";
/// Separates the copy of the main unit from the lines of the added one.
const OWN_LINES_COMMENT: &str = "\n# By konsul-configure.service.\n";
/// Where systemd looks for units (systemd.unit(5)). The first file of a name counts.
const UNIT_DIRS: [&str; 8] = [
    "etc/systemd/system.control",
    "run/systemd/system.control",
    "etc/systemd/system",
    "run/systemd/system",
    "run/systemd/generator",
    "usr/local/lib/systemd/system",
    "lib/systemd/system",
    "usr/lib/systemd/system",
];

/// Returns a copy of the main unit in which this directive replaces all addresses.
pub(super) fn unit_text(root: &Path, main: &str, listen_directive: &str) -> io::Result<String> {
    let own_lines = format!(
        "[Unit]\nBindsTo={main}\nAfter={main}\nCollectMode=inactive-or-failed\n[Socket]\nListenStream=\n{listen_directive}\n"
    );
    copy_with(root, main, &own_lines)
}

/// Returns the name and the new text of each added unit: a fresh copy of its main unit, followed by its own lines. Writes nothing.
pub(super) fn renewed_units(root: &Path) -> Vec<(String, io::Result<String>)> {
    let units = files_in(&root.join(RUNTIME_UNIT_DIR.trim_start_matches('/')), ".socket");
    let mut renewed = Vec::new();
    for (name, path) in units {
        if let Some((main, _address)) = name.split_once(NAME_INFIX)
            && main.starts_with("konsul-")
            && let Ok(text) = std::fs::read_to_string(path)
            && let Some((_former_copy, own_lines)) = text.rsplit_once(OWN_LINES_COMMENT)
        {
            let new_text = copy_with(root, &format!("{main}.socket"), own_lines);
            renewed.push((name, new_text));
        }
    }
    renewed
}

/// Returns the text of the main unit and of all its drop-ins, followed by `own_lines`.
fn copy_with(root: &Path, main: &str, own_lines: &str) -> io::Result<String> {
    let dirs = UNIT_DIRS.map(|dir| root.join(dir));
    let unit = dirs.iter().map(|dir| dir.join(main)).find(|path| path.exists()).ok_or(io::ErrorKind::NotFound)?;
    // The map sorts the drop-ins by name. The directories are read in reverse, so that the first one wins if a name occurs twice.
    let drop_ins: BTreeMap<String, PathBuf> =
        dirs.iter().rev().flat_map(|dir| files_in(&dir.join(format!("{main}.d")), ".conf")).collect();
    let texts = std::iter::once(unit).chain(drop_ins.into_values()).filter(|path| path.exists()).map(std::fs::read);
    let copy = texts.collect::<io::Result<Vec<_>>>()?.join(&b'\n');
    Ok(format!("{}{OWN_LINES_COMMENT}{own_lines}", String::from_utf8_lossy(&copy)))
}

/// Returns the name and the path of each file with this suffix.
fn files_in(dir: &Path, suffix: &'static str) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())));
    named.filter(move |(name, _)| name.ends_with(suffix) && !name.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_added_unit_follows_the_drop_ins_of_its_main_unit() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        };
        write("usr/lib/systemd/system/konsul-http.socket", "shipped");
        write("run/systemd/generator/konsul-http.socket.d/50-konsul.conf", "generated");
        write("run/systemd/system/konsul-http.socket.d/override.conf", "former");
        let first = unit_text(root.path(), "konsul-http.socket", "ListenStream=192.0.2.1:80").unwrap();
        assert!(
            first.starts_with("shipped\ngenerated\nformer\n#") && first.ends_with("=\nListenStream=192.0.2.1:80\n")
        );
        let name = "konsul-http-added-tcp-192.0.2.1:80.socket";
        write(&format!("run/systemd/system/{name}"), &first);
        write("etc/systemd/system/konsul-http.socket.d/override.conf", "present");
        let renewed: Vec<_> =
            renewed_units(root.path()).into_iter().map(|(name, text)| (name, text.unwrap())).collect();
        assert_eq!(renewed, [(name.to_owned(), first.replace("former", "present"))]);
    }
}
