//! The answers that a server keeps up to date for this host, so that most queries need no server (see `followed`).

use super::followed::put_query;
use super::message::{self, Request, Transport};
use super::records::Reply;
use hickory_proto::op::{Query, ResponseCode};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The most questions of a host. When there are more, the one that was asked least recently is forgotten.
const QUESTIONS_MAX: usize = 1_000;
/// A question is forgotten if no client has asked it for this time.
pub(super) const UNUSED_MAX: Duration = Duration::from_secs(600);
/// How long an answer is still used while the questions are sent again. Otherwise a server that restarts would make all its hosts forward
/// all their queries, just when the other servers have to accept them.
const BRIDGED_MAX: Duration = Duration::from_secs(3);

pub(super) struct LiveAnswers {
    questions: HashMap<Query, Live>,
    /// The limits of the server for replies over UDP.
    udp: Transport,
    /// Identifies the rights of clients without a token, as they were when the questions were sent.
    rights: u64,
    random: SmallRng,
}

struct Live {
    /// A query with this question.
    query: Vec<u8>,
    last_asked: Instant,
    /// Whether it was asked twice. Names that are asked once, such as those that a resolver guesses, are not worth a subscription.
    is_wanted: bool,
    /// Whether it is among the questions that were sent to a server last.
    is_requested: bool,
    /// The last answer, with a permutation of its entries.
    answer: Option<(Reply, Vec<u32>)>,
    /// Since when no server reports the changes of the answer; `None`: it is current.
    unreported_since: Option<Instant>,
}

impl Live {
    fn is_unused(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_asked) >= UNUSED_MAX
    }
}

impl LiveAnswers {
    pub(super) fn new() -> LiveAnswers {
        let random = SmallRng::from_rng(&mut rand::rng());
        LiveAnswers { questions: HashMap::new(), udp: Transport::Tcp, rights: 0, random }
    }

    /// Counts a query. Returns whether its answer should now be requested from a server.
    pub(super) fn count(&mut self, request: &Request, query: &[u8], now: Instant) -> bool {
        if let Some(live) = self.questions.get_mut(&request.question) {
            live.last_asked = now;
            return !std::mem::replace(&mut live.is_wanted, true);
        }
        if self.questions.len() >= QUESTIONS_MAX {
            let oldest = self.questions.iter().min_by_key(|(_, live)| (live.is_wanted, live.last_asked));
            let oldest = oldest.map(|(question, _)| question.clone());
            oldest.into_iter().for_each(|oldest| drop(self.questions.remove(&oldest)));
        }
        let live = Live {
            query: query.to_owned(),
            last_asked: now,
            is_wanted: false,
            is_requested: false,
            answer: None,
            unreported_since: None,
        };
        self.questions.insert(request.question.clone(), live);
        false
    }

    /// Returns whether the rights of clients have changed since the questions were sent.
    pub(super) fn has_other_rights(&self, rights: u64) -> bool {
        self.rights != rights
    }

    /// Returns whether the questions should be sent again, because some are missing or no longer needed.
    pub(super) fn is_outdated(&self, rights: u64, now: Instant) -> bool {
        let is_wrong = |live: &Live| if live.is_requested { live.is_unused(now) } else { live.is_wanted };
        self.has_other_rights(rights) || self.questions.values().any(is_wrong)
    }

    /// Returns the reply to a query that was counted, if its answer is current. For a short time afterwards and in an outage, the last answer
    /// counts, unless it says that the name does not exist: it may exist by now.
    pub(super) fn reply(&mut self, request: &Request, is_tcp: bool, rights: u64, is_outage: bool) -> Option<Vec<u8>> {
        let live = self.questions.get_mut(&request.question).filter(|_| self.rights == rights)?;
        let (reply, order) = live.answer.as_mut()?;
        if let Some(since) = live.unreported_since {
            let is_recent = live.last_asked.saturating_duration_since(since) < BRIDGED_MAX;
            if !(is_recent || is_outage) || reply.code == ResponseCode::NXDomain {
                return None;
            }
        }
        let transport = if is_tcp { Transport::Tcp } else { self.udp };
        let mut out = Vec::new();
        message::write(&mut out, request, reply, order, transport, &mut self.random);
        Some(out)
    }

    /// Returns the questions whose answers are to be requested, and the request. Until it is answered, no answer is current.
    pub(super) fn begin(&mut self, rights: u64, now: Instant) -> (Vec<Query>, Vec<u8>) {
        self.end(now);
        self.questions.retain(|_, live| !live.is_unused(now));
        if self.has_other_rights(rights) {
            self.questions.values_mut().for_each(|live| live.answer = None);
            self.rights = rights;
        }
        let (mut questions, mut request) = (Vec::new(), Vec::new());
        for (question, live) in self.questions.iter_mut().filter(|(_, live)| live.is_wanted) {
            live.is_requested = true;
            questions.push(question.clone());
            put_query(&mut request, &live.query);
        }
        (questions, request)
    }

    /// Sets the limits for replies over UDP.
    pub(super) fn limit(&mut self, udp: Transport) {
        self.udp = udp;
    }

    /// Replaces an answer. Without one, the queries are forwarded.
    pub(super) fn learn(&mut self, question: &Query, reply: Option<Reply>) {
        let Some(live) = self.questions.get_mut(question) else { return };
        live.unreported_since = None;
        live.answer = reply.map(|reply| {
            let order = super::cache::order(&reply);
            (reply, order)
        });
    }

    /// Forgets an answer that is not current, because a newer reply is kept.
    pub(super) fn replaced(&mut self, question: &Query) {
        if let Some(live) = self.questions.get_mut(question).filter(|live| live.unreported_since.is_some()) {
            live.answer = None;
        }
    }

    /// Records that no server reports changes for now.
    pub(super) fn end(&mut self, now: Instant) {
        for live in self.questions.values_mut() {
            live.unreported_since.get_or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{Message, MessageType, OpCode};
    use hickory_proto::rr::{Name, RecordType};

    fn query(name: &str) -> Vec<u8> {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        query.to_vec().unwrap()
    }

    fn followed(live: &mut LiveAnswers, name: &str, now: Instant) -> Request {
        let query = query(name);
        let request = message::read(&query).unwrap();
        assert!(!live.count(&request, &query, now) && live.count(&request, &query, now));
        assert!(!live.count(&request, &query, now), "it is requested once");
        request
    }

    #[test]
    fn only_current_answers_replace_a_server() {
        let (mut live, now) = (LiveAnswers::new(), Instant::now());
        let web = followed(&mut live, "web.service.consul.", now);
        let gone = followed(&mut live, "gone.service.consul.", now);
        assert!(live.is_outdated(0, now));
        let (questions, _) = live.begin(5, now);
        assert_eq!(questions.len(), 2);
        assert!(!live.is_outdated(5, now) && live.is_outdated(6, now) && live.is_outdated(5, now + UNUSED_MAX));
        live.learn(&web.question, Some(Reply::of(ResponseCode::NoError)));
        live.learn(&gone.question, Some(Reply::of(ResponseCode::NXDomain)));
        assert!(live.reply(&web, false, 5, false).is_some() && live.reply(&gone, true, 5, false).is_some());
        assert_eq!(live.reply(&web, false, 6, false), None, "clients may have lost a right");
        live.end(now);
        assert!(live.reply(&web, false, 5, false).is_some(), "another server is about to send it");
        assert_eq!(live.reply(&gone, false, 5, false), None, "it may exist by now");
        live.end(now + BRIDGED_MAX);
        live.count(&web, &[], now + BRIDGED_MAX);
        assert_eq!(live.reply(&web, false, 5, false), None, "a second attempt does not prolong it");
        assert!(live.reply(&web, false, 5, true).is_some());
        assert_eq!(live.reply(&gone, false, 5, true), None, "it may exist by now");
        live.replaced(&web.question);
        assert_eq!(live.reply(&web, false, 5, true), None, "a newer reply is kept elsewhere");
    }

    #[test]
    fn questions_that_are_asked_once_or_no_longer_are_not_requested() {
        let (mut live, now) = (LiveAnswers::new(), Instant::now());
        followed(&mut live, "web.service.consul.", now);
        for number in 0..2 * QUESTIONS_MAX {
            let query = query(&format!("n{number}.service.consul."));
            live.count(&message::read(&query).unwrap(), &query, now + UNUSED_MAX / 2);
        }
        assert_eq!(live.questions.len(), QUESTIONS_MAX);
        let names = |live: &mut LiveAnswers, now| live.begin(0, now).0.len();
        assert_eq!(names(&mut live, now), 1);
        assert_eq!(names(&mut live, now + UNUSED_MAX), 0);
    }
}
