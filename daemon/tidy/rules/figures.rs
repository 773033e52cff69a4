//! Checks that the measurements are of one version, and that the README quotes them.

use super::root;
use std::fs;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the cells of each row of the tables in this text, without the first one, and without a range in parentheses.
fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let rows = text.lines().filter_map(|line| line.strip_prefix('|')?.strip_suffix('|'));
    rows.map(|row| row.split('|').skip(1).map(|cell| cell.split(" (").next().unwrap().trim()).collect())
}

#[test]
fn each_row_of_figures_in_the_readme_is_a_row_of_the_measurements() {
    let (readme, measurements) = (read("README.md"), read("daemon/BENCHMARKS.md"));
    let section = readme.split("\n## ").find(|section| section.starts_with("Limits and figures")).unwrap();
    let mut quoted = rows(section);
    let peers = quoted.next().unwrap();
    assert!(peers.iter().all(|name| measurements.contains(name)), "{peers:?}");
    let figures: Vec<_> = quoted.skip(1).collect();
    let missing: Vec<_> = figures.iter().filter(|row| !rows(&measurements).any(|measured| measured == **row)).collect();
    assert!(figures.len() > 2 && missing.is_empty(), "daemon/BENCHMARKS.md lacks {missing:?}");
}

#[test]
fn the_measurements_name_one_version_of_konsul() {
    let measurements = read("daemon/BENCHMARKS.md");
    let words = measurements.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    let words = words.map(|word| word.trim_matches('.'));
    let mut versions: Vec<_> = words.filter(|word| word.split('.').count() == 3).collect();
    versions
        .retain(|version| !["Consul", "etcd"].iter().any(|peer| measurements.contains(&format!("{peer} {version}"))));
    assert_eq!(versions.len(), 1, "{versions:?}");
}
