//! The runbooks of this version as web pages. They keep their file names, so their links to each other and the `runbook` of a problem
//! are valid addresses.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};

/// The frame of each runbook, with the placeholders `TITLE` and `CONTENT`.
const HTML_TEMPLATE: &str = include_str!("../../../../ui/runbook.html");
/// The runbook that lists the others.
pub(super) const INDEX_FILE: &str = "README.md";
/// Where the packages install the manual, which the node does not serve.
const MANUAL_DIR: &str = "/usr/share/doc/konsul";

/// The Markdown of each runbook, by file name.
pub(super) const MARKDOWN_BY_FILE: &[(&str, &str)] = files!["runbooks":
    "README.md" "access-denied.md" "agent-silent.md" "all-hosts-lost.md" "backup-restore.md" "certificates.md"
    "corrupted-storage.md" "deleted-by-mistake.md" "disk-full.md" "leave-konsul.md" "link-down.md" "local-fault.md"
    "manual-backup.md" "migrate-from-consul.md" "migrate-to-tls.md" "no-leader.md" "node-down.md" "quorum-loss.md"
    "replace-node.md" "replication-lag.md" "request-errors.md" "rolling-upgrade.md" "second-site.md" "secure-cluster.md"
    "services-failing.md" "sessions-ending.md" "stolen-host.md" "update-os.md"
];

/// Converts a runbook to a whole page, which uses the files of the web page below `hash`.
pub(super) fn render_page(markdown: &str, hash: &str) -> String {
    let events: Vec<Event<'_>> = Parser::new_ext(markdown, Options::ENABLE_TABLES).collect();
    let title = to_html([Event::Text(heading_text(&events).into())]);
    HTML_TEMPLATE
        .replace(super::HASH_PLACEHOLDER, &format!("{hash}/"))
        .replace("TITLE", &title)
        .replace("CONTENT", &to_html(rewrite_events(&events)))
}

fn to_html<'a>(events: impl IntoIterator<Item = Event<'a>>) -> String {
    let mut text = String::new();
    html::push_html(&mut text, events.into_iter());
    text
}

/// Adds anchors to headings, replaces links into the manual by paths, and lets no HTML of the source through.
fn rewrite_events<'a>(events: &[Event<'a>]) -> Vec<Event<'a>> {
    let mut adapted = Vec::new();
    // Set between the start and the end of a link into the manual. The link's text stays, and the path follows it in parentheses.
    let mut manual_path = None;
    for (at, event) in events.iter().enumerate() {
        match event.clone() {
            // Blocks of HTML are the comments that direct the tests of the runbooks.
            Event::Html(_) => {}
            Event::InlineHtml(text) => adapted.push(Event::Text(text)),
            Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
                let id = Some(anchor(&heading_text(&events[at..])).into());
                adapted.push(Event::Start(Tag::Heading { level, id, classes, attrs }));
            }
            Event::Start(Tag::Link { dest_url, .. }) if dest_url.starts_with("../") => {
                manual_path = dest_url.split('#').next().map(|file| file.replacen("..", MANUAL_DIR, 1));
            }
            end @ Event::End(TagEnd::Link) => match manual_path.take() {
                Some(path) => {
                    adapted.extend([Event::Text(" (".into()), Event::Code(path.into()), Event::Text(")".into())])
                }
                None => adapted.push(end),
            },
            other => adapted.push(other),
        }
    }
    adapted
}

/// Returns the text of the heading with which `events` begin.
fn heading_text(events: &[Event<'_>]) -> String {
    let mut heading = String::new();
    for event in events.iter().take_while(|event| !matches!(event, Event::End(TagEnd::Heading(_)))) {
        if let Event::Text(text) | Event::Code(text) = event {
            heading.push_str(text);
        }
    }
    heading
}

/// Returns the anchor by which links in Markdown name a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    #[test]
    fn every_runbook_is_served() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../runbooks");
        let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let expected: BTreeSet<String> = names.filter(|name| name != "tests").collect();
        assert_eq!(MARKDOWN_BY_FILE.iter().map(|(name, _)| (*name).to_owned()).collect::<BTreeSet<_>>(), expected);
    }

    #[test]
    fn rendered_runbooks_have_no_broken_links_and_no_test_directives() {
        let pages: BTreeMap<&str, String> =
            MARKDOWN_BY_FILE.iter().map(|(name, text)| (*name, render_page(text, "0"))).collect();
        for (name, page) in &pages {
            let (_, content) = page.split_once("<main").unwrap();
            // The security policy forbids the attribute with which aligned columns are written.
            assert!(!content.contains("!--") && !content.contains(" style=\""), "{name}");
            for link in content.split("href=\"").skip(1).map(|rest| rest.split('"').next().unwrap()) {
                let (file, id) = link.split_once('#').unwrap_or((link, "main"));
                let target = if file.is_empty() { Some(page) } else { pages.get(file) };
                assert!(target.is_some_and(|target| target.contains(&format!("id=\"{id}\""))), "{name}: {link}");
            }
        }
    }

    #[test]
    fn html_in_a_runbook_is_escaped_and_links_to_the_manual_become_file_paths() {
        let page = render_page("# If `a<b` fails\n\nStop <node>. See [locks](../daemon/docs/locks.md#ttl).\n", "0");
        for part in [
            "<title>If a&lt;b fails",
            "<h1 id=\"if-ab-fails\">",
            "Stop &lt;node&gt;. See locks (<code>/usr/share/doc/konsul/daemon/docs/locks.md</code>).",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }
}
