//! The names under which methods were released. They are hidden, and not deprecated, so that
//! existing programs compile without warnings. `tests/all/released/` pins them.

use hardlog::Log;

use crate::{
    Error, NodeBuilder,
    core::{Core, LogView, SaveNumber},
    membership::Membership,
    rescue::Rescue,
    trace::{EventKind, Recording},
    types::RepairConfig,
};

impl<L: LogView> Core<L> {
    #[doc(hidden)]
    pub fn time_was_lost(&mut self) {
        self.ticks_missed();
    }

    #[doc(hidden)]
    pub fn found_undurable(&mut self) -> SaveNumber {
        self.mark_log_unsynced()
    }

    #[doc(hidden)]
    pub fn keep_notes(&mut self) {
        self.enable_trace_events();
    }

    #[doc(hidden)]
    pub fn take_notes(&mut self) -> Vec<EventKind> {
        self.take_trace_events()
    }
}

impl Membership {
    #[doc(hidden)]
    pub fn is_sound(&self) -> bool {
        self.is_valid()
    }
}

impl NodeBuilder {
    #[doc(hidden)]
    pub fn healing(self, config: RepairConfig) -> Self {
        self.repair(config)
    }
}

impl Recording {
    #[doc(hidden)]
    pub fn bytes_behind(&self, offset: usize) -> Vec<u8> {
        self.bytes_from(offset)
    }
}

impl Rescue {
    #[doc(hidden)]
    pub fn of(log: &Log) -> Result<Self, Error> {
        Self::plan(log)
    }

    #[doc(hidden)]
    pub fn carry_out(self, log: &mut Log) -> Result<(), Error> {
        self.apply(log)
    }
}
