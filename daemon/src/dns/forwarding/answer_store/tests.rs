//! Tests of the store, with answers of servers that the tests make up.

use super::*;
use crate::dns::records::{OwnerName, Record, RecordGroup as Records};
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, SRV, TXT};
use hickory_proto::rr::{Name, RData, RecordType};
use konsul_state::Index;
use rand::RngExt as _;
use std::net::Ipv4Addr;

const SECOND: Duration = Duration::from_secs(1);
const UDP: TransportLimits =
    TransportLimits::Udp { answers_max: 3, bytes_max: 8_192, marks_truncated: true, addresses_max: 0 };
const WEB: &str = "web.service.consul.";

fn query(name: &str) -> Vec<u8> {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.to_vec().unwrap()
}

fn request(name: &str) -> Request {
    message::parse_query(&query(name)).unwrap()
}

fn record(owner: OwnerName, data: RData) -> Record {
    Record::new(owner, 0, data).unwrap()
}

fn address(number: u64) -> RData {
    RData::A(A(Ipv4Addr::from_bits(u32::try_from(number).unwrap())))
}

/// Returns the answer in this state. It contains the state, and in each fifth one the name does not exist.
fn answer(state: u64) -> Reply {
    let entries = vec![Records::from_record(record(OwnerName::Question, address(state)))];
    if state.is_multiple_of(5) {
        Reply { authority: entries, ..Reply::empty(ResponseCode::NXDomain) }
    } else {
        Reply { entries, ..Reply::empty(ResponseCode::NoError) }
    }
}

fn written(reply: &Reply, transport: TransportLimits) -> Vec<u8> {
    let mut out = Vec::new();
    message::write_reply(&mut out, &request(WEB), reply, &mut initial_entry_order(reply), transport, &mut rand::rng());
    out
}

/// Returns the state in a reply.
fn state_of(reply: Vec<u8>) -> u64 {
    let reply = Message::from_vec(&reply).unwrap();
    let RData::A(A(address)) = reply.answers.iter().chain(&reply.authorities).next().unwrap().data else { panic!() };
    address.to_bits().into()
}

fn source(state: u64) -> ServerFreshness {
    ServerFreshness { state_index: Index::new(state), has_leader: true, since_leader_ms: 0, max_stale_ms: None }
}

/// An agent whose clients ask for one name.
struct Agent {
    store: AnswerStore,
    status: UpstreamStatus,
}

impl Agent {
    fn new() -> Agent {
        let status = UpstreamStatus {
            now: Instant::now(),
            connectivity: Connectivity::ServerWithLeader,
            have_all_servers_failed: false,
            since_leader_contact: Some(Duration::ZERO),
            acl_version: 0,
        };
        Agent { store: AnswerStore::new(UDP, None), status }
    }

    fn count(&mut self, name: &str) -> bool {
        self.store.record_query(&request(name), &query(name), &self.status)
    }

    /// Returns the state of the reply for which the agent needs no server.
    fn ask(&mut self) -> Option<u64> {
        self.count(WEB);
        self.store.reply_without_forwarding(&request(WEB), false, &self.status).map(state_of)
    }

    fn forward(&mut self, source: ServerFreshness) -> Option<u64> {
        self.count(WEB);
        let message = written(&answer(source.state_index.get()), UDP);
        let forwarded = UpstreamReply {
            message,
            source: Some(source),
            acl_version: self.status.acl_version,
            ..UpstreamReply::default()
        };
        self.store.newer_of_stored_and_forwarded(&request(WEB), false, forwarded, &self.status).map(state_of)
    }

    /// Forwards a query for another name, to which a server replies with this message.
    fn forward_other(&mut self, name: &str, message: Vec<u8>) {
        self.status.now += Duration::from_micros(1);
        self.count(name);
        let forwarded = UpstreamReply { message, source: Some(source(1)), ..UpstreamReply::default() };
        self.store.newer_of_stored_and_forwarded(&request(name), false, forwarded, &self.status);
    }

    fn learn(&mut self, source: ServerFreshness) {
        self.count(WEB);
        self.store.entries.get_mut(&request(WEB).question).unwrap().is_in_last_subscription = true;
        self.store.store_answer(
            &request(WEB).question,
            Some(answer(source.state_index.get())),
            Some(source),
            &self.status,
        );
    }

    /// Lets time pass in which no server with a leader answers.
    fn wait(&mut self, connectivity: Connectivity, time: Duration) {
        let since_leader_contact =
            self.status.since_leader_contact.map(|since_leader_contact| since_leader_contact + time);
        self.status = UpstreamStatus {
            now: self.status.now + time,
            connectivity,
            have_all_servers_failed: connectivity == Connectivity::NoServer,
            since_leader_contact,
            ..self.status
        };
    }

    fn lose_servers(&mut self) {
        self.store.unsubscribe(&self.status);
        self.wait(Connectivity::NoServer, 6 * SECOND);
    }
}

#[test]
fn an_outage_does_not_cause_a_superseded_answer_to_be_served() {
    for (last, expected) in [(Some(2), Some(2)), (Some(5), None), (None, None)] {
        let mut agent = Agent::new();
        assert_eq!(agent.forward(source(1)), Some(1));
        agent.learn(source(2));
        agent.store.store_answer(
            &request(WEB).question,
            last.map(answer),
            Some(source(last.unwrap_or(3))),
            &agent.status,
        );
        assert_eq!(agent.ask(), last);
        agent.lose_servers();
        assert_eq!(agent.ask(), expected, "{last:?}");
        agent.wait(Connectivity::NoServer, IDLE_TIMEOUT);
        assert!(agent.store.subscribe(&agent.status).0.is_empty());
        assert_eq!(agent.ask(), expected, "{last:?}, no longer followed");
    }
}

#[test]
fn an_answer_without_a_subscription_is_served_only_when_all_servers_have_failed() {
    for is_followed in [false, true] {
        let mut agent = Agent::new();
        agent.forward(source(1));
        if is_followed {
            agent.learn(source(1));
        }
        agent.lose_servers();
        agent.status.have_all_servers_failed = false;
        assert_eq!(agent.ask().is_some(), is_followed);
        assert_eq!(agent.store.reply_from_stored_answer(&request(WEB), false, &agent.status).is_some(), is_followed);
        agent.status.have_all_servers_failed = true;
        assert_eq!(agent.ask(), Some(1));
    }
}

#[test]
fn an_unused_answer_expires_while_the_cluster_works() {
    for (unused, expected) in [(IDLE_TIMEOUT / 2, Some(1)), (IDLE_TIMEOUT, None)] {
        let mut agent = Agent::new();
        agent.forward(source(1));
        agent.status.now += unused;
        agent.lose_servers();
        assert_eq!([agent.ask(), agent.ask()], [expected; 2]);
    }
}

#[test]
fn the_answer_of_a_leaderless_server_is_used_unless_the_stored_answer_is_newer() {
    let mut agent = Agent::new();
    agent.forward(source(7));
    agent.wait(Connectivity::NoLeader, 60 * SECOND);
    assert_eq!(agent.ask(), None);
    for (state, expected) in [(6, 7), (8, 8), (7, 8)] {
        assert_eq!(agent.forward(ServerFreshness { has_leader: false, ..source(state) }), Some(expected));
    }
}

#[test]
fn a_stored_answer_is_served_for_a_limited_time_during_resubscription() {
    let mut agent = Agent::new();
    agent.learn(source(1));
    agent.store.unsubscribe(&agent.status);
    assert_eq!(agent.ask(), Some(1));
    agent.wait(Connectivity::ServerWithLeader, RESUBSCRIBE_GRACE_PERIOD);
    agent.store.unsubscribe(&agent.status);
    assert_eq!(agent.ask(), None, "a second attempt does not prolong it");
}

#[test]
fn the_answer_of_a_lagging_server_applies_once_it_has_caught_up() {
    let mut agent = Agent::new();
    agent.forward(source(7));
    agent.learn(source(6));
    agent.store.confirm_up_to_date(source(6), &agent.status);
    assert_eq!(agent.ask(), Some(7));
    // The answer has changed back, so the server does not send it again.
    agent.store.confirm_up_to_date(source(8), &agent.status);
    assert_eq!(agent.ask(), Some(6));
}

#[test]
fn max_stale_is_measured_from_the_last_contact_with_a_leader() {
    let limited = ServerFreshness { max_stale_ms: Some(20_000), ..source(1) };
    let mut agent = Agent::new();
    agent.forward(ServerFreshness { has_leader: false, since_leader_ms: 12_000, ..limited });
    agent.lose_servers();
    assert_eq!(agent.ask(), Some(1));
    agent.wait(Connectivity::NoServer, 3 * SECOND);
    assert_eq!(agent.ask(), None);

    // A subscribed answer is as old as the last sign of a leader.
    let mut agent = Agent::new();
    agent.learn(limited);
    agent.status.now += 100 * SECOND;
    agent.wait(Connectivity::NoLeader, 10 * SECOND);
    assert_eq!(agent.ask(), Some(1));
    agent.lose_servers();
    assert_eq!(agent.ask(), Some(1));
    agent.wait(Connectivity::NoServer, 5 * SECOND);
    assert_eq!(agent.ask(), None);
}

#[test]
fn an_answer_from_before_a_loss_of_permissions_is_not_used() {
    let mut agent = Agent::new();
    agent.learn(source(1));
    assert_eq!(agent.ask(), Some(1));
    agent.status.acl_version += 1;
    assert!(agent.count(WEB) && agent.store.needs_resubscribe(&agent.status));
    assert_eq!(agent.ask(), None);
    agent.lose_servers();
    assert_eq!(agent.ask(), None);
}

#[test]
fn only_repeated_questions_are_subscribed_to_and_new_ones_evict_the_oldest() {
    let mut agent = Agent::new();
    for number in 0..QUESTIONS_MAX {
        agent.status.now += SECOND / 100;
        let name = format!("n{number}.service.consul.");
        assert_eq!([(); 3].map(|()| agent.count(&name)), [false, true, false]);
    }
    assert!(!(0..ENTRIES_MAX).any(|number| agent.count(&format!("once{number}.service.consul."))));
    assert_eq!([(); 2].map(|()| agent.count("near.Query.consul.")), [false; 2]);
    agent.status.now += SECOND;
    let in_turn = [WEB, "db.service.consul.", WEB, "db.service.consul."];
    assert_eq!(in_turn.map(|name| agent.count(name)), [false, false, true, true]);
    let (questions, _) = agent.store.subscribe(&agent.status);
    assert_eq!(questions.len(), QUESTIONS_MAX);
    assert!(agent.store.entries.len() <= ENTRIES_MAX);
    let has = |name| questions.contains(&request(name).question);
    assert!(has(WEB) && has("n2.service.consul.") && !has("n1.service.consul."));
    assert!(!agent.store.needs_resubscribe(&agent.status));
}

#[test]
fn unknown_names_displace_no_answer_during_an_outage() {
    let mut agent = Agent::new();
    let names = || (0..10_000).map(|number| format!("n{number}.node.consul."));
    let message = written(&answer(1), UDP);
    names().for_each(|name| agent.forward_other(&name, message.clone()));
    agent.lose_servers();
    for number in 0..ENTRIES_MAX / 4 {
        agent.count(&format!("unknown{number}.node.consul."));
    }
    assert!(agent.store.entries.len() <= ENTRIES_MAX);
    assert!(names().all(|name| agent.store.has_fallback(&request(&name).question)));
}

#[test]
fn large_answers_displace_the_oldest_ones_but_no_subscribed_one() {
    let mut agent = Agent::new();
    agent.learn(source(1));
    let name = |number: usize| format!("n{number}.service.consul.");
    for number in 0..600 {
        agent.forward_other(&name(number), vec![0; 60_000]);
        assert!(agent.store.entries.values().map(|entry| entry.memory_bytes()).sum::<usize>() <= BYTES_MAX);
    }
    let has = |number| agent.store.has_fallback(&request(&name(number)).question);
    assert!(!has(0) && (400..600).all(has));
    assert_eq!(agent.ask(), Some(1));
}

#[test]
fn a_stored_reply_is_encoded_for_the_size_limit_of_each_query() {
    let entries = (1..=10).map(|number| Records::from_record(record(OwnerName::Question, address(number)))).collect();
    let reply = Reply { entries, ..Reply::empty(ResponseCode::NoError) };
    let mut agent = Agent::new();
    agent.count(WEB);
    for transport in [TransportLimits::UNLIMITED, UDP] {
        let forwarded =
            UpstreamReply { message: written(&reply, transport), source: Some(source(1)), ..UpstreamReply::default() };
        agent.store.newer_of_stored_and_forwarded(&request(WEB), false, forwarded, &agent.status);
    }
    agent.lose_servers();
    for (is_tcp, expected) in [(false, (3, true)), (true, (10, false))] {
        let reply =
            agent.store.reply_without_forwarding(&request("WEB.service.consul."), is_tcp, &agent.status).unwrap();
        assert_eq!((Message::from_vec(&reply).unwrap().answers.len(), is_truncated(&reply)), expected);
    }
}

#[test]
fn a_reply_round_trips_through_a_dns_message() {
    let host = Name::from_ascii("n1.node.consul.").unwrap();
    let of_host = |data| record(OwnerName::name(&host), data);
    let alias = Records::from_record(record(OwnerName::Question, RData::CNAME(CNAME(host.clone()))));
    let srv = |port| Records {
        glue: vec![of_host(address(1))],
        ..Records::from_record(record(OwnerName::Question, RData::SRV(SRV::new(1, 1, port, host.clone()))))
    };
    let optional_records = vec![of_host(RData::TXT(TXT::try_new([&b"a=b"[..]].into_iter()).unwrap()))];
    let found = Reply { is_ordered: true, ..Reply::empty(ResponseCode::NoError) };
    for reply in [
        Reply {
            entries: vec![Records { alias_records: vec![of_host(address(1)), of_host(address(2))], ..alias }],
            ..found.clone()
        },
        Reply { entries: vec![srv(80), srv(81)], optional_records, ..found },
        answer(5),
        Reply::non_authoritative(ResponseCode::Refused),
    ] {
        let parsed = parse_reply(&written(&reply, TransportLimits::UNLIMITED), &request(WEB).question);
        assert_eq!(parsed, Some(Reply { is_ordered: false, ..reply }));
    }
}

/// Three servers that are behind by different amounts, and an agent that uses one of them.
struct Model {
    agent: Agent,
    random: SmallRng,
    /// The state of the leader.
    state: u64,
    servers: [ServerFreshness; 3],
    used: usize,
    /// A frozen or lost server delivers nothing.
    is_answering: bool,
    /// Replies to forwarded queries that are under way.
    replies: Vec<ServerFreshness>,
    /// The state whose answer the server has sent last; `None`: there is no subscription.
    sent: Option<u64>,
}

impl Model {
    /// Lets something happen. Returns the state of the reply that a client gets.
    fn step(&mut self) -> Option<u64> {
        let Model { agent, random, servers, .. } = self;
        agent.status.now += Duration::from_millis(random.random_range(0..400));
        self.state += random.random_range(0..2);
        for server in servers.iter_mut().filter(|server| server.has_leader) {
            server.state_index =
                server.state_index.max(Index::new(self.state.saturating_sub(random.random_range(0..3))));
        }
        let server = servers[self.used];
        agent.status.connectivity = match (self.is_answering, server.has_leader) {
            (true, true) => Connectivity::ServerWithLeader,
            (true, false) => Connectivity::NoLeader,
            // The agent does not notice it at once.
            (false, _) if random.random_bool(0.8) => agent.status.connectivity,
            (false, _) => Connectivity::NoServer,
        };
        agent.status.have_all_servers_failed = !self.is_answering;
        match random.random_range(0..20) {
            0 => self.is_answering = !self.is_answering,
            1 => {
                let server = &mut servers[random.random_range(0..3)];
                server.has_leader = !server.has_leader;
            }
            2 => {
                self.used = random.random_range(0..3);
                self.sent = None;
                agent.store.subscribe(&agent.status);
            }
            3..=6 if self.is_answering => match self.sent.replace(server.state_index.get()) {
                Some(sent) if sent == server.state_index.get() => agent.store.confirm_up_to_date(server, &agent.status),
                _ if server.state_index.get().is_multiple_of(7) => {
                    agent.store.store_answer(&request(WEB).question, None, Some(server), &agent.status);
                }
                _ => agent.learn(server),
            },
            7..=11 if !self.replies.is_empty() => {
                return agent.forward(self.replies.swap_remove(random.random_range(0..self.replies.len())));
            }
            _ => {
                let reply = agent.ask();
                if reply.is_none() && !self.is_answering {
                    return agent.store.reply_from_stored_answer(&request(WEB), false, &agent.status).map(state_of);
                }
                // Queries time out before the next ones can pile up.
                self.replies.retain(|sent| sent.state_index.get() + 4 > self.state);
                self.replies.extend(reply.is_none().then_some(server));
                return reply;
            }
        }
        None
    }
}

#[test]
fn a_client_never_gets_an_older_answer_than_an_earlier_client() {
    let mut replies = 0;
    for seed in 0..100 {
        let mut model = Model {
            agent: Agent::new(),
            random: SmallRng::seed_from_u64(seed),
            state: 1,
            servers: [source(1); 3],
            used: 0,
            is_answering: true,
            replies: Vec::new(),
            sent: None,
        };
        let mut newest = 0;
        for step in 0..300 {
            let Some(given) = model.step() else { continue };
            assert!(given >= newest, "seed {seed}, step {step}: {given} after {newest}");
            newest = given;
            replies += 1;
        }
    }
    assert!(replies > 5_000, "only {replies} replies were compared");
}

#[test]
fn the_answer_of_another_datacenter_outlasts_its_link_but_no_change_of_permissions() {
    let grant = |index, rules_hash| Some(LinkGrant { policy_index: Index::new(index), rules_hash });
    let failure = written(&Reply::empty(ResponseCode::ServFail), UDP);
    for (of_answer, of_failure, expected) in [
        (grant(7, 1), grant(7, 1), Some(1)),
        // The server has restarted, and has not learned the policy.
        (grant(7, 1), grant(0, 1), Some(1)),
        (grant(7, 1), grant(8, 1), None),
        (grant(7, 1), grant(7, 2), None),
        (grant(7, 1), None, None),
        (None, grant(0, 1), None),
    ] {
        let Agent { mut store, status } = Agent::new();
        store.record_query(&request(WEB), &query(WEB), &status);
        for (message, link_grant) in [(written(&answer(1), UDP), of_answer), (failure.clone(), of_failure)] {
            let forwarded = UpstreamReply { message, source: Some(source(1)), link_grant, ..UpstreamReply::default() };
            store.newer_of_stored_and_forwarded(&request(WEB), false, forwarded, &status);
        }
        let last = store.reply_from_stored_answer(&request(WEB), false, &status);
        assert_eq!(last.map(state_of), expected, "{of_answer:?} {of_failure:?}");
    }
}

#[test]
fn a_name_that_has_ceased_to_exist_does_not_return_with_another_type_in_an_outage() {
    let mut agent = Agent::new();
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(WEB).unwrap(), RecordType::ANY));
    let other_query = message.to_vec().unwrap();
    let other_type = message::parse_query(&other_query).unwrap();
    agent.store.record_query(&other_type, &other_query, &agent.status);
    let message = written(&answer(4), UDP);
    let forwarded = UpstreamReply { message, source: Some(source(4)), ..UpstreamReply::default() };
    agent.store.newer_of_stored_and_forwarded(&other_type, false, forwarded, &agent.status);
    assert!(agent.store.has_fallback(&other_type.question));
    agent.forward(source(5));
    assert!(!agent.store.has_fallback(&other_type.question));
}

#[test]
fn a_truncated_reply_from_the_cache_of_a_server_does_not_shorten_the_answer() {
    let entries = (1..=10).map(|number| Records::from_record(record(OwnerName::Question, address(number)))).collect();
    let reply = Reply { entries, ..Reply::empty(ResponseCode::NoError) };
    let mut agent = Agent::new();
    agent.count(WEB);
    // The ages are rounded, so each reply may seem older or newer than the one before it.
    for (transport, age_ms) in
        [(UDP, 100), (TransportLimits::UNLIMITED, 101), (UDP, 99), (TransportLimits::UNLIMITED, 102)]
    {
        let cached = ServerFreshness { has_leader: false, since_leader_ms: age_ms, ..source(0) };
        let forwarded =
            UpstreamReply { message: written(&reply, transport), source: Some(cached), ..UpstreamReply::default() };
        let is_tcp = matches!(transport, TransportLimits::Tcp { .. });
        let sent = agent.store.newer_of_stored_and_forwarded(&request(WEB), is_tcp, forwarded, &agent.status);
        assert_eq!(Message::from_vec(&sent.unwrap()).unwrap().answers.len(), if is_tcp { 10 } else { 3 });
    }
}
