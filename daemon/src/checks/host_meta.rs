//! Writes the metadata of this host from its configuration to the catalog. Metadata that clients registered is kept.

use super::ChecksError;
use super::check_state::HostCatalog;
use konsul_state::{CatalogWrite, HostRows, Node, Registration};

/// Writes the metadata that is missing in the catalog. Does nothing before the leader has registered this host.
pub(super) async fn write_missing_meta(
    home: &HostCatalog,
    wanted: &[(String, String)],
    host: &HostRows,
) -> Result<(), ChecksError> {
    let Some(known) = host.node()? else { return Ok(()) };
    if let Some(node) = with_meta(&known.value, wanted) {
        home.catalog.write(&CatalogWrite::Register(Registration { node, ..Registration::default() })).await?;
    }
    Ok(())
}

/// Returns the host with this metadata added, or `None` if the host already has it.
fn with_meta<'v>(known: &Node<'v>, wanted: &'v [(String, String)]) -> Option<Node<'v>> {
    if wanted.is_empty() {
        return None;
    }
    let mut meta = known.meta.clone().unwrap_or_default();
    for (name, value) in wanted {
        meta.retain(|(known_name, _)| *known_name != name.as_str());
        meta.push((name.as_str(), value.as_str()));
    }
    meta.sort_unstable();
    let node = Node { meta: Some(meta), ..known.clone() };
    if node == *known { None } else { Some(node) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_host_metadata_is_merged_with_metadata_set_by_clients() {
        let known = Node { name: "n1", meta: Some(vec![("a", "1"), ("rack", "r1")]), ..Node::default() };
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let wanted = [pair("rack", "r2"), pair("zone", "z")];
        let expected = Some(vec![("a", "1"), ("rack", "r2"), ("zone", "z")]);
        let found = with_meta(&known, &wanted).unwrap();
        assert_eq!((found.name, &found.meta), ("n1", &expected));
        assert_eq!(with_meta(&found, &wanted), None);
        assert_eq!(with_meta(&known, &[]), None);
        assert_eq!(with_meta(&Node::default(), &[]), None);
    }
}
