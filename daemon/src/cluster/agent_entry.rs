//! Joins a host to a cluster without making it a member: its agent uses the servers of the cluster. The host keeps one file, which has the
//! private key by which the cluster knows it.

use super::datacenter::ReportedDatacenter;
use super::enrol::{self, JoinOutcome, JoiningNode, RefusalCode};
use super::identity::IdentityFiles;
use super::init_or_join_requests::InitOrJoinError;
use super::new_node::NewNodeConfig;
use super::server_entry::{
    JOIN_TIMEOUT, JoinParameters, NO_CONTACT_MESSAGE, RETRY_DELAY_MAX, RETRY_DELAY_MIN, describe_failed_discovery,
};
use super::token::{Purpose, Token};
use konsul_replication::durable::{self, DurableError};
use konsul_replication::raft::SupportedVersions;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{TlsCredentials, warn_if_exposed};
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tokio::time::Instant;

/// The file with the identity in the data directory.
const IDENTITY_FILE: &str = "agent.json";

/// What an agent must not forget.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentIdentity {
    pub cluster_id: [u8; 16],
    /// The name of the host.
    pub name: String,
    /// SHA-256 of the public key of the cluster's CA, by which the agent recognizes servers.
    pub pin: [u8; 32],
    /// Addresses of the servers, `host:port`.
    pub servers: Vec<String>,
    /// The private key of the host.
    pub key_pem: String,
    /// Whether the host has joined, and no agent has used this identity yet. So no copy of the host can use it either.
    #[serde(default)]
    pub is_unused: bool,
    /// The name of the datacenter; `None`: no server has named it yet.
    #[serde(default)]
    pub datacenter: Option<String>,
}

/// Without the key, because logs must not contain it.
impl fmt::Debug for AgentIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentIdentity")
            .field("name", &self.name)
            .field("servers", &self.servers)
            .finish_non_exhaustive()
    }
}

/// The reason why the identity of this host cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum AgentIdentityError {
    #[error("read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is damaged; restore it, or remove it and join the cluster again with a new token")]
    Damaged { path: PathBuf, source: serde_json::Error },
}

impl AgentIdentity {
    /// Loads the identity of this host; `None`: it has no agent.
    pub fn load(data_dir: &Path) -> Result<Option<AgentIdentity>, AgentIdentityError> {
        let path = data_dir.join(IDENTITY_FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            // A directory that this process cannot enter is reported, with advice, when the storage is opened there.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && path.try_exists().is_err() => return Ok(None),
            Err(source) => return Err(AgentIdentityError::Read { path, source }),
        };
        warn_if_exposed("this host's private key", &path);
        serde_json::from_slice(&text).map(Some).map_err(|source| AgentIdentityError::Damaged { path, source })
    }

    /// Stores the identity of this host.
    pub fn store(&self, data_dir: &Path) -> Result<(), DurableError> {
        let text = serde_json::to_vec(self).expect("it consists of texts and numbers");
        durable::write(&data_dir.join(IDENTITY_FILE), &text)?;
        if let Err(error) = IdentityFiles::in_data_dir(data_dir).remove_joining_key() {
            tracing::debug!(%error, "the key for joining was not removed");
        }
        Ok(())
    }

    /// Deletes the identity, after this host was removed from the cluster.
    pub fn remove(data_dir: &Path) -> Result<(), DurableError> {
        durable::remove(&data_dir.join(IDENTITY_FILE)).map(drop)
    }
}

/// A host that asks to be admitted.
struct JoiningAgent<'t> {
    token: &'t Token,
    /// The key of the cluster's CA, according to the token.
    ca_pin: [u8; 32],
    applicant: JoiningNode,
}

/// The results of one round of requests.
#[derive(Debug, Default)]
struct JoinFailures {
    refusal: Option<(RefusalCode, String)>,
    /// The reason why the last contact point did not decide.
    last_error: Option<String>,
}

/// Asks the addresses in the token once. `files`: the certificate of this host, if it brings one. The caller stores the identity.
pub async fn try_join(
    token: &Token,
    name: &str,
    files: Option<TlsCredentials>,
    data_dir: &Path,
) -> Result<AgentIdentity, InitOrJoinError> {
    let mut candidate = JoiningAgent::new(token, name, data_dir)?;
    candidate.try_contacts(token.contacts(), files).await.map_err(JoinFailures::into_error)
}

/// Lets a host join again that has lost its servers, under the same key. `found`: addresses to ask after those of the token.
pub async fn join_again(
    token: &Token,
    found: Vec<String>,
    identity: &AgentIdentity,
    files: Option<TlsCredentials>,
) -> Result<AgentIdentity, InitOrJoinError> {
    let key = KeyPair::from_pem(&identity.key_pem).map_err(|error| InitOrJoinError::failed(&error))?;
    let contacts: Vec<String> = token.contacts().iter().cloned().chain(found).collect();
    JoiningAgent::with_key(token, &identity.name, key)?
        .try_contacts(&contacts, files)
        .await
        .map_err(JoinFailures::into_error)
}

/// Asks the addresses in `preferred_contacts`, those of the token and those that discovery finds, until one admits this host. If an
/// operator waits, a refusal or a long silence is reported instead of retried. The caller stores the identity.
pub async fn join(parameters: &JoinParameters<'_>, me: &NewNodeConfig) -> Result<AgentIdentity, InitOrJoinError> {
    let JoinParameters { token, preferred_contacts, discovery, is_interactive, .. } = parameters;
    let mut candidate = JoiningAgent::new(token, &me.name, &me.data_dir)?;
    let started = Instant::now();
    let mut pause = RETRY_DELAY_MIN;
    let mut last_reported = None;
    loop {
        let discovered = discovery.find_contact_points().await.into_iter().map(|point| point.address);
        let contacts: Vec<String> =
            preferred_contacts.iter().chain(token.contacts()).cloned().chain(discovered).collect();
        let mut failures = match candidate.try_contacts(&contacts, me.files()).await {
            Ok(identity) => return Ok(identity),
            Err(failures) => failures,
        };
        if contacts.is_empty() {
            failures.last_error = discovery.why_nothing_found().as_deref().map(describe_failed_discovery);
        }
        let is_final = failures.refusal.as_ref().is_some_and(|(code, _)| *code != RefusalCode::TryLater);
        let error = failures.into_error();
        if *is_interactive && (is_final || started.elapsed() >= JOIN_TIMEOUT) {
            return Err(error);
        }
        if last_reported.as_ref() != Some(&error) {
            tracing::warn!(%error, "the agent of this host has not joined its cluster yet; it tries again");
            parameters.report_waiting_reason(&format!("joining with a token; {error}"));
            last_reported = Some(error);
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = (pause * 2).min(RETRY_DELAY_MAX);
    }
}

impl JoiningAgent<'_> {
    fn new<'t>(token: &'t Token, name: &str, data_dir: &Path) -> Result<JoiningAgent<'t>, InitOrJoinError> {
        // The key is the same after a crash, so that a host that missed the response is not refused because of its own name.
        let key = IdentityFiles::in_data_dir(data_dir).load_or_create_joining_key();
        JoiningAgent::with_key(token, name, key.map_err(|error| InitOrJoinError::failed(&error))?)
    }

    fn with_key<'t>(token: &'t Token, name: &str, key: KeyPair) -> Result<JoiningAgent<'t>, InitOrJoinError> {
        let Purpose::Agent { ca_pin } = token.purpose() else {
            let why = "this token is for members; create one with `konsulctl cluster generate-token --role agent`";
            return Err(InitOrJoinError::Refused { why: why.to_owned() });
        };
        let applicant = JoiningNode {
            name: name.to_owned(),
            rpc_address: String::new(),
            http_url: String::new(),
            versions: SupportedVersions::THIS_BINARY,
            // An agent with another name is admitted and warns, because servers decide about permissions and DNS names.
            datacenter: ReportedDatacenter(None),
            link: None,
            key,
            files: None,
        };
        Ok(JoiningAgent { token, ca_pin, applicant })
    }

    /// Returns the identity of this host if one of these addresses admits it.
    async fn try_contacts(
        &mut self,
        contacts: &[String],
        files: Option<TlsCredentials>,
    ) -> Result<AgentIdentity, JoinFailures> {
        self.applicant.files = files;
        let mut failures = JoinFailures::default();
        for contact in contacts {
            match enrol::join(self.token, contact, &self.applicant).await {
                Ok(JoinOutcome::AgentAdmitted {
                    cluster_id,
                    member_addresses: servers,
                    datacenter: ReportedDatacenter(datacenter),
                }) => {
                    let cluster = uuid::Uuid::from_bytes(cluster_id);
                    tracing::info!(%cluster, "the cluster admitted the agent of this host");
                    return Ok(AgentIdentity {
                        cluster_id,
                        name: self.applicant.name.clone(),
                        pin: self.ca_pin,
                        servers,
                        key_pem: self.applicant.key.serialize_pem(),
                        is_unused: true,
                        datacenter,
                    });
                }
                Ok(JoinOutcome::Refused { code, why }) => failures.refusal = Some((code, why)),
                Ok(JoinOutcome::NotLeader { .. }) => {
                    failures.last_error = Some("the cluster has no leader at present".to_owned())
                }
                Ok(JoinOutcome::NotMember | JoinOutcome::Admitted(_)) => {
                    failures.last_error = Some(format!("{contact} does not belong to the cluster of the token"));
                }
                Err(error) => failures.last_error = Some(chain(&error)),
            }
        }
        Err(failures)
    }
}

impl JoinFailures {
    fn into_error(self) -> InitOrJoinError {
        match self.refusal {
            Some((_, why)) => {
                InitOrJoinError::Refused { why: format!("this host was not admitted to the cluster: {why}") }
            }
            None => {
                InitOrJoinError::Unreachable { why: self.last_error.unwrap_or_else(|| NO_CONTACT_MESSAGE.to_owned()) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn an_agent_identity_is_stored_privately_loaded_unchanged_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(AgentIdentity::load(dir.path()).unwrap(), None);
        let key = IdentityFiles::in_data_dir(dir.path()).load_or_create_joining_key().unwrap();
        let identity = AgentIdentity {
            cluster_id: [7; 16],
            name: "web7".to_owned(),
            pin: [9; 32],
            servers: vec!["10.0.0.1:8300".to_owned()],
            key_pem: key.serialize_pem(),
            is_unused: true,
            datacenter: Some("eu1".to_owned()),
        };
        identity.store(dir.path()).unwrap();
        assert_eq!(AgentIdentity::load(dir.path()).unwrap(), Some(identity));
        let mode = std::fs::metadata(dir.path().join(IDENTITY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        std::fs::write(dir.path().join(IDENTITY_FILE), "{}").unwrap();
        let error = AgentIdentity::load(dir.path()).unwrap_err();
        assert!(error.to_string().contains("agent.json is damaged"), "{error}");
        AgentIdentity::remove(dir.path()).unwrap();
        assert_eq!(AgentIdentity::load(dir.path()).unwrap(), None);
    }
}
