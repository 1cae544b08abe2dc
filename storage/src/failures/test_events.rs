//! Counts log messages for tests.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tracing_subscriber::{Layer, Registry, layer::Context};

/// Counts the messages of one level.
#[derive(Clone)]
pub(crate) struct EventCounter {
    level: tracing::Level,
    count: Arc<AtomicU64>,
}

impl EventCounter {
    pub(crate) fn new(level: tracing::Level) -> Self {
        Self { level, count: Arc::default() }
    }

    /// Counts the messages that `run` logs on this thread.
    pub(crate) fn observe(&self, run: impl FnOnce()) {
        // With only one dispatcher, `tracing` would decide whether a callsite is enabled on the
        // first thread that reaches it, which may belong to another test.
        let _another = tracing::Dispatch::new(Registry::default());
        tracing::subscriber::with_default(self.clone().with_subscriber(Registry::default()), run);
    }

    /// Returns the count and resets it.
    pub(crate) fn take(&self) -> u64 {
        self.count.swap(0, Ordering::Relaxed)
    }
}

impl Layer<Registry> for EventCounter {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, Registry>) {
        let is_counted = *event.metadata().level() == self.level;
        self.count.fetch_add(u64::from(is_counted), Ordering::Relaxed);
    }
}
