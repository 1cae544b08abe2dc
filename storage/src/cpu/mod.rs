//! Helps the processor's caches, the allocator and the scheduler. No result depends on this module.

pub mod prefetch;
pub mod scratch;
pub(crate) mod yielding;
