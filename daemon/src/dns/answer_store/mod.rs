//! The newest answer to each question that clients of an agent have asked.
//!
//! A server sends each change of the answers to repeated questions (see `subscription`), so most queries need no server. The replies to forwarded
//! queries are stored in the same entries, and replace the servers in an outage.

mod message_reply;
#[cfg(test)]
mod tests;

use super::cache::order;
use super::message::{self, Request, Transport};
use super::records::Reply;
use super::subscription::{QUESTIONS_MAX, Source, put_query};
use crate::upstream::{Freshness, Reach};
use hickory_proto::op::{Query, ResponseCode};
use message_reply::{is_truncated, reply_of};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The most entries. Half of them remain for questions that are not followed, so that these can be asked a second time.
const ENTRIES_MAX: usize = 2 * QUESTIONS_MAX;
/// A question is no longer followed if no client has asked it for this time.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an answer is still used while the questions are sent again. Otherwise a server that restarts would make all its hosts forward
/// all their queries, just when the other servers have to accept them.
const RESUBSCRIBE_WINDOW: Duration = Duration::from_secs(3);

/// The view that this host has of its cluster at one time.
#[derive(Debug, Clone, Copy)]
pub(super) struct UpstreamStatus {
    pub(super) now: Instant,
    pub(super) reach: Reach,
    /// Whether every server has failed. `reach` shows an outage earlier, while only the server in use hangs.
    pub(super) have_all_failed: bool,
    /// The time since a server with a leader last answered.
    pub(super) silence: Option<Duration>,
    /// Changes whenever the permissions may have changed on which the answer depends.
    pub(super) acl_version: u64,
}

/// The reply of a server to a forwarded query.
pub(super) struct Forwarded {
    pub(super) message: Vec<u8>,
    /// `None`: the server does not report it.
    pub(super) source: Option<Source>,
    /// [`UpstreamStatus::acl_version`] before the query was sent.
    pub(super) acl_version: u64,
}

pub(super) struct AnswerStore {
    entries: HashMap<Query, Entry>,
    /// The limits for replies over UDP.
    udp: Transport,
    /// No older answer is used.
    max_stale: Option<Duration>,
    /// [`UpstreamStatus::acl_version`] when the followed questions were sent.
    acl_version: u64,
    random: SmallRng,
}

struct Entry {
    /// A query with this question.
    query: Vec<u8>,
    last_asked: Instant,
    /// Whether it was asked twice. Names that are asked once, such as those that a resolver guesses, are not worth a subscription.
    is_repeated: bool,
    /// Whether it is among the questions that were sent to a server last.
    is_requested: bool,
    answer: Option<Answer>,
    feed: Feed,
}

struct Answer {
    content: Content,
    freshness: Freshness,
    acl_version: u64,
}

enum Content {
    /// An answer that a server has sent because it is followed, with a permutation of its entries.
    Followed(Reply, Vec<u32>),
    /// The reply to a forwarded query. It is only parsed if no server answers the next one.
    Message(Vec<u8>),
    /// The same after it was parsed.
    Parsed(Reply, Vec<u32>),
    /// The answer has changed to one that this host does not know.
    Outdated,
}

/// Whether a server reports the changes of an answer.
enum Feed {
    Off,
    On,
    /// The server has this answer, but this host already has one from a later state. It applies when the server has reached that state.
    Behind(Box<Reply>),
    /// A server reported them until this time.
    Ended(Instant),
}

/// Returns whether this may name a prepared query, which can have the permissions of a token. Such questions are not followed.
pub(super) fn may_use_token(question: &Query) -> bool {
    question.name().iter().any(|label| label.eq_ignore_ascii_case(b"query"))
}

impl Content {
    fn followed(reply: Reply) -> Content {
        let order = order(&reply);
        Content::Followed(reply, order)
    }

    fn reply(&mut self, question: &Query) -> Option<(&Reply, &mut [u32])> {
        if let Content::Message(message) = self {
            // A prepared query may have sorted its answers.
            let reply = Reply { is_ordered: may_use_token(question), ..reply_of(message, question)? };
            let order = order(&reply);
            *self = Content::Parsed(reply, order);
        }
        match self {
            Content::Followed(reply, order) | Content::Parsed(reply, order) => Some((reply, order)),
            Content::Message(_) | Content::Outdated => None,
        }
    }
}

impl Entry {
    fn is_unused(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_asked) >= IDLE_TIMEOUT
    }

    fn is_followed(&self) -> bool {
        matches!(self.feed, Feed::On | Feed::Behind(_))
    }

    /// Returns whether a server reports the changes of the answer, or did so and is asked to continue. Other answers may have any age.
    fn is_kept_current(&self) -> bool {
        self.is_followed() || (self.is_requested && matches!(self.feed, Feed::Ended(_)))
    }

    /// Drops an answer that had been unused for too long when a server last responded. So none expires during an outage.
    fn expire(&mut self, status: &UpstreamStatus) {
        let heard = status.silence.and_then(|silence| status.now.checked_sub(silence));
        if !self.is_kept_current() && heard.is_some_and(|heard| self.is_unused(heard)) {
            self.answer = None;
        }
    }

    /// Returns the answer, unless clients may have lost the permission to read it.
    fn answer(&mut self, acl_version: u64) -> Option<&mut Answer> {
        self.answer.as_mut().filter(|answer| answer.acl_version == acl_version)
    }

    fn age(&self, status: &UpstreamStatus) -> Option<Duration> {
        let freshness = self.answer.as_ref()?.freshness;
        let silence = status.silence.filter(|_| matches!(self.feed, Feed::On));
        Some(freshness.followed(status.now, silence).age(status.now))
    }
}

impl AnswerStore {
    /// Creates an empty store with the limits of this host. They apply until a server reports those that result from both configurations.
    pub(super) fn new(udp: Transport, max_stale: Option<Duration>) -> AnswerStore {
        let random = SmallRng::from_rng(&mut rand::rng());
        AnswerStore { entries: HashMap::new(), udp, max_stale, acl_version: 0, random }
    }

    /// Counts a query. Returns whether the followed questions should now be sent again.
    pub(super) fn record_query(&mut self, request: &Request, query: &[u8], status: &UpstreamStatus) -> bool {
        let Some(entry) = self.entries.get_mut(&request.question) else {
            self.add(request.question.clone(), query, status.now);
            return false;
        };
        entry.expire(status);
        let is_repeated = !entry.is_unused(status.now);
        entry.last_asked = status.now;
        if entry.is_repeated {
            return self.acl_version != status.acl_version;
        }
        if !is_repeated || may_use_token(&request.question) {
            return false;
        }
        entry.is_repeated = true;
        if self.entries.values().filter(|entry| entry.is_repeated).count() > QUESTIONS_MAX {
            let wanted = self.entries.values_mut().filter(|entry| entry.is_repeated);
            wanted.min_by_key(|entry| entry.last_asked).into_iter().for_each(|oldest| oldest.is_repeated = false);
        }
        true
    }

    fn add(&mut self, question: Query, query: &[u8], now: Instant) {
        if self.entries.len() >= ENTRIES_MAX {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| (entry.is_repeated, entry.last_asked));
            let oldest = oldest.map(|(question, _)| question.clone());
            oldest.into_iter().for_each(|oldest| drop(self.entries.remove(&oldest)));
        }
        let entry = Entry {
            query: query.to_owned(),
            last_asked: now,
            is_repeated: false,
            is_requested: false,
            answer: None,
            feed: Feed::Off,
        };
        self.entries.insert(question, entry);
    }

    /// Returns the reply to a query if no server has to be asked: because one reports the changes of the answer or is about to, or because
    /// none answers.
    pub(super) fn reply(&mut self, request: &Request, is_tcp: bool, status: &UpstreamStatus) -> Option<Vec<u8>> {
        let is_outage = matches!(status.reach, Reach::Starting | Reach::NoServer);
        let is_enough = match self.entries.get(&request.question)?.feed {
            Feed::On | Feed::Behind(_) => true,
            Feed::Ended(at) => is_outage || status.now.saturating_duration_since(at) < RESUBSCRIBE_WINDOW,
            Feed::Off => is_outage,
        };
        is_enough.then(|| self.last_reply(request, is_tcp, status))?
    }

    /// Returns whether there is an answer that may only be used when all servers have failed.
    pub(super) fn has_fallback(&self, question: &Query) -> bool {
        self.entries.get(question).is_some_and(|entry| entry.answer.is_some() && !entry.is_kept_current())
    }

    /// Returns the reply from the last answer, unless that is too old. That a name does not exist only counts while a server would report it.
    /// Otherwise clients would take an outage for a missing service.
    pub(super) fn last_reply(&mut self, request: &Request, is_tcp: bool, status: &UpstreamStatus) -> Option<Vec<u8>> {
        let entry = self.entries.get_mut(&request.question)?;
        if !entry.is_kept_current() && !status.have_all_failed {
            return None;
        }
        if let Some(max_stale) = self.max_stale
            && entry.age(status)? > max_stale
        {
            return None;
        }
        let is_followed = entry.is_followed();
        let (reply, order) = entry.answer(status.acl_version)?.content.reply(&request.question)?;
        let transport = if is_tcp { Transport::Tcp } else { self.udp };
        (is_followed || reply.code != ResponseCode::NXDomain).then(|| {
            let mut out = Vec::new();
            message::write(&mut out, request, reply, order, transport, &mut self.random);
            out
        })
    }

    /// Compares the reply of a server with the stored answer, and returns the newer one. Returns `None` if that is not known.
    pub(super) fn newest(
        &mut self,
        request: &Request,
        is_tcp: bool,
        forwarded: Forwarded,
        status: &UpstreamStatus,
    ) -> Option<Vec<u8>> {
        let Forwarded { message, source, acl_version } = forwarded;
        let freshness = self.freshness(source, status);
        let Some(entry) = self.entries.get_mut(&request.question).filter(|_| acl_version == status.acl_version) else {
            return Some(message);
        };
        // A followed answer is not replaced: the server only sends one that differs from the last one that it has sent.
        let is_followed = entry.is_followed();
        if let Some(known) = entry.answer(acl_version) {
            let is_known = !matches!(known.content, Content::Outdated);
            if is_followed && is_known || freshness.is_behind(&known.freshness) {
                let (reply, order) = known.content.reply(&request.question)?;
                let transport = if is_tcp { Transport::Tcp } else { self.udp };
                let mut out = Vec::new();
                message::write(&mut out, request, reply, order, transport, &mut self.random);
                return Some(out);
            }
            let is_same = freshness.state.is_some() && freshness.state == known.freshness.state;
            if is_same && is_known && is_truncated(&message) {
                known.freshness = freshness;
                return Some(message);
            }
        }
        entry.answer = Some(Answer { content: Content::Message(message.clone()), freshness, acl_version });
        entry.feed = Feed::Off;
        Some(message)
    }

    fn freshness(&mut self, source: Option<Source>, status: &UpstreamStatus) -> Freshness {
        let received = status.now;
        let Some(Source { state, has_leader, lag_ms, max_stale_ms }) = source else {
            let has_leader = status.reach == Reach::Leader;
            let lag = status.silence.filter(|_| !has_leader).unwrap_or_default();
            return Freshness { state: None, has_leader, lag, received };
        };
        self.max_stale = max_stale_ms.map(Duration::from_millis);
        Freshness { state: Some(state), has_leader, lag: Duration::from_millis(lag_ms), received }
    }

    /// Returns whether the questions should be sent again, because some are missing or no longer needed.
    pub(super) fn is_outdated(&self, status: &UpstreamStatus) -> bool {
        let is_wrong = |entry: &Entry| if entry.is_requested { entry.is_unused(status.now) } else { entry.is_repeated };
        self.acl_version != status.acl_version || self.entries.values().any(is_wrong)
    }

    /// Returns the questions whose answers are to be requested, and the request. Until it is answered, no answer is current.
    pub(super) fn subscribe(&mut self, status: &UpstreamStatus) -> (Vec<Query>, Vec<u8>) {
        self.unsubscribe(status);
        self.acl_version = status.acl_version;
        let mut questions = Vec::new();
        let mut request = Vec::new();
        for (question, entry) in &mut self.entries {
            entry.is_repeated &= !entry.is_unused(status.now);
            entry.is_requested = entry.is_repeated;
            if entry.is_requested {
                questions.push(question.clone());
                put_query(&mut request, &entry.query);
            }
        }
        (questions, request)
    }

    /// Sets the limits for replies over UDP.
    pub(super) fn set_udp_limits(&mut self, udp: Transport) {
        self.udp = udp;
    }

    /// Stores an answer that a server has sent. Without one, the queries are forwarded.
    pub(super) fn store_answer(
        &mut self,
        question: &Query,
        reply: Option<Reply>,
        source: Option<Source>,
        status: &UpstreamStatus,
    ) {
        let freshness = self.freshness(source, status);
        let acl_version = self.acl_version;
        let Some(entry) = self.entries.get_mut(question) else { return };
        let Some(reply) = reply else {
            entry.feed = Feed::Off;
            // The server would have sent the same answer again.
            if let Some(answer) = entry.answer.as_mut().filter(|it| matches!(it.content, Content::Followed(..))) {
                answer.content = Content::Outdated;
            }
            return;
        };
        if entry.answer(acl_version).is_some_and(|known| freshness.is_behind(&known.freshness)) {
            entry.feed = Feed::Behind(Box::new(reply));
        } else {
            entry.answer = Some(Answer { content: Content::followed(reply), freshness, acl_version });
            entry.feed = Feed::On;
        }
    }

    /// Records that the server has sent all changes up to this state.
    pub(super) fn confirm(&mut self, source: Source, status: &UpstreamStatus) {
        let confirmed = self.freshness(Some(source), status);
        for entry in self.entries.values_mut().filter(|entry| entry.is_followed()) {
            let Some(known) = entry.answer.as_mut().filter(|known| !confirmed.is_behind(&known.freshness)) else {
                continue;
            };
            if let Feed::Behind(reply) = std::mem::replace(&mut entry.feed, Feed::On) {
                known.content = Content::followed(*reply);
            }
            // The state of an answer stays the earliest one that has it. Otherwise the same answer of the next server would seem older.
            known.freshness = Freshness { state: known.freshness.state.min(confirmed.state), ..confirmed };
        }
    }

    /// Records that no server reports changes for now.
    pub(super) fn unsubscribe(&mut self, status: &UpstreamStatus) {
        for entry in self.entries.values_mut().filter(|entry| entry.is_followed()) {
            if let (Feed::On, Some(answer)) = (&entry.feed, &mut entry.answer) {
                answer.freshness = answer.freshness.followed(status.now, status.silence);
            }
            entry.feed = Feed::Ended(status.now);
        }
    }
}
