//! Finds hosts by their address, and names that exist only as a suffix of other names.
//!
//! The catalog is sorted by name, so these searches read all of it. This happens once for each change, not for each query.

use super::zone::Zone;
use crate::acl::AclGuard;
use hickory_proto::rr::Name;
use konsul_state::{CatalogTable, Index, StateError, View};
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// After reading the catalog, changes are ignored for this multiple of the time that reading took. So a large catalog that changes
/// constantly occupies the thread for a tenth of the time at most.
const REUSE_TO_SCAN_TIME_RATIO: u32 = 9;

/// Names that were read from the catalog.
#[derive(Default)]
pub(super) struct CatalogNameIndex {
    /// The name for each address: that of its host, or else that of the first service with this address. Only used for reverse
    /// lookups.
    by_address: HashMap<IpAddr, Name>,
    /// Suffixes of names that contain dots, such as `example.net` for the host `n1.example.net`.
    name_suffixes: HashSet<(DottedNameKind, String)>,
    /// The indexes of the state that was read.
    read_at_indexes: Option<[Index; 4]>,
    reuse_until: Option<Instant>,
    includes_addresses: bool,
}

/// The types of names that may contain dots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum DottedNameKind {
    Node,
    PreparedQuery,
}

impl CatalogNameIndex {
    /// Creates an empty value. `includes_addresses`: whether the server answers reverse lookups.
    pub(super) fn new(includes_addresses: bool) -> CatalogNameIndex {
        CatalogNameIndex { includes_addresses, ..CatalogNameIndex::default() }
    }

    /// Returns the name for a reverse lookup.
    pub(super) fn reverse_lookup(
        &mut self,
        view: &View,
        guard: &AclGuard,
        zone: &Zone,
        address: IpAddr,
    ) -> Result<Option<&Name>, StateError> {
        self.refresh(view, guard, zone)?;
        Ok(self.by_address.get(&address))
    }

    /// Returns whether there is a longer name that ends with a dot and this one. The given name must be in lower case.
    pub(super) fn has_subdomain(
        &mut self,
        view: &View,
        guard: &AclGuard,
        zone: &Zone,
        kind: DottedNameKind,
        name: &str,
    ) -> Result<bool, StateError> {
        self.refresh(view, guard, zone)?;
        Ok(!self.name_suffixes.is_empty() && self.name_suffixes.contains(&(kind, name.to_owned())))
    }

    /// Reads the names again if the state has changed. A scan is expensive, so its result is reused, even if it is outdated, for a multiple
    /// of the time that the scan took.
    fn refresh(&mut self, view: &View, guard: &AclGuard, zone: &Zone) -> Result<(), StateError> {
        let begun = Instant::now();
        if self.reuse_until.is_some_and(|until| begun < until) {
            return Ok(());
        }
        let services_index =
            if self.includes_addresses { view.catalog_index(CatalogTable::Services)? } else { Index::ZERO };
        let indexes =
            [view.catalog_index(CatalogTable::Nodes)?, services_index, view.prepared_query_index()?, guard.index()];
        if self.read_at_indexes != Some(indexes) {
            self.name_suffixes = read_name_suffixes(view, guard)?;
            if self.includes_addresses {
                self.by_address = read_names_by_address(view, guard, zone)?;
            }
            self.read_at_indexes = Some(indexes);
            let took: Duration = begun.elapsed();
            self.reuse_until = Some(Instant::now() + took * REUSE_TO_SCAN_TIME_RATIO);
        }
        Ok(())
    }
}

fn read_name_suffixes(view: &View, guard: &AclGuard) -> Result<HashSet<(DottedNameKind, String)>, StateError> {
    let mut suffixes = HashSet::new();
    for node in view.nodes()?.iter().filter(|node| guard.may_see_node(node.value.name)) {
        suffixes.extend(dotted_suffixes(node.value.name).map(|suffix| (DottedNameKind::Node, suffix)));
    }
    // Every client may run prepared queries, so access control does not filter their names.
    for query in view.prepared_queries()? {
        suffixes.extend(dotted_suffixes(query.value.name).map(|suffix| (DottedNameKind::PreparedQuery, suffix)));
    }
    Ok(suffixes)
}

/// Returns the rest of the name after each of its dots, in lower case.
fn dotted_suffixes(name: &str) -> impl Iterator<Item = String> {
    name.match_indices('.').map(|(dot, _)| name[dot + 1..].to_ascii_lowercase())
}

/// Returns one name for each address that the client may see. The first name wins, so hosts take precedence over services.
fn read_names_by_address(view: &View, guard: &AclGuard, zone: &Zone) -> Result<HashMap<IpAddr, Name>, StateError> {
    let domain = zone.main_domain();
    let mut names = HashMap::new();
    for node in view.nodes()?.into_iter().filter(|node| guard.may_see_node(node.value.name)) {
        if let Ok(address) = node.value.address.parse()
            && let Some(name) = zone.node_name(node.value.name, domain)
        {
            names.entry(address).or_insert(name);
        }
    }
    view.each_service(|node, service| {
        if guard.may_see_service_on(node, &service.value)
            && let Ok(address) = service.value.address.parse()
            && let Some(name) = zone.service_name(service.value.name, domain)
        {
            names.entry(address).or_insert(name);
        }
        Ok::<(), StateError>(())
    })?;
    Ok(names)
}
