//! Certificates of a cluster's own CA, issued in the same way as by the leader.

use crate::peer::fake::CLUSTER;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{LocalIdentity, Transport};
use konsul_replication::tls::{MemberId, PeerTls, TlsCredentials, TlsVersion};
use konsuld::cluster::ca::{Ca, IssueTimeAndLifetime, Subject, new_csr};
use std::time::Duration;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn now_ms() -> u64 {
    Clock::start().wall().as_millis()
}

pub(crate) fn new_ca() -> Ca {
    Ca::create(CLUSTER, now_ms()).unwrap()
}

/// Issues a certificate that was made some time ago and is valid for an hour.
pub(crate) fn issued(ca: &Ca, node_id: u64, name: &str, ago: Duration) -> TlsCredentials {
    let (key, csr) = new_csr().unwrap();
    let subject = Subject {
        member: MemberId { cluster_id: CLUSTER, node_id },
        name: name.to_owned(),
        extra_host_names: Vec::new(),
    };
    let issued_ms = now_ms() - u64::try_from(ago.as_millis()).unwrap();
    let certificate = ca.issue(&csr, &subject, IssueTimeAndLifetime { now_ms: issued_ms, lifetime: HOUR }).unwrap();
    TlsCredentials {
        chain: vec![certificate],
        key: key.into(),
        roots: vec![ca.certificate().clone()],
        cross_signed: Vec::new(),
    }
}

pub(crate) fn material(ca: &Ca, node_id: u64, name: &str) -> TlsCredentials {
    issued(ca, node_id, name, Duration::ZERO)
}

pub(crate) fn tls(material: &TlsCredentials) -> PeerTls {
    PeerTls::from_credentials(material, TlsVersion::V1_3).unwrap()
}

pub(crate) fn transport(material: &TlsCredentials) -> Transport {
    Transport::Tls(tls(material))
}

pub(crate) fn member(node_id: u64, name: &str) -> LocalIdentity {
    LocalIdentity { cluster_id: Some(CLUSTER), node_id, name: name.to_owned(), epoch: 3 }
}
