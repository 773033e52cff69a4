//! Limits how often each address or host may ask: a bucket for each one, in bounded memory.

use governor::clock::{Clock as _, MonotonicClock};
use governor::state::keyed::DashMapStateStore;
use governor::{Quota, RateLimiter};
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// Addresses with a bucket of their own. While so many ask, large networks have one in common.
const TRACKED_ADDRESSES_MAX: usize = 65_536;
/// Requests between two checks of how many there are.
const REQUESTS_PER_SWEEP: u32 = 1024;

/// How often one address may ask.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateConfig {
    /// So many within `per`, in the long run; 0: as often as it likes.
    pub times: u32,
    pub per: Duration,
    /// So many at once.
    pub burst: NonZeroU32,
    /// Networks without a limit.
    pub exempt: Vec<IpNet>,
}

/// A limit in force.
pub struct RateLimit {
    config: RateConfig,
    /// `None`: requests are not limited.
    buckets: Option<Buckets>,
}

/// The requests that are counted together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum BucketKey {
    Address(IpAddr),
    /// A host that has proved its name.
    Host(Arc<str>),
}

struct Buckets {
    limiter: RateLimiter<BucketKey, DashMapStateStore<BucketKey>, MonotonicClock>,
    requests_until_sweep: AtomicU32,
    is_full: AtomicBool,
}

impl fmt::Debug for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rate").field("config", &self.config).finish_non_exhaustive()
    }
}

impl RateLimit {
    pub fn new(config: RateConfig) -> RateLimit {
        let quota = if config.times > 0 { Quota::with_period(config.per / config.times) } else { None };
        let buckets = quota.map(|quota| Buckets {
            limiter: RateLimiter::new(quota.allow_burst(config.burst), DashMapStateStore::default(), MonotonicClock),
            requests_until_sweep: AtomicU32::new(REQUESTS_PER_SWEEP),
            is_full: AtomicBool::new(false),
        });
        RateLimit { config, buckets }
    }

    pub fn config(&self) -> &RateConfig {
        &self.config
    }

    /// Counts a request. If it is one too many, returns how long the client should wait.
    pub fn check(&self, from: IpAddr) -> Result<(), Duration> {
        self.buckets_for(from).map_or(Ok(()), |buckets| buckets.check(buckets.source(from.to_canonical())))
    }

    /// Counts a request of a host that has proved its name. Several such hosts may have one address.
    pub fn check_host(&self, name: &Arc<str>, from: IpAddr) -> Result<(), Duration> {
        self.buckets_for(from).map_or(Ok(()), |buckets| buckets.check(BucketKey::Host(name.clone())))
    }

    /// Returns the buckets, unless this address has no limit.
    fn buckets_for(&self, from: IpAddr) -> Option<&Buckets> {
        let from = from.to_canonical();
        let buckets = self.buckets.as_ref()?;
        let is_exempt = self.config.exempt.iter().any(|network| network.contains(&from));
        if is_exempt { None } else { Some(buckets) }
    }
}

impl Buckets {
    fn source(&self, from: IpAddr) -> BucketKey {
        BucketKey::Address(if self.is_full.load(Ordering::Relaxed) {
            coarse_ip_prefix(from)
        } else {
            client_ip_prefix(from)
        })
    }

    fn check(&self, source: BucketKey) -> Result<(), Duration> {
        // It wraps only during a look, and then one more look follows.
        if self.requests_until_sweep.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.sweep();
        }
        self.limiter.check_key(&source).map_err(|until| until.wait_time_from(MonotonicClock.now()))
    }

    fn sweep(&self) {
        if self.limiter.len() >= TRACKED_ADDRESSES_MAX {
            // Those whose bucket is full again are as good as new.
            self.limiter.retain_recent();
        }
        self.is_full.store(self.limiter.len() >= TRACKED_ADDRESSES_MAX, Ordering::Relaxed);
        self.requests_until_sweep.store(REQUESTS_PER_SWEEP, Ordering::Relaxed);
    }
}

/// Returns the address under which all addresses of one client are counted: a customer of IPv6 has 2^64 of them.
pub fn client_ip_prefix(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
    }
}

/// One of few: the first 8 bits, or the first 16.
fn coarse_ip_prefix(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => IpAddr::V4(Ipv4Addr::from_bits(address.to_bits() >> 24 << 24)),
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 112 << 112)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate_limit(times: u32, burst: u32, exempt: &[&str]) -> RateLimit {
        let (per, burst) = (Duration::from_secs(3600), NonZeroU32::new(burst).unwrap());
        let exempt = exempt.iter().map(|network| network.parse().unwrap()).collect();
        RateLimit::new(RateConfig { times, per, burst, exempt })
    }

    fn ipv4_address(n: u32) -> IpAddr {
        IpAddr::V4(Ipv4Addr::from_bits(n))
    }

    #[test]
    fn each_address_has_its_own_rate_limit_bucket_and_a_refusal_gives_the_retry_delay() {
        let rate = rate_limit(60, 3, &[]);
        let requested: Vec<_> = (0..5).map(|_| rate.check(ipv4_address(1))).collect();
        assert_eq!(requested[..3], [Ok(()); 3]);
        for refused in &requested[3..] {
            let wait = refused.unwrap_err();
            assert!(wait > Duration::from_secs(55) && wait <= Duration::from_secs(60), "one a minute: {wait:?}");
        }
        assert_eq!(rate.check(ipv4_address(2)), Ok(()));
    }

    #[test]
    fn hosts_behind_one_address_are_counted_separately() {
        let rate = rate_limit(1, 2, &["10.0.0.0/8"]);
        let ask = |name: &str, from: &str| rate.check_host(&name.into(), from.parse().unwrap()).is_ok();
        assert_eq!([(); 3].map(|()| ask("web1", "192.0.2.1")), [true, true, false]);
        assert!(ask("web2", "192.0.2.1") && rate.check("192.0.2.1".parse().unwrap()).is_ok());
        assert!(!ask("web1", "192.0.2.9") && ask("web1", "10.0.0.1"));
    }

    #[test]
    fn no_request_is_refused_from_an_exempt_address_or_without_a_rate_limit() {
        let some = rate_limit(1, 1, &["10.0.0.0/8", "::1/128"]);
        for from in ["10.1.2.3", "::ffff:10.1.2.3", "::1"] {
            assert!((0..100).all(|_| some.check(from.parse().unwrap()).is_ok()), "{from}");
        }
        assert!(some.check(ipv4_address(1)).is_ok() && some.check(ipv4_address(1)).is_err());
        let off = rate_limit(0, 1, &[]);
        assert!((0..100).all(|_| off.check(ipv4_address(1)).is_ok()));
    }

    #[test]
    fn addresses_of_one_ipv6_prefix_share_a_bucket() {
        let rate = rate_limit(1, 1, &[]);
        let ask = |from: &str| rate.check(from.parse().unwrap()).is_ok();
        assert!(ask("2001:db8:0:1::1") && !ask("2001:db8:0:1:ffff::2") && ask("2001:db8:0:2::1"));
    }

    #[test]
    fn the_number_of_remembered_addresses_is_bounded() {
        let rate = rate_limit(1, 1, &[]);
        let allowed = (0..200_000u32).filter(|n| rate.check(ipv4_address(n.wrapping_mul(0x9e37_79b9))).is_ok()).count();
        assert!(allowed >= TRACKED_ADDRESSES_MAX, "{allowed}");
        let remembered = rate.buckets.as_ref().unwrap().limiter.len();
        let look = usize::try_from(REQUESTS_PER_SWEEP).unwrap();
        assert!(
            remembered >= TRACKED_ADDRESSES_MAX && remembered <= TRACKED_ADDRESSES_MAX + look + 512,
            "{remembered}"
        );
    }
}
