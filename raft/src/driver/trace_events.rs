//! The driver's trace events: those forwarded from the core, and those about the log.
//!
//! Events go to a [`NodeTracer`](crate::trace::Voice), which discards them unless tracing is
//! enabled. This is the only place where the driver reads a clock, and it does so only for
//! measurement.

use std::collections::VecDeque;

use hardlog::{EntryId, Ticket};

use super::Driver;
use crate::{ready::Save, trace::EventKind};

/// Batches that are written but not known to be durable, each with the time of its write.
#[derive(Debug)]
pub(super) struct Unsynced {
    batches: VecDeque<(Ticket, u64)>,
    /// Batches since the node started.
    count: u64,
    /// The log's active segment.
    segment: u64,
}

impl Unsynced {
    pub(super) fn new(segment: u64) -> Self {
        Self { batches: VecDeque::new(), count: 0, segment }
    }
}

impl Driver {
    /// Forwards the core's trace events.
    #[inline]
    pub(super) fn trace_core_events(&mut self) {
        if self.node_tracer.is_on() {
            self.core
                .take_trace_events()
                .into_iter()
                .for_each(|what| self.node_tracer.note(|| what));
        }
    }

    pub(super) fn trace_snapshot(&self, what: &'static str, id: EntryId) {
        let (index, term) = (id.index, id.term);
        self.node_tracer.note(|| EventKind::Snapshot { what: what.into(), index, term });
    }

    /// The events to emit if the next batch is written successfully.
    pub(super) fn write_events(&self, save: Option<&Save>) -> Vec<EventKind> {
        if !self.node_tracer.is_on() {
            return Vec::new();
        }
        let mut events = Vec::new();
        if let Some(after) = save.and_then(|save| save.truncate_from) {
            events.push(EventKind::TrimTail { after: after.saturating_sub(1) });
        }
        let hard_state = save.and_then(|save| save.hard_state);
        let entries = save.map_or(&[][..], |save| &save.entries);
        events.push(EventKind::Write {
            first: entries.first().map(hardlog::Entry::index),
            last: entries.last().map(hardlog::Entry::index),
            term: hard_state.map(|state| state.term),
            vote: hard_state.and_then(|state| state.vote),
            batch: self.unsynced.count + 1,
        });
        let reset = save.and_then(|save| save.reset).map(|id| id.index + 1);
        let trim = self.due_mark().map(|mark| self.trim_to(mark.id.index));
        let first = self.log.first_log_index();
        let begins = reset.or(trim.filter(|to| *to > first));
        events.extend(begins.map(|first| EventKind::TrimPrefix { first }));
        events
    }

    /// Emits the events of a batch that was written.
    pub(super) fn trace_written(&mut self, events: Vec<EventKind>, ticket: Ticket) {
        self.unsynced.count += 1;
        self.unsynced.batches.push_back((ticket, self.node_tracer.now()));
        events.into_iter().for_each(|what| self.node_tracer.note(|| what));
        let segment = self.log.incarnation();
        if segment != self.unsynced.segment {
            self.unsynced.segment = segment;
            self.node_tracer.note(|| EventKind::Rotate { segment });
        }
    }

    /// Emits a sync event if more batches have become durable.
    pub(super) fn trace_synced(&mut self) {
        let durable = self.syncer.durable();
        let done = self.unsynced.batches.partition_point(|(ticket, _)| *ticket <= durable);
        let Some((_, oldest)) = self.unsynced.batches.drain(..done).next() else { return };
        let us = self.node_tracer.now().saturating_sub(oldest);
        self.node_tracer.note(|| EventKind::Sync { us });
    }
}
