//! Model checks of group commit (`storage/src/stream/watermark.rs` and `write_queue.rs`). loom
//! explores the interleavings of a few threads and the values that relaxed loads can return.
//!
//! The two source files are compiled here with loom's primitives and a minimal error type. The
//! tests check that:
//!
//! - a waiter returns Ok only after its ticket is durable;
//! - no thread blocks forever (loom reports deadlocks);
//! - a failure reaches every affected waiter;
//! - callbacks run once each, in order, and succeed only after durability;
//! - each item of a write group is written once, by one thread at a time.
//!
//! Run them with `cargo test -p hardlog-loom`. With more than two threads, the search is limited to
//! two preemptions.

#[cfg(test)]
#[path = "../../../storage/src/stream"]
mod stream {
    pub(crate) mod watermark;
    pub(crate) mod write_queue;
}

/// The part of the crate's error type that the two modules use.
#[cfg(test)]
mod error {
    #[derive(Debug)]
    pub(crate) enum Error {
        Poisoned {
            why: String,
        },
        /// A temporarily full disk.
        Full,
    }
    pub(crate) type Result<T> = std::result::Result<T, Error>;
}

#[cfg(test)]
mod watermark;
#[cfg(test)]
mod write_queue;

/// Runs `history` in every interleaving, optionally with a limit on preemptions.
#[cfg(test)]
fn explore(preemptions: Option<usize>, history: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions;
    builder.check(history);
}
