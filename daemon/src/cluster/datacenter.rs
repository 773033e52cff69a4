//! The name of the datacenter, which belongs to the cluster but is not in its log.
//!
//! A host without `http.datacenter` learns the name when it joins or from `cluster init --datacenter`, and an agent also from the
//! server that it uses.
//!
//! A configured name always applies. If it differs, a new server is refused, a member is reported as a problem, and an agent warns.

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::text_formats::node::DATACENTER_KEY;
use konsul_replication::raft::{Consensus, MemberStatus};
use konsul_replication::tls::is_node_name;
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer};
use std::sync::Arc;
use std::time::Duration;

/// The request for the name that a member uses, and the first byte of the response.
pub const MESSAGE_TAG: u8 = b'd';
/// A member that does not answer must not delay the list of problems.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// The labels of a DNS name that determine the type of the preceding labels. The last three are types of Consul that do not exist here.
pub const LOOKUP_TYPE_LABELS: [&str; 7] = ["service", "node", "addr", "query", "connect", "ingress", "virtual"];

/// The reason why `web.service.NAME.consul` cannot refer to a datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnusableName {
    #[error("it has to consist of 1 to 63 letters, digits, - and _")]
    NotOneLabel,
    #[error("a label that begins with _ names a service in DNS")]
    ServiceLabel,
    #[error("this word has a meaning of its own in DNS names")]
    Reserved,
}

/// Checks that DNS names can contain this name of a datacenter.
pub fn check_name(name: &str) -> Result<(), UnusableName> {
    if !is_node_name(name) || name.contains('.') {
        Err(UnusableName::NotOneLabel)
    } else if name.starts_with('_') {
        Err(UnusableName::ServiceLabel)
    } else if LOOKUP_TYPE_LABELS.iter().any(|label| label.eq_ignore_ascii_case(name)) {
        Err(UnusableName::Reserved)
    } else {
        Ok(())
    }
}

/// The name at the end of a message about joining. `None`: the sender names none, and nothing is encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedDatacenter(pub Option<String>);

impl Encode for ReportedDatacenter {
    fn put(&self, to: &mut Writer) {
        if let Some(name) = &self.0 {
            to.str(name);
        }
    }
}

impl Decode<'_> for ReportedDatacenter {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<ReportedDatacenter, DecodeError> {
        if from.rest().is_empty() {
            return Ok(ReportedDatacenter(None));
        }
        Ok(ReportedDatacenter(Some(from.str(name)?.to_owned())))
    }
}

impl ReportedDatacenter {
    /// Returns the reason why a host that is configured with this name does not fit its cluster, or `None` if it does.
    pub fn describe_mismatch(&self, of_cluster: &str) -> Option<String> {
        let configured = self.0.as_ref().filter(|configured| *configured != of_cluster)?;
        Some(format!(
            "the cluster is the datacenter {of_cluster}, but this host has {DATACENTER_KEY} = {configured:?}; remove or \
             correct this key, and restart the host's konsuld"
        ))
    }
}

/// The name that the HTTP API of this host uses. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Datacenter {
    configured_name: Option<Arc<String>>,
    name_in_cluster: Arc<ArcSwap<String>>,
}

impl Datacenter {
    /// `of_cluster`: the name of the cluster, as far as this host knows it.
    pub fn new(configured: Option<String>, of_cluster: String) -> Datacenter {
        Datacenter {
            configured_name: configured.map(Arc::new),
            name_in_cluster: Arc::new(ArcSwap::from_pointee(of_cluster)),
        }
    }

    pub fn name(&self) -> Arc<String> {
        self.configured_name.clone().unwrap_or_else(|| self.name_in_cluster.load_full())
    }

    /// Records the name that a server uses, and warns if another one is configured.
    pub fn set_name_in_cluster(&self, of_cluster: &str) {
        self.name_in_cluster.store(Arc::new(of_cluster.to_owned()));
        if let Some(why) = self.describe_mismatch() {
            tracing::warn!("{why}");
        }
    }

    /// Describes a configured name that differs from that of the cluster.
    pub fn describe_mismatch(&self) -> Option<String> {
        let configured = ReportedDatacenter(self.configured_name.as_deref().cloned());
        configured.describe_mismatch(&self.name_in_cluster.load())
    }
}

/// A member, and the name that it uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberDatacenter {
    pub member: String,
    pub name: String,
}

/// Answers the request of another member.
pub fn respond_with_name(own_name: &str) -> Bytes {
    [&[MESSAGE_TAG], own_name.as_bytes()].concat().into()
}

/// Returns the names that the members use, the lowest node id first. Members that do not answer are missing.
pub async fn query_members(consensus: &Consensus, own_name: &str) -> Vec<MemberDatacenter> {
    let status = consensus.status();
    let own_id = status.node.id;
    let mut members = status.members;
    members.sort_by_key(|member| member.peer.id);
    let mut requests = Vec::new();
    for MemberStatus { peer, .. } in members {
        requests.push(async move {
            let name = if peer.id == own_id {
                own_name.to_owned()
            } else {
                let response = consensus.call_member(&peer, &[MESSAGE_TAG], REQUEST_TIMEOUT).await.ok()?;
                str::from_utf8(response.strip_prefix(&[MESSAGE_TAG])?).ok()?.to_owned()
            };
            Some(MemberDatacenter { member: peer.info.name, name })
        });
    }
    join_all(requests).await.into_iter().flatten().collect()
}
