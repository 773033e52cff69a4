//! The addresses, the key and the permissions that every agent needs. They are read once for many hosts.

use hyper::header::HeaderValue;
use konsul_api::sync::lock;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The most connections of one host.
pub(crate) const CONNECTIONS_PER_HOST_MAX: usize = 2_048;
/// The contacts are read again after this time.
const CACHE_AGE_MAX: Duration = Duration::from_secs(1);

/// The contacts, as headers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClusterInfo {
    /// The key by which hosts recognize the members.
    pub(crate) ca_pin: HeaderValue,
    /// The addresses of the members.
    pub(crate) servers: HeaderValue,
    /// The index of the newest change that took permissions from clients.
    pub(crate) revocation_index: HeaderValue,
    /// Identifies the permissions of clients without a token.
    pub(crate) dns_permissions_id: HeaderValue,
    /// The name of the datacenter.
    pub(crate) datacenter: HeaderValue,
}

impl ClusterInfo {
    /// Returns the number by which a host shows that it knows these contacts.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// The contacts that were read last.
#[derive(Default)]
pub(crate) struct ClusterInfoCache(Mutex<Option<(ClusterInfo, Instant)>>);

impl ClusterInfoCache {
    /// Returns the cached information if it is younger than `CACHE_AGE_MAX`. If not, calls `read` and caches its result.
    pub(crate) fn get<E>(&self, read: impl FnOnce() -> Result<ClusterInfo, E>) -> Result<ClusterInfo, E> {
        let cached = lock(&self.0).clone();
        if let Some((info, read_at)) = cached
            && read_at.elapsed() < CACHE_AGE_MAX
        {
            return Ok(info);
        }
        let info = read()?;
        *lock(&self.0) = Some((info.clone(), Instant::now()));
        Ok(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_info_is_not_read_for_each_request() {
        let (last, value) = (ClusterInfoCache::default(), HeaderValue::from_static("a"));
        let contacts = ClusterInfo {
            ca_pin: value.clone(),
            servers: value.clone(),
            revocation_index: value.clone(),
            dns_permissions_id: value.clone(),
            datacenter: value,
        };
        assert_eq!(last.get(|| Ok::<_, ()>(contacts.clone())), Ok(contacts.clone()));
        assert_eq!(last.get(|| Err(())), Ok(contacts));
    }
}
