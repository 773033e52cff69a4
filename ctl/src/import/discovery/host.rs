//! A host of a catalog with its services and checks, and the requests that copy it.

use crate::{
    client::{ApiRequest, Client, path::Path},
    format::json::str_field,
};
use konsul_api::catalog::{IMPORTED_FROM_META_KEY, LIVENESS_CHECK_ID, has_masked_password, mask_password};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The service whose instances are the servers of a cluster. Each cluster has its own.
pub(super) const SERVER_SERVICE_NAME: &str = "consul";
/// The id of the liveness check's copy in Consul, which removes every host that has the original id and is not one of its members.
const IMPORTED_LIVENESS_CHECK_ID: &str = "imported-liveness";

/// Hosts by their names in lower case, because catalogs compare names without regard to case.
pub(super) type NodesByName = BTreeMap<String, Value>;

/// A host with its services and checks, without the indexes of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CatalogHost {
    /// `null` if the host was removed while it was read.
    pub(super) node: Value,
    pub(super) services: Vec<Value>,
    pub(super) checks: Vec<Value>,
}

/// Returns a complete response, or an error if entries were omitted from it.
pub(super) async fn get_unfiltered<T: DeserializeOwned>(path: Path, catalog: &Client) -> anyhow::Result<T> {
    Ok(catalog.send_expecting_success(&ApiRequest::get(path)).await?.require_unfiltered()?.json().await?)
}

pub(super) async fn read_nodes(catalog: &Client) -> anyhow::Result<NodesByName> {
    let nodes: Vec<Value> = get_unfiltered(Path::new("/v1/catalog/nodes"), catalog).await?;
    Ok(nodes.into_iter().map(|node| (str_field(&node, "Node").to_ascii_lowercase(), node)).collect())
}

/// Returns whether this host or service was imported from the address `mark`.
pub(super) fn is_imported(row: &Value, mark: &str) -> bool {
    row["Meta"][IMPORTED_FROM_META_KEY] == mark
}

/// Returns the end of the notes of an imported check. Checks have no metadata.
fn imported_check_note(mark: &str) -> String {
    format!("Imported from {mark}; this cluster does not run this check.")
}

/// Removes the indexes, which may change when nothing else does.
fn without_indexes(mut row: Value) -> Value {
    if let Some(fields) = row.as_object_mut() {
        fields.retain(|field, _| field != "CreateIndex" && field != "ModifyIndex");
    }
    row
}

impl CatalogHost {
    pub(super) async fn read(name: &str, catalog: &Client) -> anyhow::Result<Self> {
        let of_host: Value = get_unfiltered(Path::of_object("/v1/catalog/node/", name), catalog).await?;
        let checks: Vec<Value> = get_unfiltered(Path::of_object("/v1/health/node/", name), catalog).await?;
        let services = of_host["Services"].as_object().into_iter().flat_map(Map::values);
        let mut host = Self {
            node: without_indexes(of_host["Node"].clone()),
            services: services.cloned().map(without_indexes).collect(),
            checks: checks.into_iter().map(without_indexes).collect(),
        };
        host.retain_services(|service| str_field(service, "Service") != SERVER_SERVICE_NAME);
        Ok(host)
    }

    pub(super) fn name(&self) -> &str {
        str_field(&self.node, "Node")
    }

    /// Removes all other services, with their checks.
    pub(super) fn retain_services(&mut self, is_kept: impl Fn(&Value) -> bool) {
        self.services.retain(is_kept);
        let ids: BTreeSet<&str> = self.services.iter().map(|service| str_field(service, "ID")).collect();
        self.checks.retain(|check| {
            let service_id = str_field(check, "ServiceID");
            service_id.is_empty() || ids.contains(service_id)
        });
    }

    /// Prepares the host for Consul's catalog. The check is renamed and not removed, so that the services of a dead host stay critical.
    pub(super) fn rename_liveness_check(&mut self) {
        for check in self.checks.iter_mut().filter(|check| check["CheckID"] == LIVENESS_CHECK_ID) {
            check["CheckID"] = IMPORTED_LIVENESS_CHECK_ID.into();
        }
    }

    /// Restores the passwords that Konsul has masked in the URLs of checks, from the same checks in the destination. A check without a
    /// matching URL there loses its definition, because it would send the mask as the password. Returns the ids of those checks.
    pub(super) fn restore_passwords(&mut self, destination: Option<&Self>) -> Vec<String> {
        let url_of = |check: &Value| str_field(&check["Definition"], "HTTP").to_owned();
        let mut lost = Vec::new();
        for check in self.checks.iter_mut().filter(|check| has_masked_password(&url_of(check))) {
            let known =
                destination.iter().flat_map(|host| &host.checks).find(|known| known["CheckID"] == check["CheckID"]);
            if let Some(url) = known.map(url_of).filter(|url| mask_password(url) == url_of(check)) {
                check["Definition"]["HTTP"] = url.into();
            } else {
                check["Definition"] = json!({});
                lost.push(str_field(check, "CheckID").to_owned());
            }
        }
        lost
    }

    /// Returns one registration for the host with its own checks, then one for each service with its checks. Without a mark,
    /// the copy does not name its origin.
    pub(super) fn registrations(&self, mark: Option<&str>) -> Vec<Value> {
        let node = self.name();
        let address = str_field(&self.node, "Address");
        let mut host = json!({
            "Node": node,
            "Address": address,
            "TaggedAddresses": self.node["TaggedAddresses"],
            "NodeMeta": marked_meta(&self.node, mark),
            "Checks": self.checks_to_register("", mark),
        });
        if self.node["Locality"].is_object() {
            host["Locality"] = self.node["Locality"].clone();
        }
        let mut registrations = vec![host];
        for service in &self.services {
            let mut copy = service.clone();
            copy["Meta"] = marked_meta(service, mark).into();
            let checks = self.checks_to_register(str_field(service, "ID"), mark);
            registrations.push(
                json!({ "Node": node, "Address": address, "SkipNodeUpdate": true, "Service": copy, "Checks": checks }),
            );
        }
        registrations
    }

    /// Returns the checks of a service, or with an empty id those of the host itself.
    fn checks_to_register(&self, service_id: &str, mark: Option<&str>) -> Vec<Value> {
        let mut copies = Vec::new();
        for check in self.checks.iter().filter(|check| str_field(check, "ServiceID") == service_id) {
            let mut copy = check.clone();
            copy["Node"] = self.name().into();
            // Both systems derive these from the definition, and Consul 1.8 refuses them.
            if let Some(fields) = copy.as_object_mut() {
                fields.retain(|field, _| field != "Interval" && field != "Timeout");
            }
            if let Some(mark) = mark {
                copy["Notes"] =
                    format!("{} {}", str_field(check, "Notes"), imported_check_note(mark)).trim_start().into();
            }
            copies.push(copy);
        }
        copies
    }

    /// Returns the host without the services and checks that were imported from `mark`.
    pub(super) fn without_imported(&self, mark: &str) -> Self {
        let mut own = self.clone();
        own.retain_services(|service| !is_imported(service, mark));
        // The cluster takes over the check of the host's liveness.
        own.checks.retain(|check| {
            check["CheckID"] == LIVENESS_CHECK_ID || !str_field(check, "Notes").ends_with(&imported_check_note(mark))
        });
        own
    }

    /// Returns deregistrations for everything that this host has and `wanted` has not.
    pub(super) fn deregistrations(&self, wanted: &Self) -> Vec<Value> {
        let ids = |rows: &[Value], field: &str| -> BTreeSet<String> {
            rows.iter().map(|row| str_field(row, field).to_owned()).collect()
        };
        let node = self.name();
        let services = &ids(&self.services, "ID") - &ids(&wanted.services, "ID");
        // A check cannot change its service, so one that has moved is removed as well.
        let stays = |check: &&Value| {
            wanted
                .checks
                .iter()
                .any(|other| ["CheckID", "ServiceID"].iter().all(|id| str_field(check, id) == str_field(other, id)))
        };
        let checks: BTreeSet<&str> =
            self.checks.iter().filter(|check| !stays(check)).map(|check| str_field(check, "CheckID")).collect();
        // The checks come first, because a service takes its checks with it.
        let checks = checks.iter().map(|id| json!({ "Node": node, "CheckID": id }));
        checks.chain(services.iter().map(|id| json!({ "Node": node, "ServiceID": id }))).collect()
    }
}

/// Returns the metadata of a host or a service, with the address that it is imported from.
fn marked_meta(row: &Value, mark: Option<&str>) -> Map<String, Value> {
    let mut meta = row["Meta"].as_object().cloned().unwrap_or_default();
    if let Some(mark) = mark {
        meta.insert(IMPORTED_FROM_META_KEY.to_owned(), mark.into());
    }
    meta
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(services: &[&str], checks: &[(&str, &str)]) -> CatalogHost {
        CatalogHost {
            node: json!({ "Node": "n", "Address": "10.0.0.1", "Meta": { "rack": "a" } }),
            services: services.iter().map(|id| json!({ "ID": id, "Service": "web" })).collect(),
            checks: checks.iter().map(|(id, of)| json!({ "CheckID": id, "ServiceID": of })).collect(),
        }
    }

    #[test]
    fn a_masked_password_is_taken_from_the_destination_and_never_copied() {
        let with_urls = |urls: [&str; 2]| {
            let mut host = host(&[], &[("same", ""), ("moved", "")]);
            for (check, url) in host.checks.iter_mut().zip(urls) {
                check["Definition"] = json!({ "HTTP": url });
            }
            host
        };
        let mut source = with_urls(["http://u:***@a/", "http://u:***@b/"]);
        assert_eq!(source.restore_passwords(Some(&with_urls(["http://u:p@a/"; 2]))), ["moved"]);
        assert_eq!(source.checks[0]["Definition"]["HTTP"], "http://u:p@a/");
        assert_eq!(source.checks[1]["Definition"], json!({}));
    }

    #[test]
    fn a_host_is_registered_with_its_origin_and_each_service_with_its_checks() {
        let all = host(&["w1", "w2"], &[("serfHealth", ""), ("up", "w2")]).registrations(Some("http://h:8500"));
        assert_eq!(all.len(), 3);
        assert_eq!(all[0]["NodeMeta"], json!({ "rack": "a", "imported-from": "http://h:8500" }));
        assert_eq!(all[0]["Checks"][0]["CheckID"], "serfHealth");
        assert_eq!((all[1]["Checks"].as_array().unwrap().len(), &all[2]["Checks"][0]["CheckID"]), (0, &json!("up")));
        assert_eq!(all[2]["Checks"][0]["Notes"], imported_check_note("http://h:8500"));
    }

    #[test]
    fn a_host_keeps_its_locality() {
        let mut located = host(&[], &[]);
        assert_eq!(located.registrations(None)[0].get("Locality"), None);
        located.node["Locality"] = json!({ "Region": "eu" });
        assert_eq!(located.registrations(None)[0]["Locality"]["Region"], "eu");
    }

    #[test]
    fn rows_that_the_source_no_longer_has_are_removed() {
        let here = host(&["w1", "w2"], &[("up", "w2"), ("disk", "")]);
        let there = host(&["w1"], &[("disk", "")]);
        assert_eq!(
            here.deregistrations(&there),
            [json!({ "Node": "n", "CheckID": "up" }), json!({ "Node": "n", "ServiceID": "w2" })]
        );
        assert!(there.deregistrations(&there).is_empty());
    }
}
