//! Sends a DNS query, and reduces the reply to the part that does not depend on chance.

use super::{observation::Observation, scope::Endpoint};
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, RecordType, rdata::opt::EdnsOption},
};
use std::fmt;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
};

/// The first code for local use (RFC 6891).
const SECRET_OPTION: u16 = 65_001;
/// With this size, both systems reply as to a client without EDNS.
const UDP_PAYLOAD_BYTES: u16 = 512;
/// A reply with more records may be a random selection, even over TCP.
const RECORDS_MAX: usize = 200;
pub(super) const TTL_ITEM: &str = "the TTL";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    OwnNode(String),
    Service(String),
    Query(String),
    /// A name outside of the domain, which exists nowhere (RFC 6761).
    Foreign,
}

#[derive(Debug, Clone)]
pub(super) struct Lookup {
    pub(super) subject: Subject,
    pub(super) domain: String,
    pub(super) kind: RecordType,
    pub(super) is_tcp: bool,
}

impl fmt::Display for Lookup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_own = matches!(self.subject, Subject::OwnNode(_));
        let name = if is_own { format!("HOST.node.{}", self.domain) } else { self.name() };
        write!(formatter, "{name} {} over {}", self.kind, if self.is_tcp { "TCP" } else { "UDP" })
    }
}

impl Lookup {
    fn name(&self) -> String {
        match &self.subject {
            Subject::OwnNode(name) => format!("{name}.node.{}", self.domain),
            Subject::Service(name) => format!("{name}.service.{}", self.domain),
            Subject::Query(name) => format!("{name}.query.{}", self.domain),
            Subject::Foreign => "konsul-migrate.invalid".to_owned(),
        }
    }

    /// Returns whether a client can ask for this name.
    pub(super) fn is_valid(&self) -> bool {
        self.name().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && self.query(None).is_ok()
    }

    fn query(&self, secret: Option<&str>) -> anyhow::Result<Vec<u8>> {
        // Each query has a socket of its own, so the id distinguishes nothing.
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(self.name() + ".")?, self.kind));
        if let Some(secret) = secret {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_PAYLOAD_BYTES)
                .options_mut()
                .insert(EdnsOption::Unknown(SECRET_OPTION, secret.into()));
            message.set_edns(edns);
        }
        Ok(message.to_vec()?)
    }

    pub(super) async fn send(&self, endpoint: &Endpoint) -> anyhow::Result<Observation> {
        let query = self.query(endpoint.secret.as_deref())?;
        let mut reply = Vec::with_capacity(usize::from(u16::MAX));
        if self.is_tcp {
            let mut stream = TcpStream::connect(endpoint.address).await?;
            stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), &query[..]].concat()).await?;
            reply.resize(stream.read_u16().await?.into(), 0);
            stream.read_exact(&mut reply).await?;
        } else {
            let socket = UdpSocket::bind((endpoint.address.ip(), 0)).await?;
            socket.connect(endpoint.address).await?;
            socket.send(&query).await?;
            socket.recv_buf(&mut reply).await?;
        }
        Ok(self.observe(&Message::from_vec(&reply)?))
    }

    fn observe(&self, reply: &Message) -> Observation {
        let records: Vec<_> = reply.answers.iter().filter(|record| record.record_type() == self.kind).collect();
        let is_alias = reply.answers.iter().any(|record| record.record_type() == RecordType::CNAME);
        let mut observation = match reply.metadata.response_code {
            // The alias is that of a random instance.
            ResponseCode::NoError if is_alias => return Observation::with_status("an alias"),
            ResponseCode::NoError if records.is_empty() => return Observation::with_status("no record"),
            ResponseCode::NoError => Observation::with_status("an answer"),
            ResponseCode::ServFail | ResponseCode::Refused => return Observation::with_status("SERVFAIL or REFUSED"),
            code => return Observation::with_status(format!("{code:?}").to_uppercase()),
        };
        if self.subject == Subject::Foreign {
            return observation;
        }
        observation.items.extend(records.first().map(|record| (TTL_ITEM.to_owned(), format!("{} s", record.ttl))));
        if self.is_tcp && records.len() <= RECORDS_MAX {
            observation.add_items(records.iter().map(|record| match &record.data {
                RData::SRV(service) => format!("port {}", service.port),
                address => address.to_string(),
            }));
        }
        observation
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::{Record, rdata::A};

    fn lookup(subject: Subject, is_tcp: bool) -> Lookup {
        Lookup { subject, domain: "consul".to_owned(), kind: RecordType::A, is_tcp }
    }

    fn observed(is_tcp: bool, ttl: u32, hosts: &[u8]) -> Observation {
        let mut reply = Message::new(1, MessageType::Response, OpCode::Query);
        reply.add_answers(hosts.iter().map(|n| Record::from_rdata(Name::root(), ttl, RData::A(A::new(10, 0, 0, *n)))));
        lookup(Subject::Service("web".to_owned()), is_tcp).observe(&reply)
    }

    #[test]
    fn only_the_order_and_the_selection_over_udp_may_differ() {
        assert_eq!(observed(true, 0, &[1, 2]), observed(true, 0, &[2, 1]));
        assert_eq!(observed(false, 0, &[1, 2, 3]), observed(false, 0, &[4, 2, 5]));
        assert_ne!(observed(true, 0, &[1, 2]), observed(true, 0, &[1, 3]));
        assert_ne!(observed(false, 0, &[1]), observed(false, 0, &[]));
        assert_ne!(observed(false, 0, &[1]), observed(false, 5, &[1]));
    }

    #[test]
    fn a_query_ends_with_its_secret_and_its_description_names_no_host() {
        let own = lookup(Subject::OwnNode("n1".to_owned()), false);
        assert!(own.is_valid() && own.query(Some("secret")).unwrap().ends_with(b"secret"));
        assert_eq!(own.to_string(), "HOST.node.consul A over UDP");
        for name in ["a b".to_owned(), "a".repeat(64)] {
            assert!(!lookup(Subject::Service(name), true).is_valid());
        }
    }
}
