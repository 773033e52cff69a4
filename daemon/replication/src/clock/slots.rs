//! Counts what clients have open, for example connections, so that no client takes the slots of the others.

use konsul_api::sync::lock;
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

/// The taken slots of each client. Only clients that have one are remembered.
pub struct ClientSlots<K> {
    total_max: usize,
    per_client_max: usize,
    taken_by_client: Mutex<HashMap<K, usize>>,
}

/// One taken slot, which becomes free on drop.
pub struct ClientSlot<K: Eq + Hash> {
    slots: Arc<ClientSlots<K>>,
    client: K,
}

impl<K> ClientSlots<K> {
    pub fn new(total_max: usize, per_client_max: usize) -> Arc<ClientSlots<K>> {
        Arc::new(ClientSlots { total_max, per_client_max, taken_by_client: Mutex::default() })
    }
}

impl<K: Eq + Hash + Clone> ClientSlots<K> {
    /// Returns `None` if the client has as many slots as it may have, or if all are taken.
    pub fn try_acquire(self: &Arc<ClientSlots<K>>, client: K) -> Option<ClientSlot<K>> {
        let mut taken = lock(&self.taken_by_client);
        let all: usize = taken.values().sum();
        let own = taken.get(&client).copied().unwrap_or(0);
        if all >= self.total_max || own >= self.per_client_max {
            return None;
        }
        taken.insert(client.clone(), own + 1);
        Some(ClientSlot { slots: Arc::clone(self), client })
    }
}

impl<K: Eq + Hash> Drop for ClientSlot<K> {
    fn drop(&mut self) {
        let mut taken = lock(&self.slots.taken_by_client);
        if let Some(own) = taken.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                taken.remove(&self.client);
            }
        }
    }
}

impl<K: Eq + Hash> fmt::Debug for ClientSlot<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Place").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_slots() {
        let slots = ClientSlots::new(10, 8);
        let mut first: Vec<ClientSlot<u8>> = (0..100).map_while(|_| slots.try_acquire(1)).collect();
        assert_eq!(first.len(), 8);
        let second: Vec<ClientSlot<u8>> = (0..100).map_while(|_| slots.try_acquire(2)).collect();
        assert_eq!(second.len(), 2);
        first.pop();
        assert!(slots.try_acquire(3).is_some());
        drop((first, second));
        assert!(lock(&slots.taken_by_client).is_empty());
    }
}
