//! Generates the entries and payloads that operations write.

use bytes::Bytes;
use hardlog::Entry;
use hardlog_effort::payloads::Payloads;

use super::World;
use crate::{evidence, mode::Mode, view::Op};

impl World {
    /// A unique payload. It is incompressible outside plain mode, so that its stored length is
    /// predictable.
    pub(super) fn payload(&mut self, len: usize) -> Bytes {
        match self.mode() {
            Mode::Plain => self.draw(|payloads, id| payloads.distinct(id, len)),
            _ => self.draw(|payloads, id| payloads.incompressible(id, len)),
        }
    }

    /// Returns what `generate` makes of a new payload id.
    pub(super) fn draw(&mut self, generate: impl FnOnce(&Payloads, u64) -> Vec<u8>) -> Bytes {
        self.payloads += 1;
        generate(&Payloads::colliding(self.seed), self.payloads).into()
    }

    pub(super) fn entry_of(&self, payload: Bytes) -> Op {
        Op::Entries(vec![Entry::new(self.view.next(), self.term(), payload)])
    }

    /// The term for a new entry, which is never lower than that of the previous entry.
    pub(super) fn term(&self) -> u64 {
        self.view.hard_state.hard.0.max(self.last_term())
    }

    pub(super) fn last_term(&self) -> u64 {
        let before = self.view.next().checked_sub(1);
        before.and_then(|index| self.view.id(index)).map_or(0, |id| id.term)
    }

    /// Returns the payload length that makes the next batch end at `rest` modulo `unit`.
    pub(super) fn fill(&self, unit: usize, rest: usize) -> usize {
        const BATCH_OVERHEAD: usize = 40 + 16 + 32 + 8;
        let overhead = usize::try_from(self.mode().of_directory().entry_overhead()).unwrap_or(0);
        let end = evidence::end_of_log(&self.fs) + BATCH_OVERHEAD + overhead;
        let len = (rest + unit - end % unit) % unit;
        if len == 0 { unit } else { len }
    }
}
