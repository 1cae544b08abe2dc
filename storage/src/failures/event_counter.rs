//! Counts log messages for tests.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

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
        let _another = tracing::Dispatch::new(Self::new(self.level));
        tracing::subscriber::with_default(self.clone(), run);
    }

    /// Returns the count and resets it.
    pub(crate) fn take(&self) -> u64 {
        self.count.swap(0, Ordering::Relaxed)
    }
}

impl tracing::Subscriber for EventCounter {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}

    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}

    fn event(&self, event: &tracing::Event<'_>) {
        let is_counted = *event.metadata().level() == self.level;
        self.count.fetch_add(u64::from(is_counted), Ordering::Relaxed);
    }

    fn enter(&self, _: &tracing::span::Id) {}

    fn exit(&self, _: &tracing::span::Id) {}
}
