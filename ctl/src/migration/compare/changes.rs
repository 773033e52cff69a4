//! Finds out whether clients have changed the subject of a request after the first copy. The last copy removes such a difference.
//!
//! Consul reports the index of a service even to a client that may not read it. So an agent needs no token for this.

use super::{
    dns::LookupTarget,
    http::HttpProbe,
    requests::RequestKind,
    response_summary::Difference,
    scope::ComparisonScope,
    tokens::{AclLists, ImitatedClient},
};
use crate::{
    client::{ApiRequest, Client, path::Path},
    format::json::{array_field, str_field},
};
use hyper::StatusCode;
use serde_json::Value;
use std::collections::BTreeMap;

/// Created after the responses of a round, so that it knows each change that they show.
pub(super) struct PostCopyChangeDetector<'s> {
    scope: &'s ComparisonScope<'s>,
    is_changed_by_service: BTreeMap<String, bool>,
    /// Those of Consul and of Konsul.
    acl_lists: Option<[AclLists; 2]>,
}

impl<'s> PostCopyChangeDetector<'s> {
    pub(super) fn new(scope: &'s ComparisonScope<'s>) -> Self {
        Self { scope, is_changed_by_service: BTreeMap::new(), acl_lists: None }
    }

    /// Returns whether the difference may be due to a change of the token or the subject since the copy, or to a lock on the key.
    pub(super) async fn explains_difference(
        &mut self,
        content: &RequestKind,
        difference: &Difference,
    ) -> anyhow::Result<bool> {
        match content {
            RequestKind::Dns(lookup) => match &lookup.target {
                LookupTarget::Service(name) => self.has_service_changed(name).await,
                LookupTarget::PreparedQuery(name) => self.has_query_changed(name).await,
                LookupTarget::OwnNode(_) | LookupTarget::OutsideDomain => Ok(false),
            },
            RequestKind::Http(
                HttpProbe::ResponseHeaders | HttpProbe::ProxiedHostName | HttpProbe::WithoutCertificate,
                _,
            ) => Ok(false),
            RequestKind::Http(_, caller) if self.has_token_changed(caller).await? => Ok(true),
            RequestKind::Http(read, _) => match (read, &difference.item) {
                (HttpProbe::Services, Some(name)) | (HttpProbe::Instances(name), Some(_)) => {
                    self.has_service_changed(name).await
                }
                (HttpProbe::Key(_), Some(_)) => self.is_key_changed_or_locked(read.path()).await,
                _independent_of_data => Ok(false),
            },
        }
    }

    /// Sessions are not copied yet, and some take their keys with them.
    async fn is_key_changed_or_locked(&self, path: Path) -> anyhow::Result<bool> {
        match self.list_if_unchanged(&self.scope.consul, path).await? {
            Some(entries) => Ok(entries.iter().any(|entry| !str_field(entry, "Session").is_empty())),
            None => Ok(true),
        }
    }

    /// Returns a list of Consul, unless it has changed after the copy.
    async fn list_if_unchanged(&self, consul: &Client, path: Path) -> anyhow::Result<Option<Vec<Value>>> {
        let response = Box::pin(consul.send_allowing_status(&ApiRequest::get(path), StatusCode::NOT_FOUND)).await?;
        let has_changed = response.index() > Some(self.scope.copied_index);
        let list = response.list().await?;
        Ok(if has_changed { None } else { Some(list) })
    }

    async fn has_service_changed(&mut self, name: &str) -> anyhow::Result<bool> {
        if let Some(known) = self.is_changed_by_service.get(name) {
            return Ok(*known);
        }
        let path = HttpProbe::Instances(name.to_owned()).path();
        let has_changed = match self.list_if_unchanged(&self.scope.dns.consul, path.clone()).await? {
            Some(in_consul) => has_health_changed(&in_consul, &Box::pin(self.scope.dns.konsul.list(path)).await?),
            None => true,
        };
        self.is_changed_by_service.insert(name.to_owned(), has_changed);
        Ok(has_changed)
    }

    async fn has_query_changed(&mut self, name: &str) -> anyhow::Result<bool> {
        let query = match Box::pin(self.scope.dns.consul.get::<Value>(format!("/v1/query/{name}/explain"))).await {
            Err(error) if error.status() == Some(404) => return Ok(true),
            explained => explained?["Query"].take(),
        };
        let index = query["RaftIndex"]["ModifyIndex"].as_u64().max(query["ModifyIndex"].as_u64());
        Ok(index > Some(self.scope.copied_index)
            || self.has_service_changed(str_field(&query["Service"], "Service")).await?)
    }

    /// Returns whether the caller's token has changed since the copy. On an agent it returns false, because an agent cannot read policies.
    /// If those of its default token change, the operator has to repeat the switch.
    async fn has_token_changed(&mut self, caller: &ImitatedClient) -> anyhow::Result<bool> {
        let scope = self.scope;
        if !scope.is_server {
            return Ok(false);
        }
        let Some(accessor) = &caller.accessor else { return Ok(false) };
        // The lists are read once, at the first use.
        let [consul, konsul] = match &mut self.acl_lists {
            Some(lists) => lists,
            unread => unread.insert([
                Box::pin(AclLists::read(&scope.consul)).await?,
                Box::pin(AclLists::read(scope.konsul)).await?,
            ]),
        };
        Ok(consul.has_token_changed(accessor, konsul, scope.copied_index))
    }
}

/// Returns whether a check has different statuses in the two systems. That means that Konsul has seen a new result first, because the
/// previous step has already reported the checks that disagreed at that time.
fn has_health_changed(in_consul: &[Value], in_konsul: &[Value]) -> bool {
    fn status_by_check(instances: &[Value]) -> BTreeMap<[&str; 2], &str> {
        let checks = instances.iter().flat_map(|instance| array_field(instance, "Checks"));
        checks
            .map(|check| ([str_field(check, "Node"), str_field(check, "CheckID")], str_field(check, "Status")))
            .collect()
    }
    let consul_statuses = status_by_check(in_consul);
    status_by_check(in_konsul)
        .iter()
        .any(|(check, status)| consul_statuses.get(check).is_some_and(|other| other != status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_changed_check_status_counts_as_a_health_change_but_a_missing_instance_does_not() {
        let instance = |status: &str| [json!({ "Checks": [{ "Node": "n1", "CheckID": "up", "Status": status }] })];
        assert!(has_health_changed(&instance("passing"), &instance("critical")));
        assert!(has_health_changed(&instance("critical"), &instance("passing")));
        assert!(!has_health_changed(&instance("warning"), &instance("warning")));
        assert!(!has_health_changed(&instance("passing"), &[]));
        assert!(!has_health_changed(&[], &instance("passing")));
    }
}
