//! Loads memory into the processor's cache before it is needed.
//!
//! A batch for many groups follows a chain of pointers in each of them, and with thousands of
//! groups each step is a cache miss. The locks and reference counts on the way keep the processor
//! from overlapping those misses, so the writer requests each step for all groups first.

use std::{ptr, sync::Arc};

/// The size of a cache line.
const LINE_LEN: usize = 64;
/// The reference counts that precede the value of an `Arc`.
const COUNTS_LEN: usize = 2 * size_of::<usize>();

/// Starts to load a shared value and its reference counts.
#[inline(always)]
pub(crate) fn prefetch_shared<T>(shared: &Arc<T>) {
    let start = Arc::as_ptr(shared).cast::<u8>().wrapping_sub(COUNTS_LEN);
    for line in 0..=(COUNTS_LEN + size_of::<T>()).div_ceil(LINE_LEN) {
        prefetch_line(start.wrapping_add(line * LINE_LEN));
    }
}

/// Starts to load the beginning of a value.
#[inline(always)]
pub(super) fn prefetch<T>(value: &T) {
    prefetch_line(ptr::from_ref(value).cast());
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
