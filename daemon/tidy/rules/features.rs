//! Checks that konsul-test-features has every dependency of the other crates, so that `cargo test -p CRATE` reuses the build.

use super::{files, root};
use std::collections::BTreeSet;
use std::fs;

const MANIFEST: &str = "daemon/test-features/Cargo.toml";

/// Returns the external dependencies of a manifest as `NAME`, and the features that it adds as `NAME/FEATURE`.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let tables = manifest.split("\n[").filter_map(|table| table.split_once("]\n"));
    let lines = tables.filter(|(name, _)| name.ends_with("dependencies")).flat_map(|(_, table)| table.lines());
    let mut found = BTreeSet::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("konsul")) {
        let name = line.split(['.', ' ']).next().unwrap();
        let features = line.split_once("features = [").map_or("", |(_, list)| list.split(']').next().unwrap());
        found.insert(name.to_owned());
        found.extend(features.split('"').skip(1).step_by(2).map(|feature| format!("{name}/{feature}")));
    }
    found
}

#[test]
fn the_tests_of_each_crate_select_the_features_of_the_whole_workspace() {
    let mut used = BTreeSet::new();
    let crates = files().into_iter().filter(|path| path.ends_with("Cargo.toml") && path.iter().count() > 1);
    for path in crates.filter(|path| !path.ends_with(MANIFEST)) {
        let manifest = fs::read_to_string(root().join(&path)).unwrap();
        let own = dependencies(&manifest);
        let shares_features = own.is_empty() || manifest.contains("\nkonsul-test-features.workspace = true\n");
        assert!(shares_features, "{} needs konsul-test-features among its dev-dependencies", path.display());
        used.extend(own);
    }
    assert!(used.contains("tokio/test-util"), "{used:?}");
    let listed = dependencies(&fs::read_to_string(root().join(MANIFEST)).unwrap());
    let different: Vec<_> = used.symmetric_difference(&listed).collect();
    assert!(different.is_empty(), "add these to {MANIFEST}, or remove them there: {different:?}");
}
