//! The last responses of servers, which an agent returns to its clients.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// Limits of all responses together. When one is reached, the response that was needed least recently is removed.
const ANSWERS_MAX: usize = 1_000;
const BYTES_MAX: usize = 64 << 20;

/// The last response to each request.
#[derive(Debug)]
pub struct LastAnswers<Q, A>(HashMap<Q, Last<A>>);

#[derive(Debug)]
struct Last<A> {
    answer: A,
    bytes: usize,
    last_needed: Instant,
}

impl<Q, A> Default for LastAnswers<Q, A> {
    fn default() -> LastAnswers<Q, A> {
        LastAnswers(HashMap::new())
    }
}

impl<Q: Clone + Eq + Hash, A> LastAnswers<Q, A> {
    /// Keeps a response of this length instead of the previous one.
    pub fn keep(&mut self, question: Q, answer: A, bytes: usize, now: Instant) {
        self.0.insert(question, Last { answer, bytes, last_needed: now });
        while self.0.len() > ANSWERS_MAX || self.0.values().map(|last| last.bytes).sum::<usize>() > BYTES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, last)| last.last_needed).map(|(question, _)| question.clone());
            oldest.into_iter().for_each(|oldest| self.remove(&oldest));
        }
    }

    /// Returns the last response. Removes it instead if the client may have lost the permission to read it, which `holds` decides.
    pub fn find(&mut self, question: &Q, now: Instant, holds: impl FnOnce(&A) -> bool) -> Option<&mut A> {
        if !holds(&self.0.get(question)?.answer) {
            self.remove(question);
        }
        let last = self.0.get_mut(question)?;
        last.last_needed = now;
        Some(&mut last.answer)
    }

    /// Returns the number of responses that are counted by `is_counted`.
    pub fn count(&self, is_counted: impl Fn(&A) -> bool) -> usize {
        self.0.values().filter(|last| is_counted(&last.answer)).count()
    }

    pub fn remove(&mut self, question: &Q) {
        self.0.remove(question);
    }

    /// Removes the responses that no client has needed for this time.
    pub fn remove_unused(&mut self, unused_max: Duration, now: Instant) {
        self.0.retain(|_, last| now.saturating_duration_since(last.last_needed) < unused_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_answers_that_were_not_needed_for_the_longest_time_are_removed() {
        for (bytes, count_max) in [(1, ANSWERS_MAX), (BYTES_MAX / 16, 16)] {
            let (mut last, mut now) = (LastAnswers::default(), Instant::now());
            for number in 0..count_max {
                now += SECOND;
                last.keep(number, (), bytes, now);
            }
            assert!(last.find(&0, now + SECOND, |()| true).is_some());
            last.keep(count_max, (), bytes, now + SECOND);
            let has = |last: &LastAnswers<_, _>, number| last.0.contains_key(&number);
            assert!(has(&last, 0) && !has(&last, 1) && has(&last, 2) && has(&last, count_max), "{count_max}");
            last.remove_unused(SECOND, now + SECOND);
            assert!(has(&last, 0) && !has(&last, 2) && has(&last, count_max), "{count_max}");
        }
    }
}
