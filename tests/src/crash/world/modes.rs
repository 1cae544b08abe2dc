//! The behaviour of operations that depends on the mode.

use hardlog::Options;

use super::{StepResult, Violation, World, lock};
use crate::mode::Mode;

impl World {
    pub(super) fn mode(&self) -> Mode {
        lock(&self.mode).mode
    }

    /// Every open rotates the master key, and about one in three turns compression off.
    pub(super) fn options_for_open(&self) -> Options {
        let mut mode = lock(&self.mode);
        mode.rotate();
        mode.set_compression(!self.seed.wrapping_add(self.payloads).is_multiple_of(3));
        mode.apply(self.options.clone())
    }

    /// Appends an entry that compression shortens, but not to fewer than `len` bytes.
    pub(super) fn append_compressible(&mut self, len: usize) -> Result<StepResult, Violation> {
        let mode = self.mode();
        let payload = self.draw(|payloads, id| mode.spanning(payloads, id, len));
        self.write(&[self.entry_of(payload)])
    }
}
