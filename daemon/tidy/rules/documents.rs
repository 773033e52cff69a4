//! Checks the links of the documents, and what the README says about packages.

use super::{files, root};
use std::fs;

#[test]
fn the_product_and_each_of_its_units_have_a_manual_page() {
    let script = fs::read_to_string(root().join("scripts/package")).unwrap();
    let aliases = script.split_once("\nALIASES=(").and_then(|(_, rest)| rest.split_once(')')).unwrap().0;
    let has_page = |name: &str| {
        aliases.split_whitespace().any(|alias| alias == name) || script.contains(&format!("man8/{name}.8"))
    };
    let files =
        fs::read_dir(root().join("systemd")).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let units = files.filter(|name| [".service", ".socket", ".timer"].iter().any(|suffix| name.ends_with(suffix)));
    let missing: Vec<String> = units.chain(["konsul".to_owned()]).filter(|name| !has_page(name)).collect();
    assert!(missing.is_empty(), "add to ALIASES in scripts/package: {missing:?}");
}

#[test]
fn every_link_of_the_documents_leads_to_a_file_and_a_heading() {
    let mut wrong = Vec::new();
    let pages = files().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    for page in pages {
        let text = fs::read_to_string(root().join(&page)).unwrap();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link) {
            if link.starts_with("http") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let Ok(target) = fs::canonicalize(root().join(target)) else {
                wrong.push(format!("{}: nothing at {link}", page.display()));
                continue;
            };
            let has_heading = || {
                let text = fs::read_to_string(&target).unwrap();
                text.lines().filter(|line| line.starts_with('#')).any(|line| anchor(line) == heading)
            };
            if !heading.is_empty() && !has_heading() {
                wrong.push(format!("{}: no heading for {link}", page.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Converts a heading to the form in links: lower case, with hyphens between words.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn the_readme_names_the_package_repository_or_says_that_there_is_none() {
    let settings = fs::read_to_string(root().join("packaging/release/owner.conf")).unwrap();
    let address = settings.lines().find_map(|line| line.strip_prefix("RELEASE_URL=")).unwrap();
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let readme = readme.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(readme.contains(address), "README.md does not name {address}");
    assert_eq!(readme.contains("There is no public package repository yet"), address.is_empty());
}
