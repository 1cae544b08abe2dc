//! Measures the heap and the reads of the whole process, so that helper threads count too.

use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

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
    let used = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let result = work();
    let heap = HEAP.peak_usage().saturating_sub(used) as u64;
    let [all_calls, all_bytes] = reads();
    (result, Cost { heap, read_calls: all_calls - calls, read_bytes: all_bytes - bytes })
}

fn reads() -> [u64; 2] {
    let io = procfs::process::Process::myself().unwrap().io().unwrap();
    [io.syscr, io.rchar]
}
