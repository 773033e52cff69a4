//! Answers questions from a catalog that the test fills, without sockets.

use super::agents::shared_answers::{AnswerContent, SharedAnswers};
use super::cache::initial_entry_order;
use super::config::{DnsConfig, DnsOverrides, RecordRules, TcpLimits, UdpLimits};
use super::forwarding::subscription::encode_reply;
use super::lookup::Lookup;
use super::message::{self, InvalidQuery, TransportLimits};
use super::names::CatalogNameIndex;
use super::recording::{DnsTransport, differences, line, many_instances, query, registrations};
use super::records::Reply;
use super::resolver::{LongAnswers, Protocol, Resolver};
use super::zone::{NameCategory, Zone};
use crate::acl::{AclResolver, Caller, Principal};
use crate::mangled::fuzz;
use hickory_proto::op::{Message, ResponseCode};
use konsul_replication::clock::Clock;
use konsul_replication::clock::rate::RateConfig;
use konsul_replication::storage::ScratchState;
use konsul_state::{
    ANONYMOUS_ACCESSOR, AclMode, AclPolicy, AclRole, AclToken, AclWrite, CatalogWrite, Check, CheckStatus, Command,
    CommandTimes, FormCluster, Index, Node, Outcome, PreparedQuery, PreparedQueryWrite, Registration, Service,
    VERSION_OF_SESSIONS, prepend_times,
};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::sync::Mutex;

/// A catalog with a DNS interface.
struct Server {
    scratch: ScratchState,
    _dir: tempfile::TempDir,
    index: Cell<u64>,
    zone: Zone,
    rules: RecordRules,
    random: RefCell<SmallRng>,
}

const UDP: TransportLimits =
    TransportLimits::Udp { answers_max: 3, bytes_max: 8_192, marks_truncated: true, addresses_max: 0 };

impl Server {
    fn new(registrations: impl IntoIterator<Item = Value>) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let server = Server {
            scratch: ScratchState::create(dir.path()).unwrap(),
            _dir: dir,
            index: Cell::new(0),
            zone: Zone::new(&["consul".to_owned()], "dc1").unwrap(),
            rules: RecordRules::default(),
            random: RefCell::new(SmallRng::seed_from_u64(7)),
        };
        server.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_SESSIONS }));
        for registration in registrations {
            server.register(&registration);
        }
        server
    }

    fn apply(&self, command: &Command<'_>) {
        self.index.set(self.index.get() + 1);
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        let mut batch = self.scratch.store().batch().unwrap();
        let bytes = prepend_times(CommandTimes { wall_ms: 0, cluster_ms: 0 }, &bytes);
        let outcome = batch.apply(Index::new(self.index.get()), &bytes).unwrap();
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        batch.commit().unwrap();
    }

    /// Registers a host or a service. `body` has the format of `PUT /v1/catalog/register`.
    fn register(&self, body: &Value) {
        let text = |value: &'_ Value| value.as_str().unwrap_or_default().to_owned();
        let meta = pairs(&body["NodeMeta"]);
        let tagged = pairs(&body["TaggedAddresses"]);
        let (name, address) = (text(&body["Node"]), text(&body["Address"]));
        let service = &body["Service"];
        let (id, service_name, own) = (text(&service["ID"]), text(&service["Service"]), text(&service["Address"]));
        let tags: Vec<String> = service["Tags"].as_array().into_iter().flatten().map(text).collect();
        let weight = |status: &str| u32::try_from(service["Weights"][status].as_u64().unwrap_or(1)).unwrap();
        let checks: Vec<[String; 3]> = body["Checks"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|check| [&check["CheckID"], &check["Status"], &check["ServiceID"]].map(text))
            .collect();
        let borrowed = |pairs: &'_ [(String, String)]| -> Vec<(String, String)> { pairs.to_vec() };
        let (meta, tagged) = (borrowed(&meta), borrowed(&tagged));
        self.apply(&Command::Catalog(CatalogWrite::Register(Registration {
            node: Node {
                name: &name,
                address: &address,
                meta: Some(meta.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()),
                tagged_addresses: Some(tagged.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()),
                ..Node::default()
            },
            service: service.is_object().then(|| Service {
                id: &id,
                name: &service_name,
                address: &own,
                port: u16::try_from(service["Port"].as_u64().unwrap_or(0)).unwrap(),
                tags: Some(tags.iter().map(String::as_str).collect()),
                weight_passing: weight("Passing"),
                weight_warning: weight("Warning"),
                ..Service::default()
            }),
            checks: checks
                .iter()
                .map(|[id, status, service_id]| Check {
                    id,
                    name: id,
                    status: CheckStatus::from_api_name(status).unwrap(),
                    service_id,
                    ..Check::default()
                })
                .collect(),
            ..Registration::default()
        })));
    }

    fn prepare(&self, name: &str, definition: &str) {
        let query = PreparedQuery { id: [self.index.get().to_be_bytes()[7]; 16], name, is_template: false, definition };
        self.apply(&Command::PreparedQuery(PreparedQueryWrite::Create(query)));
    }

    fn reply(&self, query: &[u8], transport: TransportLimits) -> Vec<u8> {
        let request = message::parse_query(query).unwrap();
        let view = self.scratch.store().view().unwrap();
        let (name, kind) = (request.question.name(), request.question.query_type());
        let acl = AclResolver::new("dc1", Clock::start());
        let acl_guard = acl.guard_for(&Caller::without_address(Principal::Dns), &view).unwrap();
        let names = Mutex::new(CatalogNameIndex::new(true));
        let reply = match self.zone.category(name) {
            NameCategory::Reverse(address) => {
                let mut names = names.lock().unwrap();
                let found =
                    address.and_then(|address| names.reverse_lookup(&view, &acl_guard, &self.zone, address).unwrap());
                super::resolver::ptr_reply(found)
            }
            NameCategory::InOwnDomain(_) | NameCategory::Foreign => {
                let (zone, rules, acl, names) = (&self.zone, &self.rules, &acl, &names);
                let (view, acl_guard, node) = (&view, &acl_guard, "n1");
                let reach = super::lookup::Reach::WithLinks(&std::cell::OnceCell::new());
                let lookup = Lookup { zone, rules, view, acl_guard, acl, names, node, zone_serial: 1, reach };
                lookup.answer(name, kind).unwrap()
            }
        };
        written(&request, &reply, transport, &mut self.random.borrow_mut())
    }

    fn ask(&self, name: &str, kind: &str) -> Message {
        Message::from_vec(&self.reply(&query(name, kind, Some(8_192)), UDP)).unwrap()
    }

    /// Returns the answers, sorted.
    fn answers(&self, name: &str, kind: &str) -> Vec<String> {
        let mut lines: Vec<String> = self.ask(name, kind).answers.iter().map(line).collect();
        lines.sort();
        lines
    }
}

fn pairs(object: &Value) -> Vec<(String, String)> {
    let pair = |(key, value): (&String, &Value)| (key.clone(), value.as_str().unwrap().to_owned());
    object.as_object().into_iter().flatten().map(pair).collect()
}

fn written(request: &message::Request, reply: &Reply, transport: TransportLimits, random: &mut SmallRng) -> Vec<u8> {
    let mut out = Vec::new();
    message::write_reply(&mut out, request, reply, &mut initial_entry_order(reply), transport, random);
    out
}

#[test]
fn answers_match_the_recorded_answers_of_consul() {
    let server = Server::new(registrations());
    server.register(&json!({
        "Node": "server-1", "Address": "127.0.0.1", "Service": { "ID": "consul", "Service": "consul", "Port": 8300 },
    }));
    let wrong = differences("server-1", |query, over| match over {
        DnsTransport::Udp => server.reply(query, UDP),
        DnsTransport::Tcp => server.reply(query, TransportLimits::UNLIMITED),
    });
    assert!(wrong.is_empty(), "{} answers differ:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_name_exists_if_another_one_below_it_does() {
    let mut all = registrations();
    all.push(json!({ "Node": "n9.Example.net", "Address": "10.0.0.9" }));
    let server = Server::new(all);
    server.prepare("a.all", r#"{"Service":{"Service":"dweb"}}"#);
    let exist = [
        "consul",
        "dc1.consul",
        "dc.consul",
        "dc1.dc.consul",
        "service.consul",
        "service.dc1.dc.consul",
        "node.consul",
        "addr.dc1.consul",
        "query.consul",
        "_tcp.consul",
        "_tcp.service.consul",
        "_blue.service.dc1.consul",
        "b.dweb.service.consul",
        "net.node.consul",
        "example.net.node.consul",
        "all.query.consul",
    ];
    let none = [
        "x.consul",
        "dc2.consul",
        "none.service.consul",
        "c.dweb.service.consul",
        "ample.net.node.consul",
        "l.query.consul",
    ];
    for (names, code) in [(&exist[..], ResponseCode::NoError), (&none, ResponseCode::NXDomain)] {
        for (name, kind) in names.iter().flat_map(|name| ["A", "AAAA", "TXT"].map(|kind| (name, kind))) {
            let reply = server.ask(name, kind);
            let found = (reply.metadata.response_code, reply.answers.len(), reply.authorities.len());
            assert_eq!(found, (code, 0, 1), "{name} {kind}");
        }
    }
    let minimised = server.ask("service.consul", "NS");
    assert_eq!((minimised.metadata.response_code, minimised.answers.len()), (ResponseCode::NoError, 0));
}

#[test]
fn a_prepared_query_has_its_own_ttl_and_order() {
    let server = Server::new(many_instances("m", 8));
    server.prepare("near", r#"{"Service":{"Service":"m","Near":"m05"},"DNS":{"TTL":"7s"}}"#);
    for _ in 0..20 {
        let reply = server.ask("NEAR.query.dc1.consul", "A");
        let lines: Vec<String> = reply.answers.iter().map(line).collect();
        assert_eq!((lines.len(), &*lines[0]), (8, "NEAR.query.dc1.consul. 7 A 10.7.0.6"));
    }
    let place = server.ask("near.query.consul", "SRV");
    assert_eq!(line(&place.answers[0]), "near.query.consul. 7 SRV 1 1 9005 m05.node.dc1.consul.");
}

#[test]
fn the_only_passing_setting_omits_instances_with_a_warning() {
    let mut server = Server::new(registrations());
    assert_eq!(server.answers("dweb.service.consul", "A").len(), 2);
    server.rules.only_passing = true;
    assert_eq!(server.answers("dweb.service.consul", "A"), ["dweb.service.consul. 0 A 10.5.0.1"]);
}

#[test]
fn names_are_visible_if_clients_without_a_token_may_read_them() {
    let service = |node: &str, name: &str| json!({ "Node": node, "Address": "10.0.0.1", "Service": { "ID": name, "Service": name, "Port": 5 } });
    let server = Server::new([service("n1", "web"), service("n1", "db"), service("n2", "web")]);
    let found = |name: &str, kind: &str| server.answers(name, kind).len();
    assert_eq!((found("db.service.consul", "A"), found("web.service.consul", "SRV")), (1, 2));
    server.apply(&Command::Acl(AclWrite::Mode(AclMode::On)));
    assert_eq!((found("db.service.consul", "A"), found("n1.node.consul", "A")), (0, 0));
    let rules = r#"node "n1" { policy = "read" } service "web" { policy = "read" }"#;
    let policy = AclPolicy { id: [7; 16], name: "look", rules, ..AclPolicy::default() };
    server.apply(&Command::Acl(AclWrite::Policy(policy)));
    let anybody = AclToken { accessor: ANONYMOUS_ACCESSOR, policies: vec![[7; 16]], ..AclToken::default() };
    server.apply(&Command::Acl(AclWrite::Token(anybody)));
    assert_eq!((found("db.service.consul", "A"), found("web.service.consul", "SRV")), (0, 1));
    assert_eq!((found("n1.node.consul", "A"), found("n2.node.consul", "A")), (1, 0));
    assert_eq!(server.answers("1.0.0.10.in-addr.arpa", "PTR"), ["1.0.0.10.in-addr.arpa. 0 PTR n1.node.dc1.consul."]);

    // The role for DNS replaces the anonymous token.
    let rules = r#"node "n1" { policy = "read" } service "db" { policy = "read" }"#;
    server.apply(&Command::Acl(AclWrite::Policy(AclPolicy { id: [8; 16], name: "db", rules, ..AclPolicy::default() })));
    let role = AclRole { name: "dns-as-in-consul", policies: vec![[8; 16]], ..AclRole::default() };
    server.apply(&Command::Acl(AclWrite::Role(role)));
    assert_eq!((found("db.service.consul", "A"), found("web.service.consul", "SRV")), (1, 0));
}

#[test]
fn records_have_the_configured_ttls() {
    let mut server = Server::new(registrations());
    server.rules = RecordRules { node_ttl: 11, service_ttl: 12, soa_minimum: 13, ..RecordRules::default() };
    assert_eq!(server.answers("dn4.node.consul", "AAAA"), ["dn4.node.consul. 11 AAAA 2001:db8::4"]);
    assert_eq!(server.answers("dsix.service.consul", "AAAA"), ["dsix.service.consul. 12 AAAA 2001:db8::4"]);
    let none = server.ask("none.service.consul", "A");
    let soa = "consul. 13 SOA ns.consul. hostmaster.consul. <uint> 3600 600 86400 13";
    assert_eq!(none.authorities.iter().map(line).collect::<Vec<_>>(), [soa]);
}

#[test]
fn a_host_with_addresses_of_both_families_has_records_of_both() {
    let server = Server::new([json!({
        "Node": "n1", "Address": "10.0.0.1", "TaggedAddresses": { "lan_ipv4": "10.0.0.1", "lan_ipv6": "2001:db8::1" },
        "Service": { "ID": "web", "Service": "web", "Port": 80 },
    })]);
    for name in ["n1.node.consul", "web.service.consul"] {
        assert_eq!(server.answers(name, "A"), [format!("{name}. 0 A 10.0.0.1")]);
        assert_eq!(server.answers(name, "AAAA"), [format!("{name}. 0 AAAA 2001:db8::1")]);
    }
}

#[test]
fn answers_vary_among_instances_whose_address_is_a_host_name() {
    let instance = |name: &str| json!({ "Node": name, "Address": "10.0.0.9", "Service": { "ID": "db", "Service": "db", "Address": name } });
    let server = Server::new(["a.example", "b.example", "c.example"].map(instance));
    let answers: std::collections::BTreeSet<_> = (0..100).map(|_| server.answers("db.service.consul", "A")).collect();
    assert_eq!(answers.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1], "{answers:?}");
}

#[test]
fn a_and_aaaa_answers_use_tagged_addresses_and_ipv4_mapped_addresses() {
    let server = Server::new([]);
    for (name, address) in [("tagged", ""), ("mapped", "::ffff:10.0.0.1")] {
        let tagged_addresses = Some(vec![("lan_ipv6", "fd00::1", 80)]);
        server.apply(&Command::Catalog(CatalogWrite::Register(Registration {
            node: Node { name: "n1", address: "10.0.0.1", ..Node::default() },
            service: Some(Service { id: name, name, address, tagged_addresses, ..Service::default() }),
            ..Registration::default()
        })));
        let name = format!("{name}.service.consul");
        assert_eq!(server.answers(&name, "A"), [format!("{name}. 0 A 10.0.0.1")]);
        assert_eq!(server.answers(&name, "AAAA"), [format!("{name}. 0 AAAA fd00::1")]);
    }
}

#[test]
fn an_alias_includes_its_addresses_and_alias_loops_end() {
    let service = |node: &str, name: &str, address: &str| json!({ "Node": node, "Address": "10.0.0.9", "Service": { "ID": name, "Service": name, "Address": address, "Port": 5 } });
    let server = Server::new([
        service("n1", "db", "n2.node.consul"),
        service("n2", "a", "b.service.consul"),
        service("n2", "b", "a.service.consul"),
        service("n2", "self", "self.service.consul"),
    ]);
    let db = server.ask("db.service.consul", "A");
    let lines: Vec<String> = db.answers.iter().map(line).collect();
    assert_eq!(lines, ["db.service.consul. 0 CNAME n2.node.consul.", "n2.node.consul. 0 A 10.0.0.9"]);
    let place = server.ask("db.service.consul", "SRV");
    assert_eq!(line(&place.answers[0]), "db.service.consul. 0 SRV 1 1 5 n2.node.consul.");
    assert_eq!(line(&place.additionals[0]), "n2.node.consul. 0 A 10.0.0.9");
    assert_eq!(server.ask("a.service.consul", "A").metadata.response_code, ResponseCode::NoError);
    assert_eq!(server.answers("self.service.consul", "A"), ["self.service.consul. 0 A 10.0.0.9"]);
}

#[test]
fn an_instance_is_found_although_its_host_has_an_invalid_dns_name() {
    let node = "x".repeat(70);
    let server = Server::new([
        json!({ "Node": node, "Address": "10.0.0.1", "Service": { "ID": "a", "Service": "a", "Port": 5 } }),
    ]);
    assert_eq!(server.answers("a.service.consul", "SRV"), ["a.service.consul. 0 SRV 1 1 5 0a000001.addr.dc1.consul."]);
}

#[test]
fn metadata_of_a_host_is_encoded_according_to_rfc_1464() {
    let long = "v".repeat(300);
    let meta = json!({ "a=b": "c=`d", " x ": "1", "rfc1035-txt": "plain", "long": long });
    let server = Server::new([json!({ "Node": "n1", "Address": "10.0.0.1", "NodeMeta": meta })]);
    let mut expected =
        ["\"` x` =1\"", "\"a`=b=c=``d\"", "\"plain\""].map(|it| format!("n1.node.consul. 0 TXT {it}")).to_vec();
    expected.push(format!("n1.node.consul. 0 TXT \"long={}\" \"{}\"", "v".repeat(250), "v".repeat(50)));
    expected.sort();
    assert_eq!(server.answers("n1.node.consul", "TXT"), expected);
}

#[test]
fn a_limit_of_addresses_applies_on_each_transport_and_marks_no_reply_as_truncated() {
    let server = Server::new(many_instances("m", 10));
    let udp = TransportLimits::Udp { answers_max: 3, bytes_max: 8_192, marks_truncated: true, addresses_max: 2 };
    for (kind, payload, transport, expected) in [
        ("A", None, udp, (2, false)),
        ("A", Some(4_096), udp, (2, false)),
        ("ANY", None, udp.over_tcp(), (2, false)),
        ("SRV", None, udp, (3, true)),
        ("SRV", None, udp.over_tcp(), (10, false)),
    ] {
        let reply = Message::from_vec(&server.reply(&query("m.service.consul", kind, payload), transport)).unwrap();
        assert_eq!((reply.answers.len(), reply.metadata.truncation), expected, "{kind} {transport:?}");
    }
}

#[test]
fn replies_have_as_many_whole_answers_as_the_client_accepts() {
    for count in [1, 3, 60, 1_000] {
        let server = Server::new(many_instances("m", count));
        let ask = |kind: &str, payload, transport| {
            let reply = server.reply(&query("m.service.consul", kind, payload), transport);
            let message = Message::from_vec(&reply).unwrap();
            let most = match transport {
                TransportLimits::Tcp { .. } => 65_535,
                TransportLimits::Udp { bytes_max, .. } => usize::from(payload.unwrap_or(512)).min(bytes_max),
            };
            assert!(reply.len() <= most, "{count} {kind} {payload:?}: {} bytes", reply.len());
            let is_whole = message.answers.len() == usize::try_from(count).unwrap();
            let is_marked = message.metadata.truncation;
            assert_eq!(
                is_marked,
                !is_whole && !matches!(transport, TransportLimits::Tcp { .. }),
                "{count} {kind} {payload:?}"
            );
            if kind == "SRV" {
                for (place, address) in message.answers.iter().zip(&message.additionals) {
                    assert!(line(place).ends_with(&format!(" {}", address.name)), "{place} {address}");
                }
                assert_eq!(message.answers.len(), message.additionals.len());
            }
            message.answers.len()
        };
        let all = usize::try_from(count).unwrap();
        for kind in ["A", "SRV"] {
            assert_eq!(ask(kind, None, UDP), all.min(3));
            assert!(ask(kind, Some(1_232), UDP) >= all.min(20));
            assert!(ask(kind, Some(65_000), UDP) >= all.min(130));
            assert_eq!(ask(kind, None, TransportLimits::UNLIMITED), all, "{kind}");
        }
    }
}

#[test]
fn the_first_record_of_an_answer_varies_over_all_instances() {
    let server = Server::new(many_instances("m", 8));
    let mut first: Vec<String> = (0..200)
        .map(|_| {
            let reply = server.reply(&query("m.service.consul", "A", None), UDP);
            line(&Message::from_vec(&reply).unwrap().answers[0])
        })
        .collect();
    first.sort();
    first.dedup();
    assert_eq!(first.len(), 8, "{first:?}");
}

#[test]
fn invalid_queries_get_an_error_or_no_reply() {
    let good = query("web.service.consul", "A", None);
    let changed = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        message::parse_query(&bytes).map(drop)
    };
    let code = |result: Result<(), InvalidQuery>| match result {
        Err(InvalidQuery::Refused(code, reply)) => {
            assert_eq!((&reply[..2], reply[2] & 0x80), (&good[..2], 0x80));
            Some(code)
        }
        Ok(()) | Err(InvalidQuery::Ignored) => None,
    };
    assert_eq!(message::parse_query(&good[..11]).map(drop), Err(InvalidQuery::Ignored));
    assert_eq!(changed(2, 0x81), Err(InvalidQuery::Ignored), "a reply is not answered");
    assert_eq!(code(changed(2, 0x28)), Some(ResponseCode::NotImp), "an update");
    assert_eq!(code(changed(5, 2)), Some(ResponseCode::FormErr), "two questions");
    assert_eq!(code(changed(good.len() - 1, 3)), Some(ResponseCode::Refused), "another class");
    let Err(InvalidQuery::Refused(_, reply)) = changed(good.len() - 1, 3) else { panic!("class CH is refused") };
    assert_eq!(Message::from_vec(&reply).unwrap().queries.len(), 1, "the question is repeated");
    let mut newer = query("web.service.consul", "A", Some(1_232));
    let version = newer.len() - 5;
    newer[version] = 1;
    let Err(InvalidQuery::Refused(_, reply)) = message::parse_query(&newer) else { panic!("version 1 is not known") };
    // The library reads code 16 as BADSIG, which has the same number as BADVERS.
    assert_eq!(u16::from(Message::from_vec(&reply).unwrap().metadata.response_code), 16);
}

#[test]
fn arbitrary_bytes_cause_no_panic() {
    let server = Server::new(registrations());
    let names = [("dweb.service.consul", "SRV"), ("dn1.node.consul", "ANY"), ("1.0.5.10.in-addr.arpa", "PTR")];
    let samples: Vec<Vec<u8>> = names.iter().map(|(name, kind)| query(name, kind, Some(1_232))).collect();
    fuzz(&samples, |bytes| {
        if message::parse_query(bytes).is_ok() {
            assert!(Message::from_vec(&server.reply(bytes, UDP)).is_ok(), "{bytes:02x?}");
        }
    });
}

#[test]
fn a_resolver_answers_from_the_given_view_and_marks_which_answers_are_cacheable() {
    let server = Server::new([json!({ "Node": "n1", "Address": "10.0.5.1" })]);
    let resolver = Resolver::new(config(), AclResolver::new("dc1", Clock::start()));
    let view = server.scratch.store().view().unwrap();
    let asked = |bytes: &[u8]| {
        resolver.resolve(bytes, Protocol::Udp, "n1", &view, &mut LongAnswers::default()).unwrap().map(|resolved| {
            match resolved {
                super::resolver::Resolved::Message { message, .. } => message,
                super::resolver::Resolved::Deferred(_) => panic!("there is no link"),
            }
        })
    };
    for (name, kind) in [("n1.node.consul", "A"), ("1.5.0.10.in-addr.arpa", "PTR")] {
        let reply = Message::from_vec(&asked(&query(name, kind, None)).unwrap()).unwrap();
        assert_eq!(reply.answers.len(), 1, "{name}");
    }
    assert_eq!(asked(b"no query"), None);
    // Changes of other hosts may change the last two answers.
    for (name, kind, expected) in [
        ("n1.node.consul", "A", true),
        ("web.service.consul", "A", true),
        ("n2.node.consul", "A", false),
        ("1.5.0.10.in-addr.arpa", "PTR", false),
    ] {
        let question = message::parse_query(&query(name, kind, None)).unwrap().question;
        assert_eq!(resolver.reply(&question, "n1", &view).unwrap().is_cacheable, expected, "{name}");
    }
}

#[test]
fn a_long_answer_is_reused_until_its_service_or_the_permissions_change() {
    let server = Server::new(many_instances("db", 400));
    let resolver = Resolver::new(config(), AclResolver::new("dc1", Clock::start()));
    let question = message::parse_query(&query("db.service.consul", "SRV", None)).unwrap().question;
    let mut answers = LongAnswers::default();
    let mut reply = || {
        let view = server.scratch.store().view().unwrap();
        resolver.service_reply(&question, view.service_index("db").unwrap(), "n1", &view, &mut answers).unwrap()
    };
    let first = reply();
    server.register(&json!({ "Node": "other", "Address": "10.0.5.1" }));
    assert!(std::rc::Rc::ptr_eq(&first, &reply()));
    server.register(&shard(1, "blue", "up", "passing"));
    assert_eq!(reply().entries.len(), 401);
    server.apply(&Command::Acl(AclWrite::Mode(AclMode::On)));
    assert_eq!(reply().entries.len(), 0);
}

fn config() -> DnsConfig {
    let per = std::time::Duration::from_secs(1);
    let rate = RateConfig { times: 0, per, burst: std::num::NonZeroU32::MIN, exempt: Vec::new() };
    DnsConfig {
        listen: Vec::new(),
        is_listen_default: false,
        domains: vec!["consul".to_owned()],
        node: "n2".to_owned(),
        answers_reverse: true,
        datacenter: "dc1".to_owned(),
        records: RecordRules::default(),
        max_stale: None,
        udp: UdpLimits { answers_max: 3, bytes_max: 8_192, marks_truncated: true, rate },
        tcp: TcpLimits { connections_max: 1, connections_per_client_max: 1 },
        overrides: DnsOverrides::default(),
        recursion: None,
    }
}

/// Returns the registration of an instance of `db` on a host of its own.
fn shard(number: u32, tag: &str, check: &str, status: &str) -> Value {
    json!({
        "Node": format!("x{number}"),
        "Address": format!("10.0.0.{number}"),
        "Service": { "ID": "db", "Service": "db", "Tags": [tag] },
        "Checks": [{ "CheckID": check, "Status": status, "ServiceID": "db" }],
    })
}

#[test]
fn a_subscribed_answer_is_computed_once_for_all_hosts_and_only_if_its_instances_changed() {
    let server = Server::new((0..20).map(|number| shard(number, &format!("shard{number}"), "up", "passing")));
    let resolver = Resolver::new(config(), AclResolver::new("dc1", Clock::start()));
    let mut shared = SharedAnswers::default();
    let mut computed = || {
        let view = server.scratch.store().view().unwrap();
        for _host in 0..3 {
            for number in 0..20 {
                let request =
                    message::parse_query(&query(&format!("shard{number}.db.service.consul"), "A", None)).unwrap();
                shared.answer(&resolver, &request.question, &view, view.applied_index().unwrap()).unwrap();
            }
        }
        std::mem::take(&mut shared.computed_count)
    };
    assert_eq!(computed(), 20);
    server.register(&shard(7, "shard7", "other", "passing"));
    assert_eq!(computed(), 0, "the status of the instance is the same");
    server.register(&shard(7, "shard7", "up", "critical"));
    assert_eq!(computed(), 1);
}

#[test]
fn a_shared_answer_equals_the_answer_computed_separately_for_each_host() {
    let server = Server::new([]);
    let only_passing = DnsOverrides { only_passing: Some(true), service_ttl: Some(5), ..DnsOverrides::default() };
    let configs = [config(), config().with_overrides(&DnsOverrides::decode(&only_passing.encode()).unwrap(), None)];
    let resolvers = configs.map(|config| Resolver::new(config, AclResolver::new("dc1", Clock::start())));
    let mut shared = SharedAnswers::default();
    let random = &mut SmallRng::seed_from_u64(1);
    for step in 0..60 {
        let tag = ["blue", "Green", "light.green"][random.random_range(0..3)];
        let status = ["passing", "warning", "critical"][random.random_range(0..3)];
        server.register(&shard(random.random_range(0..3), tag, "up", status));
        let view = server.scratch.store().view().unwrap();
        for (resolver, name) in resolvers.iter().flat_map(|it| ["db", "blue.db", "green.db"].map(|name| (it, name))) {
            let question =
                message::parse_query(&query(&format!("{name}.service.consul"), "SRV", None)).unwrap().question;
            let answer = shared.answer(resolver, &question, &view, view.applied_index().unwrap()).unwrap();
            let AnswerContent::Encoded { reply, .. } = answer.content else { panic!("{name} is not followed") };
            let alone = resolver.reply(&question, "n1", &view).unwrap();
            // The serial number in an answer without records is the time.
            let compared = if alone.entries.is_empty() { 6 } else { reply.len() };
            assert_eq!(Some(&reply[..compared]), encode_reply(&alone).get(..compared), "step {step}: {name}");
        }
    }
}
