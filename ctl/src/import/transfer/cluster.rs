//! Requests to the two clusters of an import. Each of them may be Consul or Konsul.

use super::MANAGEMENT_POLICY_ID;
use crate::{
    client::{
        ApiRequest, Client, bearer,
        server::{AddressOrigin, ServerAddress},
    },
    context::Context,
    format::json::{array_field, str_field},
};
use anyhow::Context as _;
use serde_json::Value;
use std::time::Duration;

/// Returns a client for the cluster that is imported. Without a file, it sends the same token as to this cluster.
pub(crate) fn source(from: &ServerAddress, token_file: Option<&str>, context: &Context) -> anyhow::Result<Client> {
    let token = token_file.map(bearer::read_token_file).transpose()?;
    Ok(context
        .client
        .with_servers(vec![from.clone()], Duration::MAX)
        .with_address_origin(AddressOrigin::Flag)
        .with_token(token))
}

/// The datacenters that a cluster knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Datacenters {
    pub(crate) local: String,
    /// Those that it is federated with.
    pub(crate) federated: Vec<String>,
}

impl Datacenters {
    pub(crate) async fn read(cluster: &Client) -> anyhow::Result<Self> {
        // This list needs no permission. It is sorted by distance, so the cluster's own name is the first.
        let names: Vec<String> = cluster.get("/v1/catalog/datacenters").await?;
        let (local, others) = names.split_first().context("the cluster lists no datacenter")?;
        Ok(Self { local: local.clone(), federated: others.to_vec() })
    }
}

/// Returns whether the lists of this cluster may be incomplete without saying so.
///
/// Konsul marks such a list with a header. Consul 1.8 does not, and only a token that may read policies can find out what it is denied.
/// So only a management token without further policies is known to see everything there.
pub(crate) async fn may_filter_lists_silently(cluster: &Client) -> anyhow::Result<bool> {
    if !cluster.reaches_consul().await {
        return Ok(false);
    }
    match cluster.get::<Value>("/v1/acl/token/self").await {
        Ok(token) => {
            let has_only_management_policy =
                matches!(array_field(&token, "Policies"), [only] if str_field(only, "ID") == MANAGEMENT_POLICY_ID);
            let sees_everything = has_only_management_policy && array_field(&token, "Roles").is_empty();
            Ok(!sees_everything)
        }
        // Access control is off.
        Err(error) if error.status() == Some(401) => Ok(false),
        // The request had no token.
        Err(error) if error.status() == Some(403) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Writes an object. Returns the reason if the cluster refuses this object, and an error if it would accept no other one either.
pub(crate) async fn write_or_rejection_reason(
    request: &ApiRequest,
    cluster: &Client,
) -> anyhow::Result<Option<String>> {
    match cluster.send_expecting_success(request).await {
        Ok(response) => {
            response.bytes().await?;
            Ok(None)
        }
        Err(error) if error.is_leaderless() || matches!(error.status(), None | Some(401 | 403)) => Err(error.into()),
        Err(error) => Ok(Some(error.to_string())),
    }
}
