//! Records the operations of clients, and checks that a single register per key explains all responses.
//!
//! The check uses the linearizability tester of stateright. Every value is written once, so "the entry has modify index N" means the same
//! as "the entry has the value that was read with N". So a compare-and-set is modelled by the value that it expects.

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};
use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The value of a key. Values are numbers, each used once.
pub(crate) type Value = Option<u64>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Op {
    Put(u64),
    Cas {
        expected: Value,
        new: u64,
    },
    /// The client acquires the lock for its session, and writes.
    Acquire(u64),
    /// The client releases the lock, and writes.
    Release(u64),
    Delete,
    Get,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ret {
    Done,
    Cas(bool),
    Value(Value),
}

/// The sequential specification: the effect of an operation without concurrent ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Register {
    value: Value,
    /// The client whose session holds the lock.
    holder: Option<usize>,
}

impl Register {
    fn write_if(&mut self, applies: bool, new: u64) -> Ret {
        if applies {
            self.value = Some(new);
        }
        Ret::Cas(applies)
    }
}

impl SequentialSpec for Register {
    /// The client and its operation.
    type Op = (usize, Op);
    type Ret = Ret;

    fn invoke(&mut self, (client, op): &(usize, Op)) -> Ret {
        match op {
            Op::Put(new) => {
                self.value = Some(*new);
                Ret::Done
            }
            Op::Cas { expected, new } => self.write_if(self.value == *expected, *new),
            Op::Acquire(new) => {
                let is_free = self.holder.is_none_or(|holder| holder == *client);
                self.holder.get_or_insert(*client);
                self.write_if(is_free, *new)
            }
            Op::Release(new) => {
                let is_held = self.holder.take_if(|holder| holder == client).is_some();
                self.write_if(is_held, *new)
            }
            Op::Delete => {
                *self = Register::default();
                Ret::Done
            }
            Op::Get => Ret::Value(self.value),
        }
    }
}

/// One operation of one client on one key.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) client: usize,
    pub(crate) key: usize,
    pub(crate) op: Op,
    pub(crate) invoked: Instant,
    /// The time and the content of the response. With `None`, the operation may take effect at any later time, or never.
    pub(crate) returned: Option<(Instant, Ret)>,
}

/// A search that takes longer is inconclusive. That is a failure and not a timeout, because a wrong history takes the longest search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns an error with a key whose history no order of operations explains. Panics if the search is inconclusive.
pub(crate) fn check(history: &[Event]) -> Result<(), String> {
    let mut by_key: BTreeMap<usize, Vec<Event>> = BTreeMap::new();
    for event in history {
        by_key.entry(event.key).or_default().push(event.clone());
    }
    for (key, events) in by_key {
        let (tell, reported) = mpsc::channel();
        let judged = events.clone();
        let judge = move || tell.send(is_linearizable(&relevant_events(&judged)) || is_linearizable(&judged));
        std::thread::Builder::new().stack_size(64 << 20).spawn(judge).unwrap();
        match reported.recv_timeout(SEARCH_TIMEOUT) {
            Ok(true) => {}
            Ok(false) => return Err(format!("key {key} is not linearizable: {}", describe(events))),
            Err(_) => panic!("key {key}: not decided within {SEARCH_TIMEOUT:?}: {}", describe(events)),
        }
    }
    Ok(())
}

fn describe(mut events: Vec<Event>) -> String {
    events.sort_by_key(|event| event.invoked);
    let start = events[0].invoked;
    let micros = |at: Instant| (at - start).as_micros();
    let lines = events.iter().map(|event| {
        let end = event
            .returned
            .as_ref()
            .map_or_else(|| "… unknown".to_owned(), |(at, ret)| format!("{:>8} {ret:?}", micros(*at)));
        format!("\n{:>8} client {} {:?} {end}", micros(event.invoked), event.client, event.op)
    });
    lines.collect()
}

/// Omits operations that got no response and whose value no client read. They may never have taken effect, and each one doubles the search.
/// If an order of the others explains all responses, those operations are not needed. Otherwise they are included.
fn relevant_events(events: &[Event]) -> Vec<Event> {
    let met = |value: u64| {
        events.iter().any(|event| match (&event.op, &event.returned) {
            (_, Some((_, Ret::Value(read)))) => *read == Some(value),
            (Op::Cas { expected, .. }, Some((_, Ret::Cas(true)))) => *expected == Some(value),
            _ => false,
        })
    };
    let matters = |event: &&Event| match event.op {
        _ if event.returned.is_some() => true,
        Op::Put(value) | Op::Cas { new: value, .. } => met(value),
        // The holder of a lock affects other clients, whatever they read.
        Op::Acquire(_) | Op::Release(_) => true,
        Op::Get | Op::Delete => false,
    };
    events.iter().filter(matters).cloned().collect()
}

fn is_linearizable(events: &[Event]) -> bool {
    // At the same instant, calls are placed before answers. That allows more orders, so it never causes a false alarm.
    let mut moments: Vec<(Instant, bool, usize)> = Vec::new();
    for (at, event) in events.iter().enumerate() {
        moments.push((event.invoked, false, at));
        if let Some((returned, _)) = &event.returned {
            moments.push((*returned, true, at));
        }
    }
    moments.sort();
    let mut tester = LinearizabilityTester::new(Register::default());
    // An operation without a response occupies its thread for ever, so the client continues on another one.
    let mut threads: BTreeMap<usize, usize> = BTreeMap::new();
    let mut thread_of: BTreeMap<usize, usize> = BTreeMap::new();
    let mut next = 0;
    for (_, is_return, at) in moments {
        let event = &events[at];
        if is_return {
            let (_, ret) = event.returned.clone().unwrap();
            tester.on_return(thread_of[&at], ret).unwrap();
            continue;
        }
        let thread = *threads.entry(event.client).or_insert_with(|| {
            next += 1;
            next
        });
        thread_of.insert(at, thread);
        tester.on_invoke(thread, (event.client, event.op.clone())).unwrap();
        if event.returned.is_none() {
            threads.remove(&event.client);
        }
    }
    tester.is_consistent()
}

/// A history from a busy machine, in microseconds, extended by twelve writes without a response. Each of them multiplies the length of the
/// search.
#[test]
fn writes_without_a_response_hide_no_linearizability_violation() {
    let recorded = [
        (5, Op::Put(94), 0, Some((287938, Ret::Done))),
        (0, Op::Get, 55501, Some((56676, Ret::Value(None)))),
        (0, Op::Delete, 56683, Some((196397, Ret::Done))),
        (2, Op::Get, 59648, Some((61342, Ret::Value(None)))),
        (2, Op::Delete, 61353, Some((287021, Ret::Done))),
        (6, Op::Put(97), 126430, Some((286903, Ret::Done))),
        (1, Op::Get, 159692, Some((262971, Ret::Value(Some(97))))),
        (0, Op::Get, 196405, Some((283641, Ret::Value(Some(97))))),
        (7, Op::Get, 282988, Some((288132, Ret::Value(Some(97))))),
        (2, Op::Get, 287025, Some((408060, Ret::Value(Some(97))))),
        (4, Op::Get, 288920, Some((407740, Ret::Value(Some(97))))),
        (3, Op::Put(100), 402413, Some((617097, Ret::Done))),
        (2, Op::Delete, 408096, Some((616440, Ret::Done))),
        (0, Op::Put(101), 413235, Some((591669, Ret::Done))),
        (0, Op::Get, 591674, Some((602955, Ret::Value(Some(100))))),
        (0, Op::Get, 603013, Some((673239, Ret::Value(Some(100))))),
        (2, Op::Put(104), 616454, None),
        (7, Op::Get, 616619, Some((690519, Ret::Value(Some(100))))),
        (3, Op::Get, 617104, Some((654451, Ret::Value(Some(100))))),
        (3, Op::Cas { expected: Some(100), new: 105 }, 654508, Some((1934206, Ret::Cas(true)))),
        (4, Op::Put(106), 673149, None),
        (7, Op::Cas { expected: Some(100), new: 107 }, 690563, Some((2032812, Ret::Cas(false)))),
        (1, Op::Put(108), 837219, Some((2029775, Ret::Done))),
        (6, Op::Put(109), 840802, None),
        (4, Op::Delete, 891378, Some((2029661, Ret::Done))),
        (0, Op::Put(112), 1823745, None),
        (0, Op::Put(113), 1833923, Some((2095128, Ret::Done))),
    ];
    let began = Instant::now();
    let at = |us| began + Duration::from_micros(us);
    let more = (0..12).map(|n| (10, Op::Put(1000 + n), 700_000 + n, None));
    let events = recorded.into_iter().chain(more).map(|(client, op, invoked, returned)| {
        let returned = returned.map(|(us, ret)| (at(us), ret));
        Event { client, key: 0, op, invoked: at(invoked), returned }
    });
    check(&events.collect::<Vec<_>>()).unwrap();
}
