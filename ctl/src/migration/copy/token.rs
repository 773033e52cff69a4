//! Replaces the management token of the move if it was deleted after the switch.
//!
//! Consul still knows only its old tokens, and none of them may become valid in Konsul again. So Konsul creates a new token, and the
//! operator's token serves once, to create the same one in Consul.

use crate::{
    client::{ApiRequest, Client},
    import::transfer::MANAGEMENT_POLICY,
    json::text,
    migration::{
        host::system::{self, Readers},
        record::{State, TOKEN_DESCRIPTION},
    },
};
use anyhow::{Context as _, bail};
use hyper::header::HeaderValue;
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::time::{Instant, sleep};

/// The file in which the command leaves the operator's token for the service of this host.
const OFFERED: &str = "consul.token";
/// A server of Consul may be replaying its log, and remembers for 30 s that a token was unknown.
const CATCH_UP: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(100);

fn management() -> Value {
    json!({ "Description": TOKEN_DESCRIPTION, "Policies": [{ "ID": MANAGEMENT_POLICY }] })
}

/// Creates the new token in Konsul, unless an earlier command has, and stores the operator's token for the next attempt.
pub(crate) async fn offer(secret: &HeaderValue, state: &mut State, konsul: &Client) -> anyhow::Result<()> {
    let tokens: Vec<Value> = konsul.get("/v1/acl/tokens").await?;
    let token = match tokens.into_iter().find(|token| token["Description"] == TOKEN_DESCRIPTION) {
        Some(token) => token,
        None => konsul.json(&ApiRequest::put("/v1/acl/token").json(&management())?).await?,
    };
    state.accessor = Some(text(&token, "AccessorID").to_owned());
    system::save(&system::own(OFFERED), secret, Readers::Root)
}

/// Returns the operator's token, if there is one, and removes its file.
pub(super) fn take_offered() -> anyhow::Result<Option<HeaderValue>> {
    let path = system::own(OFFERED);
    let secret = path.exists().then(|| fs::read(&path)).transpose().context("read the token of Consul")?;
    system::remove(&path)?;
    Ok(secret.map(HeaderValue::try_from).transpose()?)
}

/// Makes sure that Consul knows the token of the move, which this client sends.
pub(super) async fn introduce(
    secret: &HeaderValue,
    offered: Option<HeaderValue>,
    state: &State,
    consul: &Client,
) -> anyhow::Result<()> {
    match consul.get::<Value>("/v1/acl/token/self").await {
        Err(error) if error.status() == Some(403) => create(secret, offered, state, consul).await?,
        known => drop(known?),
    }
    // The leader has answered so far. This request is judged by the server of this host.
    let end = Instant::now() + CATCH_UP;
    loop {
        match consul.get::<Value>("/v1/agent/members").await {
            Err(error) if error.status() == Some(403) && Instant::now() < end => sleep(RETRY).await,
            accepted => return Ok(accepted.map(drop)?),
        }
    }
}

async fn create(
    secret: &HeaderValue,
    offered: Option<HeaderValue>,
    state: &State,
    consul: &Client,
) -> anyhow::Result<()> {
    let advice = "name a management token that Consul had at the switch with --token-file";
    let Some(offered) = offered else { bail!("Consul does not know the token of the move; {advice}") };
    let mut token = management();
    (token["AccessorID"], token["SecretID"]) = (json!(state.accessor), secret.to_str()?.into());
    match consul.again().by(Some(offered)).json::<Value>(&ApiRequest::put("/v1/acl/token").json(&token)?).await {
        Err(error) if error.status() == Some(403) => bail!("Consul refuses the token of --token-file; {advice}"),
        created => Ok(created.map(drop)?),
    }
}
