//! An allocator that counts each thread's bytes, with which the test measures a store's memory.
//!
//! Only the `combined` program installs it, so that other tests do not pay for the counting.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

thread_local! {
    /// The bytes that this thread has freed minus those that it has allocated. It may wrap around.
    static FREED: Cell<usize> = const { Cell::new(0) };
}

/// The system's allocator with a counter. Install it with `#[global_allocator]`, or else the
/// combined test does not check memory use.
#[derive(Debug)]
pub struct CountingAllocator;

fn record(freed: usize, allocated: usize) {
    FREED.set(FREED.get().wrapping_add(freed).wrapping_sub(allocated));
}

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: each method passes its arguments to `System` and returns its result. `record` neither
// allocates nor panics, because `FREED` has a constant initializer and no destructor.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        record(layout.size(), new_size);
        // SAFETY: the caller upholds the same contract, and `block` came from `System`.
        unsafe { System.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record(layout.size(), 0);
        // SAFETY: the caller upholds the same contract, and `block` came from `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Runs `work`, and returns its result and the bytes by which it shrank the heap. That is 0 unless
/// [`CountingAllocator`] is installed.
pub(super) fn freed_by<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = FREED.get();
    let result = work();
    let freed = FREED.get().wrapping_sub(before).cast_signed();
    (result, u64::try_from(freed).unwrap_or(0))
}
