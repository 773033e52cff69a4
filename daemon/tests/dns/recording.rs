//! The recorded answers of Consul 1.8.7's DNS interface, and the registrations that are needed to repeat the queries.
//!
//! `recording.json` is the unchanged recording. [`expected`] lists the answers that differ on purpose. Sections are compared as sets,
//! because their order is random.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};
use std::str::FromStr as _;

const RECORDING: &str = include_str!("recording.json");

/// The protocol of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// Returns the bodies of the initial `PUT /v1/catalog/register` requests.
pub(crate) fn registrations() -> Vec<Value> {
    let check = |id: &str, status: &str, service: &str| json!([{ "CheckID": id, "Name": id, "Status": status, "ServiceID": service }]);
    let mut all = vec![
        json!({
            "Node": "dn1", "Address": "10.5.0.1", "NodeMeta": { "rack": "r1" }, "Checks": check("c1", "passing", "w1"),
            "Service": { "ID": "w1", "Service": "dweb", "Port": 8001, "Tags": ["primary", "a.b"] },
        }),
        json!({
            "Node": "dn2", "Address": "10.5.0.2", "Checks": check("c2", "warning", "w2"),
            "Service": {
                "ID": "w2", "Service": "dweb", "Port": 8002, "Address": "10.6.0.2", "Tags": ["secondary"],
                "Weights": { "Passing": 7, "Warning": 3 },
            },
        }),
        json!({
            "Node": "dn3", "Address": "10.5.0.3", "Checks": check("c3", "critical", "w3"),
            "Service": { "ID": "w3", "Service": "dweb", "Port": 8003 },
        }),
        json!({ "Node": "dn4", "Address": "2001:db8::4", "Service": { "ID": "v6", "Service": "dsix", "Port": 6 } }),
        json!({
            "Node": "dn5", "Address": "10.5.0.5",
            "Service": { "ID": "h", "Service": "dhost", "Port": 7, "Address": "host.example.com" },
        }),
        json!({
            "Node": "dn6", "Address": "10.5.0.6", "Checks": check("nc", "critical", ""),
            "Service": { "ID": "crit", "Service": "dcrit", "Port": 1 },
        }),
    ];
    all.extend(many_instances("dmany", 60));
    all
}

/// Returns registrations of a service on this many hosts.
pub(crate) fn many_instances(name: &str, count: u32) -> impl Iterator<Item = Value> {
    (0..count).map(move |n| {
        json!({
            "Node": format!("{name}{n:02}"), "Address": format!("10.7.{}.{}", (n + 1) >> 8, (n + 1) & 0xff),
            "Service": { "ID": "many", "Service": name, "Port": 9000 + n },
        })
    })
}

/// Returns the bytes of a query. `payload` is the maximum size of an answer that the client accepts with EDNS.
pub(crate) fn query(name: &str, kind: &str, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(format!("{name}.")).unwrap();
    message.add_query(Query::query(name, RecordType::from_str(kind).unwrap()));
    if let Some(payload) = payload {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

/// Returns the differences from the recorded answers, one readable line for each. `node` is the name of the server that answers.
pub(crate) fn differences(node: &str, mut ask: impl FnMut(&[u8], DnsTransport) -> Vec<u8>) -> Vec<String> {
    let recording: Value = serde_json::from_str(RECORDING).unwrap();
    let mut wrong = Vec::new();
    for asked in recording["queries"].as_array().unwrap() {
        let (name, kind) = (asked["name"].as_str().unwrap(), asked["type"].as_str().unwrap());
        let reply = Message::from_vec(&ask(&query(name, kind, None), DnsTransport::Udp)).unwrap();
        let (found, expected) = (to_recorded(&reply, node), expected(name, kind, &asked["response"]));
        if found != expected {
            wrong.push(format!("{name} {kind}\n  expected {expected}\n  found    {found}"));
        }
    }
    for asked in recording["big_answer_60_instances"].as_array().unwrap() {
        let payload = asked["edns_payload"].as_u64().map(|payload| u16::try_from(payload).unwrap());
        let over = if asked["transport"] == "tcp" { DnsTransport::Tcp } else { DnsTransport::Udp };
        let query = query("dmany.service.consul", asked["type"].as_str().unwrap(), payload);
        let reply = Message::from_vec(&ask(&query, over)).unwrap();
        let found = [reply.answers.len(), reply.additionals.len()];
        let recorded = ["answers", "additional"].map(|part| usize::try_from(asked[part].as_u64().unwrap()).unwrap());
        // This differs on purpose, so that a client learns that there are more records.
        let is_cut = over == DnsTransport::Udp && recorded[0] < 60;
        if found != recorded || reply.metadata.truncation != is_cut {
            wrong.push(format!("{asked}: found {found:?}, truncated: {}", reply.metadata.truncation));
        }
    }
    wrong
}

/// Returns the recorded answer, corrected where it contradicts a standard.
fn expected(name: &str, kind: &str, recorded: &Value) -> Value {
    let mut expected = recorded.clone();
    match (name, kind) {
        // Names below these exist (RFC 8020), and resolvers that query label by label ask for these first (RFC 9156).
        ("consul" | "service.consul", "A") => expected["rcode"] = "NOERROR".into(),
        // The name exists for SRV records, and so it exists for all types.
        ("_dweb._tcp.consul", "A") => {
            expected["rcode"] = "NOERROR".into();
            expected["answer"] =
                ["10.5.0.1", "10.6.0.2"].map(|address| format!("{name}. 0 A {address}")).to_vec().into();
            expected["authority"] = json!([]);
        }
        // This value limits how long resolvers may cache that the record does not exist (RFC 2308).
        ("dn1.node.consul", "AAAA" | "SRV") => {
            expected["authority"] = json!(["consul. 0 SOA ns.consul. hostmaster.consul. <uint> 3600 600 86400 0"]);
        }
        // Only the domain itself has this record. BIND treats an answer with another name as a failure.
        ("dweb.service.consul", "SOA") => {
            expected["authority"] = std::mem::replace(&mut expected["answer"], json!([]));
            expected["additional"] = json!([]);
        }
        _ => {}
    }
    expected
}

/// Converts a reply to the form of the recording.
fn to_recorded(reply: &Message, node: &str) -> Value {
    let section = |records: &[Record]| {
        let mut lines: Vec<String> = records.iter().map(|record| line(record).replace(node, "{{node}}")).collect();
        lines.sort();
        lines
    };
    let metadata = &reply.metadata;
    json!({
        "rcode": code(metadata.response_code),
        "aa": metadata.authoritative,
        "tc": metadata.truncation,
        "ra": metadata.recursion_available,
        "answer": section(&reply.answers),
        "authority": section(&reply.authorities),
        "additional": section(&reply.additionals),
        "edns": reply.edns.as_ref().map(Edns::max_payload),
    })
}

fn code(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        ResponseCode::NotImp => "NOTIMP",
        _ => "another",
    }
}

/// Formats a record as in a zone file.
pub(crate) fn line(record: &Record) -> String {
    let data = match &record.data {
        RData::SOA(soa) => {
            let (refresh, retry, expire, minimum) = (soa.refresh, soa.retry, soa.expire, soa.minimum);
            format!("{} {} <uint> {refresh} {retry} {expire} {minimum}", soa.mname, soa.rname)
        }
        RData::SRV(srv) => format!("{} {} {} {}", srv.priority, srv.weight, srv.port, srv.target),
        RData::TXT(txt) => {
            let texts = txt.txt_data.iter().map(|text| format!("\"{}\"", String::from_utf8_lossy(text)));
            texts.collect::<Vec<_>>().join(" ")
        }
        data => data.to_string(),
    };
    format!("{} {} {} {data}", record.name, record.ttl, record.record_type())
}
