//! Replaces the management token of the move if it was deleted after the switch.
//!
//! Consul still knows only its old tokens, and none of them may become valid in Konsul again. So Konsul creates a new token, and the
//! operator's token serves once, to create the same one in Consul.

use crate::{
    client::{ApiRequest, Client},
    format::json::str_field,
    import::transfer::MANAGEMENT_POLICY_ID,
    migration::{
        host::system::{self, ReadableBy},
        record::{MigrationState, TOKEN_DESCRIPTION},
    },
};
use anyhow::{Context as _, bail};
use hyper::header::HeaderValue;
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::time::{Instant, sleep};

/// The file in which the command leaves the operator's token for the service of this host.
const OPERATOR_TOKEN_FILE: &str = "consul.token";
/// A server of Consul may be replaying its log, and remembers for 30 s that a token was unknown.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

fn management_token_body() -> Value {
    json!({ "Description": TOKEN_DESCRIPTION, "Policies": [{ "ID": MANAGEMENT_POLICY_ID }] })
}

/// Creates the new token in Konsul, unless an earlier command has, and stores the operator's token for the next attempt.
pub(crate) async fn prepare_replacement(
    secret: &HeaderValue,
    state: &mut MigrationState,
    konsul: &Client,
) -> anyhow::Result<()> {
    let tokens: Vec<Value> = konsul.get("/v1/acl/tokens").await?;
    let token = match tokens.into_iter().find(|token| token["Description"] == TOKEN_DESCRIPTION) {
        Some(token) => token,
        None => konsul.send_for_json(&ApiRequest::put("/v1/acl/token").json(&management_token_body())?).await?,
    };
    state.accessor = Some(str_field(&token, "AccessorID").to_owned());
    system::write_file_durably(&system::state_path(OPERATOR_TOKEN_FILE), secret, ReadableBy::Root)
}

/// Returns the operator's token, if there is one, and removes its file.
pub(super) fn take_operator_token() -> anyhow::Result<Option<HeaderValue>> {
    let path = system::state_path(OPERATOR_TOKEN_FILE);
    let secret = if path.exists() { Some(fs::read(&path).context("read the token of Consul")?) } else { None };
    system::remove_file_durably(&path)?;
    Ok(secret.map(HeaderValue::try_from).transpose()?)
}

/// Creates the migration's token in Consul if it is unknown there, and waits until the server of this host accepts it. `consul` sends that
/// token, whose secret is `secret`.
pub(super) async fn ensure_in_consul(
    secret: &HeaderValue,
    operator_token: Option<HeaderValue>,
    state: &MigrationState,
    consul: &Client,
) -> anyhow::Result<()> {
    match consul.get::<Value>("/v1/acl/token/self").await {
        Err(error) if error.status() == Some(403) => create_in_consul(secret, operator_token, state, consul).await?,
        Err(error) => return Err(error.into()),
        Ok(_) => {}
    }
    // The leader answered the requests above. The server of this host authorizes the next one itself, and may lag behind.
    let end = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        match consul.get::<Value>("/v1/agent/members").await {
            Err(error) if error.status() == Some(403) && Instant::now() < end => sleep(RETRY_DELAY).await,
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(()),
        }
    }
}

async fn create_in_consul(
    secret: &HeaderValue,
    operator_token: Option<HeaderValue>,
    state: &MigrationState,
    consul: &Client,
) -> anyhow::Result<()> {
    let advice = "name a management token that Consul had at the switch with --token-file";
    let Some(operator_token) = operator_token else { bail!("Consul does not know the migration's token; {advice}") };
    let mut token = management_token_body();
    token["AccessorID"] = json!(state.accessor);
    token["SecretID"] = secret.to_str()?.into();
    let as_operator = consul.recreate().with_token(Some(operator_token));
    match as_operator.send_for_json::<Value>(&ApiRequest::put("/v1/acl/token").json(&token)?).await {
        Err(error) if error.status() == Some(403) => bail!("Consul refuses the token of --token-file; {advice}"),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(()),
    }
}
