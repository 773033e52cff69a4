//! Tokens, policies, roles and prepared queries that refer to this datacenter by a name that it no longer has.
//!
//! The leader records each name with the index at which it ended. An object that was changed later may mean another datacenter that has
//! this name now, so it is not reported. A name leaves the record with its last object, which ends the work of searching for them.

use crate::acl::AclGuard;
use crate::backup::{ReportError, decode_or_default, update_record};
use konsul_api::prepared_query::PreparedQuery;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_replication::raft::{Consensus, Consistency};
use konsul_replication::telemetry::chain;
use konsul_state::{Identities, Level, Resource, Row, StateError, View, encode_versioned, fields};
use std::time::Duration;
use uuid::Uuid;

const RECORD_KEY: &[u8] = b"datacenter-names";
const RECORD_VERSION: u8 = 1;
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The most objects that a problem names.
const LISTED_OBJECTS_MAX: usize = 10;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct NameRecord {
    /// Empty until a leader has recorded it.
    current: String,
    former: Vec<FormerName>,
}

fields!(NameRecord { current, former });

#[derive(Debug, Clone, PartialEq, Eq)]
struct FormerName {
    name: String,
    ended_at_index: u64,
}

fields!(FormerName { name, ended_at_index });

impl NameRecord {
    fn read(view: &View) -> Result<NameRecord, StateError> {
        decode_or_default(RECORD_VERSION, view.cluster_record(RECORD_KEY)?.map(|(record, _)| record))
    }

    fn rename(&mut self, name: &str, index: u64) {
        let before = std::mem::replace(&mut self.current, name.to_owned());
        if !before.is_empty() {
            self.former.push(FormerName { name: before, ended_at_index: index });
        }
        self.former.retain(|former| !former.name.eq_ignore_ascii_case(name));
    }
}

/// Records the name that this leader uses, and keeps the former names current. Never returns.
pub(crate) async fn record_datacenter_name(consensus: &Consensus, name: &str) {
    loop {
        // The permit waits for the entries of earlier leaders, which may contain the record.
        if consensus.permit(Consistency::Leader).await.is_ok()
            && let Err(error) = record(consensus, name).await
        {
            tracing::debug!(error = chain(&error), "the name of the datacenter was not recorded; it tries again");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Writes the updated record if it differs from the stored one. Writes nothing if the stored record changes in the meantime.
async fn record(consensus: &Consensus, name: &str) -> Result<(), ReportError> {
    let (before, after) =
        consensus.state().view().and_then(|view| Ok((NameRecord::read(&view)?, updated(&view, name)?)))?;
    if after == before {
        return Ok(());
    }
    update_record(consensus, RECORD_KEY, |stored| {
        let is_unchanged = decode_or_default::<NameRecord>(RECORD_VERSION, stored)? == before;
        Ok(is_unchanged.then(|| encode_versioned(RECORD_VERSION, &after)))
    })
    .await
}

/// Returns the record for this name, without the former names that no object has.
fn updated(view: &View, name: &str) -> Result<NameRecord, StateError> {
    let mut record = NameRecord::read(view)?;
    record.rename(name, view.applied_index()?.get());
    for former in std::mem::take(&mut record.former) {
        let rename = Rename { former: &former, current: name };
        let is_still_used = !rename.outdated_objects(view)?.is_empty();
        if is_still_used {
            record.former.push(former);
        }
    }
    Ok(record)
}

#[derive(Clone, Copy)]
struct Rename<'r> {
    former: &'r FormerName,
    current: &'r str,
}

impl Rename<'_> {
    /// Returns the kind and the name of each object that has only the former name, and has not been changed since.
    fn outdated_objects(self, view: &View) -> Result<Vec<String>, StateError> {
        let mut found = Vec::new();
        for policy in view.acl_policies()? {
            if self.precedes(&policy) && self.is_outdated(&policy.value.datacenters) {
                found.push(format!("policy {}", policy.value.name));
            }
        }
        for role in view.acl_roles()? {
            if self.precedes(&role) && self.has_outdated_identity(&role.value.identities) {
                found.push(format!("role {}", role.value.name));
            }
        }
        for token in view.acl_tokens()? {
            if self.precedes(&token) && self.has_outdated_identity(&token.value.identities) {
                found.push(format!("token {}", Uuid::from_bytes(token.value.accessor)));
            }
        }
        for row in view.prepared_queries()?.iter().filter(|row| self.precedes(row)) {
            // A query with a damaged definition fails under any name.
            let Ok(query) = serde_json::from_str::<PreparedQuery>(row.value.definition) else { continue };
            if self.is_outdated(query.service.failover.datacenters.as_deref().unwrap_or_default()) {
                // The id of a query without a name is a secret.
                found.push(format!("query {}", if query.name.is_empty() { "without a name" } else { &query.name }));
            }
        }
        Ok(found)
    }

    fn precedes<T>(self, row: &Row<T>) -> bool {
        row.modify_index.get() <= self.former.ended_at_index
    }

    fn is_outdated(self, datacenters: &[impl AsRef<str>]) -> bool {
        let has = |name: &str| datacenters.iter().any(|named| named.as_ref().eq_ignore_ascii_case(name));
        has(&self.former.name) && !has(self.current)
    }

    fn has_outdated_identity(self, Identities { services, nodes }: &Identities<'_>) -> bool {
        let datacenters_of = |host: &str| -> Vec<&str> {
            nodes.iter().filter(|node| node.name == host).map(|node| node.datacenter).collect()
        };
        services.iter().any(|service| self.is_outdated(&service.datacenters))
            || nodes.iter().any(|node| self.is_outdated(&datacenters_of(node.name)))
    }
}

/// Returns one problem for each former name that objects still have.
pub(super) fn find_problems(view: &View, guard: &AclGuard) -> Result<Vec<Problem>, StateError> {
    let NameRecord { current, former } = NameRecord::read(view)?;
    let mut found = Vec::new();
    for former in &former {
        let objects = Rename { former, current: &current }.outdated_objects(view)?;
        if objects.is_empty() {
            continue;
        }
        let cause = if guard.allows(Resource::Acl, b"", Level::Read) {
            listed(&objects)
        } else {
            "listing them needs the permission acl:read".to_owned()
        };
        let name = &former.name;
        let text = format!("the datacenter is now {current}, but tokens, policies or queries still name {name}");
        found.push(Problem {
            explanation: Explanation { cause, ..Explanation::default() },
            ..Problem::new(format!("former-name/{name}"), ProblemReason::FormerDatacenterNamed, Severity::Warning, text)
        });
    }
    Ok(found)
}

fn listed(objects: &[String]) -> String {
    match objects.split_at_checked(LISTED_OBJECTS_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => objects.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{NodeIdentity, ServiceIdentity};

    #[test]
    fn a_name_is_former_from_its_end_until_it_returns() {
        let mut record = NameRecord::default();
        let mut rename = |name, index| {
            record.rename(name, index);
            record.former.iter().map(|it| format!("{} {}", it.name, it.ended_at_index)).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(rename("dc1", 1), "");
        assert_eq!(rename("DC1", 2), "");
        assert_eq!(rename("dc2", 3), "DC1 3");
        assert_eq!(rename("dc2", 4), "DC1 3");
        assert_eq!(rename("dc1", 5), "dc2 5");
    }

    #[test]
    fn an_identity_is_outdated_if_it_has_the_former_name_without_the_current_one() {
        let rename = Rename { former: &FormerName { name: "dc1".to_owned(), ended_at_index: 9 }, current: "dc2" };
        for (datacenters, expected) in [(&[][..], false), (&["DC1"], true), (&["dc1", "dc2"], false), (&["dc3"], false)]
        {
            let services = vec![ServiceIdentity { name: "web", datacenters: datacenters.to_vec() }];
            let of_host = |datacenter| NodeIdentity { name: "db1", datacenter };
            let mut nodes: Vec<_> = datacenters.iter().copied().map(of_host).collect();
            nodes.push(NodeIdentity { name: "db2", datacenter: "dc2" });
            for identities in [Identities { services, nodes: Vec::new() }, Identities { services: Vec::new(), nodes }] {
                assert_eq!(rename.has_outdated_identity(&identities), expected, "{identities:?}");
            }
        }
    }
}
