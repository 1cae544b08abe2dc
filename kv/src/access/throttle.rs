//! Delays the replies to AUTH for addresses that have sent wrong passwords.
//!
//! The delay also applies to a correct password. Otherwise a client could treat a late reply as a
//! failure and not wait for it. No address is ever refused, because real clients may share it.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::source;

/// The number of failures after which replies are delayed.
pub(crate) const FAILURES_FREE: u32 = 5;
/// The delay of each reply.
pub(crate) const DELAY: Duration = Duration::from_millis(500);
/// An address's failures are forgotten this long after its last one.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The size of the table. Addresses that share a bucket share their delay.
const BUCKET_COUNT: u16 = 4096;

/// Recent failures, in a table of fixed size that is indexed by a keyed hash of the address.
pub(crate) struct Throttle {
    hasher: RandomState,
    /// The number of failures and the time of the last one.
    buckets: Mutex<Vec<Option<(u32, Instant)>>>,
}

impl Throttle {
    pub(crate) fn new() -> Self {
        Self { hasher: RandomState::new(), buckets: Mutex::new(vec![None; BUCKET_COUNT.into()]) }
    }

    /// Records an attempt and returns the delay for its reply, which depends only on earlier ones.
    pub(crate) fn record(&self, address: IpAddr, failed: bool, now: Instant) -> Option<Duration> {
        let hash = self.hasher.hash_one(source(address)) % u64::from(BUCKET_COUNT);
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let bucket = buckets.get_mut(usize::try_from(hash).ok()?)?;
        let recent = bucket.filter(|(_, last)| now.duration_since(*last) < FORGET_AFTER);
        let failures = recent.map_or(0, |(count, _)| count);
        if failed {
            *bucket = Some((failures.saturating_add(1), now));
        }
        (failures >= FAILURES_FREE).then_some(DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_delay_only_their_address_and_are_forgotten() {
        let (throttle, start) = (Throttle::new(), Instant::now());
        let address = |last| IpAddr::from([192, 0, 2, last]);
        for _ in 0..FAILURES_FREE {
            assert_eq!(throttle.record(address(1), true, start), None);
        }
        for failed in [false, true, false] {
            assert_eq!(throttle.record(address(1), failed, start), Some(DELAY));
        }
        // Any one address may share the bucket.
        assert!((2..10).any(|last| throttle.record(address(last), false, start).is_none()));
        assert_eq!(throttle.record(address(1), false, start + FORGET_AFTER / 2), Some(DELAY));
        assert_eq!(throttle.record(address(1), false, start + FORGET_AFTER), None);
    }
}
