//! Sends a DNS query, and reduces the reply to the part that does not depend on chance.

use super::{response_summary::ResponseSummary, scope::Endpoint};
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
const SECRET_EDNS_OPTION_CODE: u16 = 65_001;
/// With this size, both systems reply as to a client without EDNS.
const UDP_PAYLOAD_BYTES: u16 = 512;
/// A reply with more records may be a random selection, even over TCP.
const COMPARED_RECORDS_MAX: usize = 200;
pub(super) const TTL_ITEM_LABEL: &str = "the TTL";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LookupTarget {
    OwnNode(String),
    Service(String),
    PreparedQuery(String),
    /// A name outside of the domain, which exists nowhere (RFC 6761).
    OutsideDomain,
}

#[derive(Debug, Clone)]
pub(super) struct Lookup {
    pub(super) target: LookupTarget,
    pub(super) domain: String,
    pub(super) kind: RecordType,
    pub(super) is_tcp: bool,
}

impl fmt::Display for Lookup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_own = matches!(self.target, LookupTarget::OwnNode(_));
        let name = if is_own { format!("HOST.node.{}", self.domain) } else { self.name() };
        write!(formatter, "{name} {} over {}", self.kind, if self.is_tcp { "TCP" } else { "UDP" })
    }
}

impl Lookup {
    fn name(&self) -> String {
        match &self.target {
            LookupTarget::OwnNode(name) => format!("{name}.node.{}", self.domain),
            LookupTarget::Service(name) => format!("{name}.service.{}", self.domain),
            LookupTarget::PreparedQuery(name) => format!("{name}.query.{}", self.domain),
            LookupTarget::OutsideDomain => "konsul-migrate.invalid".to_owned(),
        }
    }

    /// Returns whether a client can ask for this name.
    pub(super) fn is_valid(&self) -> bool {
        self.name().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && self.encode_query(None).is_ok()
    }

    fn encode_query(&self, secret: Option<&str>) -> anyhow::Result<Vec<u8>> {
        // Each query has a socket of its own, so the id distinguishes nothing.
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(self.name() + ".")?, self.kind));
        if let Some(secret) = secret {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_PAYLOAD_BYTES)
                .options_mut()
                .insert(EdnsOption::Unknown(SECRET_EDNS_OPTION_CODE, secret.into()));
            message.set_edns(edns);
        }
        Ok(message.to_vec()?)
    }

    pub(super) async fn send(&self, endpoint: &Endpoint) -> anyhow::Result<ResponseSummary> {
        let query = self.encode_query(endpoint.standby_bypass_secret.as_deref())?;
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
        Ok(self.summarize_reply(&Message::from_vec(&reply)?))
    }

    /// Reduces a reply to what both systems have to agree on: its status, and for records of the own domain, the TTL and, over TCP, the
    /// data.
    fn summarize_reply(&self, reply: &Message) -> ResponseSummary {
        let records: Vec<_> = reply.answers.iter().filter(|record| record.record_type() == self.kind).collect();
        let is_alias = reply.answers.iter().any(|record| record.record_type() == RecordType::CNAME);
        let mut summary = match reply.metadata.response_code {
            // The alias is that of a random instance.
            ResponseCode::NoError if is_alias => return ResponseSummary::with_status("an alias"),
            ResponseCode::NoError if records.is_empty() => return ResponseSummary::with_status("no record"),
            ResponseCode::NoError => ResponseSummary::with_status("an answer"),
            ResponseCode::ServFail | ResponseCode::Refused => {
                return ResponseSummary::with_status("SERVFAIL or REFUSED");
            }
            code => return ResponseSummary::with_status(format!("{code:?}").to_uppercase()),
        };
        if self.target == LookupTarget::OutsideDomain {
            return summary;
        }
        if let Some(first) = records.first() {
            summary.description_by_item.insert(TTL_ITEM_LABEL.to_owned(), format!("{} s", first.ttl));
        }
        if self.is_tcp && records.len() <= COMPARED_RECORDS_MAX {
            summary.add_items(records.iter().map(|record| match &record.data {
                RData::SRV(service) => format!("port {}", service.port),
                address => address.to_string(),
            }));
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::{Record, rdata::A};

    fn lookup(target: LookupTarget, is_tcp: bool) -> Lookup {
        Lookup { target, domain: "consul".to_owned(), kind: RecordType::A, is_tcp }
    }

    fn reply_summary(is_tcp: bool, ttl: u32, hosts: &[u8]) -> ResponseSummary {
        let mut reply = Message::new(1, MessageType::Response, OpCode::Query);
        reply.add_answers(hosts.iter().map(|n| Record::from_rdata(Name::root(), ttl, RData::A(A::new(10, 0, 0, *n)))));
        lookup(LookupTarget::Service("web".to_owned()), is_tcp).summarize_reply(&reply)
    }

    #[test]
    fn dns_comparison_ignores_record_order_and_over_udp_the_choice_of_records() {
        assert_eq!(reply_summary(true, 0, &[1, 2]), reply_summary(true, 0, &[2, 1]));
        assert_eq!(reply_summary(false, 0, &[1, 2, 3]), reply_summary(false, 0, &[4, 2, 5]));
        assert_ne!(reply_summary(true, 0, &[1, 2]), reply_summary(true, 0, &[1, 3]));
        assert_ne!(reply_summary(false, 0, &[1]), reply_summary(false, 0, &[]));
        assert_ne!(reply_summary(false, 0, &[1]), reply_summary(false, 5, &[1]));
    }

    #[test]
    fn a_dns_query_ends_with_the_bypass_secret_and_its_description_omits_the_host_name() {
        let own = lookup(LookupTarget::OwnNode("n1".to_owned()), false);
        assert!(own.is_valid() && own.encode_query(Some("secret")).unwrap().ends_with(b"secret"));
        assert_eq!(own.to_string(), "HOST.node.consul A over UDP");
        for name in ["a b".to_owned(), "a".repeat(64)] {
            assert!(!lookup(LookupTarget::Service(name), true).is_valid());
        }
    }
}
