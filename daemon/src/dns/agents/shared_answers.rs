//! Computes the answers that agents follow, once for all of them.
//!
//! A change of a service seldom changes an answer: most changes are the output of a check, or concern instances with other tags. So the
//! service is read once after a change, for a digest of the instances with each tag. An answer is only computed again if its digest differs.

use crate::acl::AclGuard;
use crate::checks::{checks_with_host, without_drain_marks};
use crate::dns::config::DnsOverrides;
use crate::dns::forwarding::subscription::encode_reply;
use crate::dns::resolver::{InstanceSelector, Resolver};
use crate::dns::selection::worst_status;
use bytes::Bytes;
use hickory_proto::op::Query;
use konsul_replication::raft::ReadError;
use konsul_state::{Index, StateError, View};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::rc::Rc;

/// Size of all answers and digests. When it is reached, they are removed: subscribed questions soon bring theirs back.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The approximate size of an entry without its content.
const ENTRY_OVERHEAD_BYTES: usize = 256;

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
    service_index: Index,
    acl_index: Index,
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
        /// Apart from the reply, because a frame has them after its source.
        weights: Rc<[u16]>,
        hash: u64,
    },
    /// The answer depends on more than the topics of its question.
    NotWatchable,
    TooLong,
}

impl SharedAnswers {
    /// Returns the answer to a question. It contains at least the changes up to `not_before`. The cheapest way is tried first: a cached
    /// answer that is recent enough, then one that still matches after the digests are computed again, and last a new answer.
    pub(in crate::dns) fn answer(
        &mut self,
        resolver: &Resolver,
        question: &Query,
        view: &View,
        not_before: Index,
    ) -> Result<Answer, ReadError> {
        let unreadable = |source| ReadError::StateUnreadable { source };
        let applied = view.applied_index().map_err(unreadable)?;
        // Other answers consist of a few rows.
        let Some(selection) = resolver.instance_selector(question) else {
            return Ok(Answer {
                content: compute_content(resolver, question, view)?,
                valid_since_index: applied,
                read_at_index: applied,
            });
        };
        let guard = resolver.anonymous_guard(view)?;
        let service_index = view.service_index(&selection.service).map_err(unreadable)?;
        if self.used_bytes > CACHE_BYTES_MAX {
            *self = SharedAnswers::default();
        }
        let are_digests_current = self.confirm_digests(&selection.service, service_index, guard.index(), applied);
        if let Some(cached) = self.cached_answer(resolver, question, &selection)
            && cached.read_at_index >= not_before
        {
            return Ok(cached);
        }
        // The digest and the answer have to come from the same state.
        if !are_digests_current {
            let empty = ServiceDigests {
                service_index,
                acl_index: guard.index(),
                read_at_index: applied,
                all_instances_digest: 0,
                by_tag: HashMap::new(),
            };
            let digests = empty.add_instances(&selection.service, view, &guard).map_err(unreadable)?;
            self.store_digests(&selection.service, digests);
        }
        if let Some(cached) = self.cached_answer(resolver, question, &selection) {
            return Ok(cached);
        }
        let content = compute_content(resolver, question, view)?;
        #[cfg(test)]
        {
            self.computed_count += 1;
        }
        self.store_answer(resolver, question, &selection, &content);
        Ok(Answer { content, valid_since_index: service_index, read_at_index: applied })
    }

    /// Marks the digests of a service as read at `applied`, if neither the service nor the permissions have changed. Returns whether it
    /// did.
    fn confirm_digests(&mut self, service: &str, service_index: Index, acl_index: Index, applied: Index) -> bool {
        let Some(digests) = self.digests_by_service.get_mut(service) else { return false };
        let are_current = digests.service_index == service_index && digests.acl_index == acl_index;
        if are_current {
            digests.read_at_index = applied;
        }
        are_current
    }

    fn store_digests(&mut self, service: &str, digests: ServiceDigests) {
        self.used_bytes += digests.memory_bytes();
        if let Some(replaced) = self.digests_by_service.insert(service.to_owned(), digests) {
            self.used_bytes -= replaced.memory_bytes();
        }
    }

    /// Stores an answer with the digest of its instances. The digests of the service must be current.
    fn store_answer(
        &mut self,
        resolver: &Resolver,
        question: &Query,
        selection: &InstanceSelector,
        content: &AnswerContent,
    ) {
        let digest = self.digests_by_service[&selection.service].digest(selection);
        let answers = self.answers.entry(resolver.config.overrides.clone()).or_default();
        self.used_bytes += content.memory_bytes();
        if let Some((_, replaced)) = answers.insert(question.clone(), (digest, content.clone())) {
            self.used_bytes -= replaced.memory_bytes();
        }
    }

    /// Returns the cached answer, if the digest of its instances is still the same as when it was computed.
    fn cached_answer(&self, resolver: &Resolver, question: &Query, selection: &InstanceSelector) -> Option<Answer> {
        let digests = self.digests_by_service.get(&selection.service)?;
        let (digest, content) = self.answers.get(&resolver.config.overrides)?.get(question)?;
        if *digest != digests.digest(selection) {
            return None;
        }
        Some(Answer {
            content: content.clone(),
            valid_since_index: digests.service_index,
            read_at_index: digests.read_at_index,
        })
    }
}

impl ServiceDigests {
    /// Adds each visible instance of a service to the digest of all instances, and to the digests of its tags. The digest of an instance
    /// covers everything on which answers depend: its rows and its health.
    fn add_instances(mut self, service: &str, view: &View, guard: &AclGuard) -> Result<ServiceDigests, StateError> {
        for instance in view.instances(service)?.iter().filter(|instance| guard.may_see_instance(instance)) {
            let node = &instance.node;
            let service = &instance.service;
            let checks = checks_with_host(view, node.value.name, service.value.id)?;
            let status_without_drain = without_drain_marks(&checks).as_deref().map(worst_status);
            let rows = (node.value.name, node.modify_index.get(), service.value.id, service.modify_index.get());
            let instance_digest = hash(&(rows, worst_status(&checks), status_without_drain));
            self.all_instances_digest = hash(&(self.all_instances_digest, instance_digest));
            for tag in service.value.tags.iter().flatten() {
                // The tag `a.b` also affects the answer for `b`, because a name exists if there is one below it.
                let suffixes = tag.match_indices('.').map(|(at, _)| &tag[at + 1..]);
                for suffix in std::iter::once(*tag).chain(suffixes) {
                    let digest = self.by_tag.entry(suffix.to_ascii_lowercase()).or_default();
                    *digest = hash(&(*digest, instance_digest));
                }
            }
        }
        Ok(self)
    }

    fn digest(&self, selection: &InstanceSelector) -> u64 {
        match &selection.tag {
            Some(tag) => self.by_tag.get(tag).copied().unwrap_or_default(),
            None => self.all_instances_digest,
        }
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
    // No host is named, because all hosts share the answer. One that depends on the host of the client is not cacheable.
    let reply = resolver.reply(question, "", view)?;
    Ok(if reply.is_too_long_to_follow() {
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
