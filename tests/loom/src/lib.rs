//! Model checks of group commit (`storage/src/stream/watermark.rs`). loom explores the
//! interleavings of a few threads and the values that relaxed loads can return.
//!
//! The module is compiled here with loom's primitives and minimal entry and error types. The
//! tests check that:
//!
//! - a waiter returns Ok only after its ticket is durable;
//! - no thread blocks forever (loom reports deadlocks);
//! - a failure reaches every affected waiter;
//! - callbacks run once each, in order, and succeed only after durability;
//! - each entry of a write group is written once, by one thread at a time.
//!
//! Run them with `cargo test -p hardlog-loom`. With more than two threads, the search is limited to
//! two preemptions. `LOOM_MAX_PREEMPTIONS` raises that limit, and `LOOM_MAX_DURATION` ends each search
//! after that many seconds.

#[cfg(test)]
#[path = "../../../storage/src/stream"]
mod stream {
    use crate::primitives;
    #[expect(dead_code, reason = "group commit needs only the poisoned state")]
    pub(crate) mod health;
    pub(crate) mod watermark;
}

#[cfg(test)]
mod envelope {
    pub(crate) type Content = u64;
}

/// The part of the crate's error type that the module uses.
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
    pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;
}

#[cfg(test)]
mod commit;
#[cfg(test)]
mod primitives;
#[cfg(test)]
mod watermark;

/// Runs `history` in every interleaving, optionally with a limit on preemptions.
#[cfg(test)]
fn explore(preemptions: Option<usize>, history: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions.and(preemptions.max(builder.preemption_bound));
    builder.check(history);
}
