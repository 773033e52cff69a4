//! Computes the answers that agents follow, once for all of them.
//!
//! A change of a service seldom changes an answer: most changes are the output of a check, or concern instances with other tags. So the
//! service is read once after a change, for a digest of the instances with each tag. An answer is only computed again if its digest differs.

use crate::acl::AclGuard;
use crate::checks::{checks_with_host, without_drain_marks};
use crate::dns::config::DnsOverrides;
use crate::dns::forwarding::subscription::encode_reply;
use crate::dns::resolver::{InstanceSelector, Resolver};
use crate::raft::ReadError;
use bytes::Bytes;
use hickory_proto::op::Query;
use konsul_state::{Check, CheckStatus, Index, Row, StateError, View};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::rc::Rc;

/// Size of all answers and digests. When it is reached, they are removed: subscribed questions soon bring theirs back.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The approximate size of an entry without its content.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// A longer answer is not sent, because each change would send all of it again. The host forwards queries for it.
const ANSWER_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(in crate::dns) struct SharedAnswers {
    digests_by_service: HashMap<String, ServiceDigests>,
    /// Each answer with the digest of its instances.
    answers: HashMap<DnsOverrides, HashMap<Query, (u64, AnswerContent)>>,
    used_bytes: usize,
    /// How many answers were computed.
    #[cfg(test)]
    pub(in crate::dns) computed_count: usize,
}

/// The digests of a service.
struct ServiceDigests {
    /// The indexes of the last changes of the service and of the permissions.
    service_and_acl_indexes: [Index; 2],
    read_at_index: Index,
    all_instances_digest: u64,
    /// A name also depends on the tags that end with a dot and its tag.
    by_tag: HashMap<String, u64>,
}

/// An answer for a host.
pub(in crate::dns) struct Answer {
    pub(in crate::dns) content: AnswerContent,
    /// A state that has this answer: as far as it is known, the earliest one.
    pub(in crate::dns) valid_since_index: Index,
    /// The answer contains all changes up to this index.
    pub(in crate::dns) read_at_index: Index,
}

#[derive(Clone)]
pub(in crate::dns) enum AnswerContent {
    Encoded {
        reply: Bytes,
        /// Apart from the reply, because older hosts cannot read them.
        weights: Rc<[u16]>,
        hash: u64,
    },
    /// The answer depends on more than the topics of its question.
    NotWatchable,
    TooLong,
}

impl SharedAnswers {
    /// Returns the answer to a question. It contains at least the changes up to `not_before`.
    pub(in crate::dns) fn answer(
        &mut self,
        resolver: &Resolver,
        question: &Query,
        view: &View,
        not_before: Index,
    ) -> Result<Answer, ReadError> {
        let failed = |source| ReadError::StateUnreadable { source };
        let applied = view.applied_index().map_err(failed)?;
        // Other answers consist of a few rows.
        let Some(selection) = resolver.instance_selector(question) else {
            return Ok(Answer {
                content: compute_content(resolver, question, view)?,
                valid_since_index: applied,
                read_at_index: applied,
            });
        };
        let guard = resolver.anonymous_guard(view)?;
        let service_and_acl_indexes = [view.service_index(&selection.service).map_err(failed)?, guard.index()];
        if self.used_bytes > CACHE_BYTES_MAX {
            *self = SharedAnswers::default();
        }
        if let Some(scan) = self
            .digests_by_service
            .get_mut(&selection.service)
            .filter(|scan| scan.service_and_acl_indexes == service_and_acl_indexes)
        {
            scan.read_at_index = applied;
        }
        if let Some(known) =
            self.cached_answer(resolver, question, &selection).filter(|known| known.read_at_index >= not_before)
        {
            return Ok(known);
        }
        // The digest and the answer have to come from the same state.
        if self
            .digests_by_service
            .get(&selection.service)
            .is_none_or(|scan| scan.service_and_acl_indexes != service_and_acl_indexes)
        {
            let empty = ServiceDigests {
                service_and_acl_indexes,
                read_at_index: applied,
                all_instances_digest: 0,
                by_tag: HashMap::new(),
            };
            let scan = empty.add_instances(&selection.service, view, &guard).map_err(failed)?;
            self.used_bytes += scan.memory_bytes();
            self.used_bytes -= self
                .digests_by_service
                .insert(selection.service.clone(), scan)
                .map_or(0, |before| before.memory_bytes());
        }
        if let Some(known) = self.cached_answer(resolver, question, &selection) {
            return Ok(known);
        }
        let content = compute_content(resolver, question, view)?;
        #[cfg(test)]
        {
            self.computed_count += 1;
        }
        let digest = self.digests_by_service[&selection.service].digest(&selection);
        let answers = self.answers.entry(resolver.config.overrides.clone()).or_default();
        self.used_bytes += content.memory_bytes();
        self.used_bytes -=
            answers.insert(question.clone(), (digest, content.clone())).map_or(0, |(_, it)| it.memory_bytes());
        Ok(Answer { content, valid_since_index: service_and_acl_indexes[0], read_at_index: applied })
    }

    /// Returns the answer that belongs to the last digests of the service.
    fn cached_answer(&self, resolver: &Resolver, question: &Query, selection: &InstanceSelector) -> Option<Answer> {
        let scan = self.digests_by_service.get(&selection.service)?;
        let (digest, content) = self.answers.get(&resolver.config.overrides)?.get(question)?;
        let answer = || Answer {
            content: content.clone(),
            valid_since_index: scan.service_and_acl_indexes[0],
            read_at_index: scan.read_at_index,
        };
        (*digest == scan.digest(selection)).then(answer)
    }
}

impl ServiceDigests {
    /// Adds everything of the instances of a service on which answers depend.
    fn add_instances(mut self, service: &str, view: &View, guard: &AclGuard) -> Result<ServiceDigests, StateError> {
        for instance in view.instances(service)?.iter().filter(|instance| guard.may_see_instance(instance)) {
            let node = &instance.node;
            let service = &instance.service;
            let checks = checks_with_host(view, node.value.name, service.value.id)?;
            let status = |checks: &[Row<Check<'_>>]| {
                checks.iter().map(|check| check.value.status).max().unwrap_or(CheckStatus::Passing)
            };
            let rows = (node.value.name, node.modify_index.get(), service.value.id, service.modify_index.get());
            let own = hash(&(rows, status(&checks), without_drain_marks(&checks).as_deref().map(status)));
            self.all_instances_digest = hash(&(self.all_instances_digest, own));
            for tag in service.value.tags.iter().flatten() {
                let ends = tag.match_indices('.').map(|(at, _)| &tag[at + 1..]);
                for end in std::iter::once(*tag).chain(ends) {
                    let digest = self.by_tag.entry(end.to_ascii_lowercase()).or_default();
                    *digest = hash(&(*digest, own));
                }
            }
        }
        Ok(self)
    }

    fn digest(&self, selection: &InstanceSelector) -> u64 {
        selection
            .tag
            .as_ref()
            .map_or(self.all_instances_digest, |tag| self.by_tag.get(tag).copied().unwrap_or_default())
    }

    fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.by_tag.keys().map(|tag| tag.len() + size_of::<(String, u64)>()).sum::<usize>()
    }
}

impl AnswerContent {
    fn memory_bytes(&self) -> usize {
        match self {
            AnswerContent::Encoded { reply, weights, .. } => {
                ENTRY_OVERHEAD_BYTES + reply.len() + size_of_val(&**weights)
            }
            AnswerContent::NotWatchable | AnswerContent::TooLong => ENTRY_OVERHEAD_BYTES,
        }
    }
}

fn compute_content(resolver: &Resolver, question: &Query, view: &View) -> Result<AnswerContent, ReadError> {
    // An answer that depends on the host of the client cannot be kept.
    let reply = resolver.reply(question, "", view)?;
    Ok(if reply.memory_bytes() > ANSWER_BYTES_MAX {
        AnswerContent::TooLong
    } else if reply.is_cacheable {
        let weights = Rc::from(&reply.weights[..]);
        let reply = Bytes::from(encode_reply(&reply));
        AnswerContent::Encoded { hash: hash(&(&reply, &weights)), reply, weights }
    } else {
        AnswerContent::NotWatchable
    })
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
