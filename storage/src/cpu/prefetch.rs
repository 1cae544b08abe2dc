//! Loads memory into the processor's cache before it is needed.
//!
//! A batch for many groups follows a chain of pointers in each of them, and with thousands of
//! groups each step misses the cache and the TLB. A lock or a reference count on the way would keep
//! the processor from overlapping those misses, so the writer first requests each step for all
//! groups, in loops that have neither. The processor drops some requests of such a burst, so a loop
//! that does more work for each group repeats them a few groups ahead.
//!
//! TUNING: without this, `benches/performance DIR readys` is 3 to 4% slower with syncs, and 9%
//! without them.

use std::ptr;

/// The number of groups by which such a loop is ahead. Their work takes about as long as a miss.
pub(crate) const PREFETCH_DISTANCE: usize = 4;
/// The size of a cache line.
const LINE_LEN: usize = 64;
/// The reference counts that precede the value of an `Arc`.
const COUNTS_LEN: usize = 2 * size_of::<usize>();

/// Starts to load the reference counts and the first `len` bytes of a shared value, which may no longer
/// exist.
#[inline(always)]
pub(crate) fn prefetch_shared_at(address: usize, len: usize) {
    prefetch_at(address.wrapping_sub(COUNTS_LEN), COUNTS_LEN + len);
}

/// Starts to load `len` bytes at any address.
#[inline(always)]
pub(crate) fn prefetch_at(address: usize, len: usize) {
    for line in 0..len.div_ceil(LINE_LEN) {
        prefetch_line(ptr::without_provenance(address.wrapping_add(line * LINE_LEN)));
    }
    prefetch_line(ptr::without_provenance(address.wrapping_add(len - 1)));
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "the instruction has no safe wrapper; see the SAFETY comment")]
#[inline(always)]
fn prefetch_line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has this instruction, and it accepts any address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

#[cfg(not(target_arch = "x86_64"))]
const fn prefetch_line(_address: *const u8) {}
