//! Measures the heap and the reads of the whole process, so that helper threads count too.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

static USED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: PeakAllocator = PeakAllocator;

struct PeakAllocator;

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: each method passes its arguments to `System`, and neither allocates nor panics itself.
unsafe impl GlobalAlloc for PeakAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(USED.fetch_add(layout.size(), Relaxed).wrapping_add(layout.size()), Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        USED.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller upholds the same contract, and `block` came from `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// What an operation takes, or may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// The peak of the heap, beyond its size at the start.
    pub(crate) heap: u64,
    pub(crate) read_calls: u64,
    pub(crate) read_bytes: u64,
}

pub(crate) fn measure<T>(work: impl FnOnce() -> T) -> (T, Cost) {
    let [calls, bytes] = reads();
    let used = USED.load(Relaxed);
    PEAK.store(used, Relaxed);
    let result = work();
    let heap = (PEAK.load(Relaxed) - used) as u64;
    let [all_calls, all_bytes] = reads();
    (result, Cost { heap, read_calls: all_calls - calls, read_bytes: all_bytes - bytes })
}

fn reads() -> [u64; 2] {
    let text = std::fs::read_to_string("/proc/self/io").unwrap();
    let value = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    ["syscr: ", "rchar: "].map(|name| value(name).parse().unwrap())
}
