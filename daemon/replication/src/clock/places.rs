//! Counts what clients have open, for example connections, so that no client takes the slots of the others.

use konsul_api::sync::lock;
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

/// The taken slots of each client. Only clients that have one are remembered.
pub struct Places<K> {
    all_max: usize,
    each_max: usize,
    taken: Mutex<HashMap<K, usize>>,
}

/// One taken slot, which becomes free on drop.
pub struct Place<K: Eq + Hash> {
    places: Arc<Places<K>>,
    client: K,
}

impl<K> Places<K> {
    pub fn new(all_max: usize, each_max: usize) -> Arc<Places<K>> {
        Arc::new(Places { all_max, each_max, taken: Mutex::default() })
    }
}

impl<K: Eq + Hash + Clone> Places<K> {
    /// Returns `None` if the client has as many slots as it may have, or if all are taken.
    pub fn enter(self: &Arc<Places<K>>, client: K) -> Option<Place<K>> {
        let mut taken = lock(&self.taken);
        let all: usize = taken.values().sum();
        let own = taken.get(&client).copied().unwrap_or(0);
        if all >= self.all_max || own >= self.each_max {
            return None;
        }
        taken.insert(client.clone(), own + 1);
        Some(Place { places: Arc::clone(self), client })
    }
}

impl<K: Eq + Hash> Drop for Place<K> {
    fn drop(&mut self) {
        let mut taken = lock(&self.places.taken);
        if let Some(own) = taken.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                taken.remove(&self.client);
            }
        }
    }
}

impl<K: Eq + Hash> fmt::Debug for Place<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Place").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_does_not_take_the_places_of_the_others() {
        let places = Places::new(10, 8);
        let mut first: Vec<Place<u8>> = (0..100).map_while(|_| places.enter(1)).collect();
        assert_eq!(first.len(), 8);
        let second: Vec<Place<u8>> = (0..100).map_while(|_| places.enter(2)).collect();
        assert_eq!(second.len(), 2);
        first.pop();
        assert!(places.enter(3).is_some());
        drop((first, second));
        assert!(lock(&places.taken).is_empty());
    }
}
