//! Seals and opens the secrets among the settings, with the cluster's data key.

use crate::cluster::identity::SecretSealer;
use crate::cluster_settings::{StoredSetting, StoredSettings};
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use crate::http::routes::cluster::join_token::ensure_own_ca;
use konsul_api::settings::{HostSettings, NAMES, is_secret};
use konsul_replication::requester::Requester;
use konsul_replication::telemetry::chain;

/// Binds a sealed value to its setting.
fn purpose(name: &str) -> Vec<u8> {
    format!("konsul setting v1 {name}").into_bytes()
}

/// Runs a write that changes no setting. It does not count as the start of the request, so the client can still give up the change.
pub(super) fn preparation<F: Future>(write: F) -> impl Future<Output = F::Output> {
    Requester::default().scope(Box::pin(write))
}

/// Returns a setting in the form in which it is stored.
pub(super) async fn to_stored(
    context: &MemberContext,
    host: &str,
    name: &str,
    value: &str,
) -> Result<StoredSetting, ApiError> {
    let setting =
        StoredSetting { host: host.to_owned(), name: name.to_owned(), value: String::new(), sealed: Vec::new() };
    if !is_secret(name, value) {
        return Ok(StoredSetting { value: value.to_owned(), ..setting });
    }
    let Some(ca) = &context.cluster.certificates.ca else {
        return Err(ApiError::conflict(format!(
            "{name} is a secret, and sealing it needs tls.mode = \"required\" on all servers; see the runbook \
             migrate-to-tls.md"
        )));
    };
    let sealer = SecretSealer::of(ca);
    if sealer.lacks_join_tokens() {
        preparation(ensure_own_ca(context)).await?;
    }
    let sealed = preparation(sealer.seal(value.as_bytes(), &purpose(name))).await;
    let sealed =
        sealed.map_err(|error| ApiError::conflict(format!("seal {name}: {}", chain(&error))).with_reason_of(&error))?;
    Ok(StoredSetting { sealed, ..setting })
}

/// Returns the value of a setting, or `None` if this server lacks the key that opens it.
pub(super) fn open(context: &MemberContext, setting: &StoredSetting) -> Option<String> {
    if setting.sealed.is_empty() {
        return Some(setting.value.clone());
    }
    let sealer = SecretSealer::of(context.cluster.certificates.ca.as_ref()?);
    String::from_utf8(sealer.unseal(&setting.sealed, &purpose(&setting.name)).ok()?).ok()
}

/// Returns the settings that apply to this host.
pub(super) fn open_for_host(context: &MemberContext, stored: &StoredSettings, host: &str) -> HostSettings {
    let mut opened = HostSettings {
        own_copy: stored.has_own_copy(host),
        imported_files: stored.imported_files.clone(),
        ..HostSettings::default()
    };
    for setting in NAMES.into_iter().filter_map(|name| stored.effective(host, name)) {
        match open(context, setting) {
            Some(value) => drop(opened.values.insert(setting.name.clone(), value)),
            None => opened.unreadable.push(setting.name.clone()),
        }
    }
    opened
}
