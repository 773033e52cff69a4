//! The path of the konsulctl binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The prefixes of the variables that cargo sets for a test. Some build scripts would run again if they saw other values.
const CARGO_ENV_PREFIXES: [&str; 3] = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];

/// Returns the binary beside konsuld, built from the current sources.
///
/// `cargo test --test NAME` builds only the binaries of the package with that test, so cargo is asked once more. Building konsulctl for
/// one of its tests selects the same features of the dependencies as `cargo test`.
pub(crate) fn konsulctl() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        let programs = Path::new(env!("CARGO_BIN_EXE_konsuld")).parent().unwrap();
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["test", "--offline", "--workspace", "--no-run", "--test", "cli", "--target-dir"]);
        cargo.arg(programs.parent().unwrap()).current_dir(env!("CARGO_MANIFEST_DIR"));
        if programs.ends_with("release") {
            cargo.arg("--release");
        }
        for (name, _) in std::env::vars_os() {
            if CARGO_ENV_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                cargo.env_remove(name);
            }
        }
        let built = cargo.output().unwrap();
        assert!(built.status.success(), "konsulctl cannot be built: {}", String::from_utf8_lossy(&built.stderr));
        programs.join("konsulctl")
    })
}
