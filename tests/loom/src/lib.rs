//! The group commit (`storage/src/stream/watermark.rs`) and the rounds of many threads
//! (`storage/src/stream/write_queue.rs`) under loom, which runs every interleaving of a few threads and
//! every value that a relaxed load may see.
//!
//! The files themselves are compiled here, with loom's primitives in place of the standard ones; around
//! them stands only what they need of the crate. What is shown: a waiter returns Ok only after its ticket
//! is durable; nobody sleeps for ever (loom reports a deadlock); a failure reaches everybody whom it
//! concerns; callbacks run in order, once each, and only after durability; each item of a round is written
//! once, by one thread at a time.
//!
//! `cargo test -p hardlog-loom` takes some seconds. With more than two threads the search is bounded
//! to two preemptions.

#[cfg(test)]
#[path = "../../../storage/src/stream"]
mod stream {
    pub(crate) mod watermark;
    pub(crate) mod write_queue;
}

/// What the two need of the crate's errors.
#[cfg(test)]
mod error {
    #[derive(Debug)]
    pub(crate) enum Error {
        Poisoned {
            why: String,
        },
        /// A disk that is full for now.
        Full,
    }
    pub(crate) type Result<T> = std::result::Result<T, Error>;
}

#[cfg(test)]
mod watermark;
#[cfg(test)]
mod write_queue;

/// Runs `history` in every order, or in all that need no more than so many preemptions.
#[cfg(test)]
fn explore(preemptions: Option<usize>, history: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions;
    builder.check(history);
}
