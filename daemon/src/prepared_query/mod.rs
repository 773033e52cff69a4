//! Runs prepared queries: selects the instances of a service for a client, and their order. The HTTP API and DNS use the same
//! functions, but this module does not depend on them.

pub(crate) mod near;
pub(crate) mod template;

use crate::acl::{Caller, Principal};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::prepared_query::{Failover, PreparedQuery, ServiceQuery};
use konsul_state::{Check, CheckStatus, Instance, Row, StateError, StringPairs, View};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use std::collections::BTreeMap;
use uuid::Uuid;

/// The prefix of a hashed token in a stored query. The state contains only the hash, not the secret.
const TOKEN_HASH_PREFIX: &str = "sha256:";

/// The reason why a query cannot be run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("Query not found")]
    NotFound,
    #[error("{0}")]
    Template(String),
    #[error("the definition of prepared query {id}")]
    DamagedDefinition { id: Uuid, source: serde_json::Error },
    #[error(transparent)]
    State(#[from] StateError),
}

/// Returns a stored query with its id and its indexes.
pub(crate) fn decode_stored(row: &Row<konsul_state::PreparedQuery<'_>>) -> Result<PreparedQuery, QueryError> {
    let id = Uuid::from_bytes(row.value.id);
    let query: PreparedQuery =
        serde_json::from_str(row.value.definition).map_err(|source| QueryError::DamagedDefinition { id, source })?;
    let create_index = row.create_index.get();
    let modify_index = row.modify_index.get();
    Ok(PreparedQuery { id: id.to_string(), create_index, modify_index, ..query })
}

/// Finds the query with this id or name, and renders it if it is a template.
pub(crate) fn find_and_render(name: &str, view: &View) -> Result<PreparedQuery, QueryError> {
    let row = match name.parse::<Uuid>() {
        Ok(id) => view.prepared_query(id.into_bytes())?,
        Err(_) => view.prepared_query_matching(name)?,
    };
    let query = decode_stored(&row.ok_or(QueryError::NotFound)?)?;
    template::rendered(&query, name).map_err(QueryError::Template)
}

/// Returns the stored form of a token, given the hash of its secret.
pub(crate) fn format_token_hash(hash: [u8; 32]) -> String {
    format!("{TOKEN_HASH_PREFIX}{}", STANDARD.encode(hash))
}

/// Returns the holder of the token with which a query runs, or `None` if the query runs with the permissions of its client.
pub(crate) fn caller_of_stored_token(query: &PreparedQuery) -> Option<Caller> {
    let hash = STANDARD.decode(query.token.strip_prefix(TOKEN_HASH_PREFIX)?).ok()?;
    Some(Caller::without_address(Principal::Bearer(hash.try_into().ok()?)))
}

/// Returns the parameter that lets another datacenter execute a query. It has neither the token, nor anything about this datacenter.
pub(crate) fn failover_parameter(query: &PreparedQuery) -> String {
    let service = ServiceQuery { failover: Failover::default(), near: String::new(), ..query.service.clone() };
    let portable = PreparedQuery { service, dns: query.dns.clone(), ..PreparedQuery::default() };
    let json = serde_json::to_vec(&portable).expect("wire types have string keys only");
    format!("definition={}", percent_encode(&json, NON_ALPHANUMERIC))
}

/// Parses the value of that parameter. The query runs with the permissions of the link, whichever token it names.
pub(crate) fn parse_for_failover(json: &[u8]) -> Result<PreparedQuery, String> {
    let PreparedQuery { service, dns, .. } =
        serde_json::from_slice(json).map_err(|error| format!("Invalid definition: {error}"))?;
    Ok(PreparedQuery { service, dns, ..PreparedQuery::default() })
}

/// Returns whether the query selects this instance. `checks`: those of the instance and of its host.
pub(crate) fn selects_instance(wanted: &ServiceQuery, instance: &Instance<'_>, checks: &[Row<Check<'_>>]) -> bool {
    let ignored = wanted.ignore_check_ids.as_deref().unwrap_or_default();
    let relevant_checks = checks.iter().map(|row| &row.value).filter(|check| !ignored.iter().any(|id| id == check.id));
    let status = relevant_checks.map(|check| check.status).max().unwrap_or(CheckStatus::Passing);
    let worst_accepted = if wanted.only_passing { CheckStatus::Passing } else { CheckStatus::Warning };
    let tags = instance.service.value.tags.as_deref().unwrap_or_default();
    status <= worst_accepted
        && wanted.tags.iter().flatten().all(|condition| meets_tag_condition(tags, condition))
        && has_meta(&instance.node.value.meta, &wanted.node_meta)
        && has_meta(&instance.service.value.meta, &wanted.service_meta)
}

/// `condition`: a tag that is required, or `!` and a tag that is forbidden.
fn meets_tag_condition(tags: &[&str], condition: &str) -> bool {
    let has_tag = |wanted: &str| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
    match condition.strip_prefix('!') {
        Some(forbidden) => !has_tag(forbidden),
        None => has_tag(condition),
    }
}

fn has_meta(meta: &Option<StringPairs<'_>>, wanted: &Option<BTreeMap<String, String>>) -> bool {
    let meta = meta.as_deref().unwrap_or_default();
    wanted.iter().flatten().all(|(name, value)| meta.contains(&(name, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prepared_query_runs_as_the_caller_of_its_stored_token_hash() {
        let query = |token: String| PreparedQuery { token, ..PreparedQuery::default() };
        assert_eq!(
            caller_of_stored_token(&query(format_token_hash([0xa5; 32]))),
            Some(Caller::without_address(Principal::Bearer([0xa5; 32])))
        );
        for other in ["", "secret", "sha256:", "sha256:AAAA"] {
            assert_eq!(caller_of_stored_token(&query(other.to_owned())), None, "{other}");
        }
    }
}
