//! Helps the processor's caches, the allocator and the scheduler. No result depends on this module.

pub(crate) mod prefetch;
pub(crate) mod yielding;
