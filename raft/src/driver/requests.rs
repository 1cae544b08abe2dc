//! Ends the requests that wait for too long or whose caller has left, and tells why a node accepts
//! no commands.
//!
//! A proposal that ends here stays in the log, so its outcome is unknown. A read has no effect, so
//! it fails with `Busy`. The timeout of a command restarts while its entry is arriving at a voter.
//! A command that waits for admission never ends here, because its caller may rely on its effect.

use std::time::Duration;

use super::Driver;
use crate::{
    call::{Cutoff, ProposeError},
    core::RoleName,
    status::WriteBlock,
};

impl Driver {
    pub(super) fn tick_requests(&mut self) {
        if self.core.cannot_serve_reads() {
            let reads = std::mem::take(&mut self.reads);
            reads.into_values().for_each(|call| call.answer(Err(ProposeError::Busy)));
        }
        if let Some(index) = self.core.take_arriving_index() {
            self.admission.progress_tick = self.core.ticks();
            let arriving = self.waiting.iter_mut().take_while(|proposal| proposal.index <= index);
            arriving.for_each(|proposal| proposal.call.mark_received(self.core.ticks()));
        }
        // This visits every pending request, so it does not run on each tick.
        if self.core.ticks().is_multiple_of(self.core.shortest_timeout().into()) {
            self.end_requests(self.cutoff());
        }
    }

    fn cutoff(&self) -> Cutoff {
        let Some(timeout) = self.policy.request_timeout else { return Cutoff(0) };
        let ticks = self.ticks_of(timeout).saturating_add(self.core.sync_allowance().into());
        Cutoff(self.core.ticks().saturating_sub(ticks))
    }

    pub(super) fn ticks_of(&self, duration: Duration) -> u64 {
        let ticks = duration.as_nanos().div_ceil(self.core.config().tick.as_nanos());
        u64::try_from(ticks).unwrap_or(u64::MAX)
    }

    fn end_requests(&mut self, cutoff: Cutoff) {
        self.waiting.retain(|proposal| !proposal.call.has_ended(cutoff));
        self.admin.end_changes(cutoff);
        let ended = self.reads.iter().filter(|(_, call)| call.has_ended(cutoff));
        let tokens: Vec<_> = ended.map(|(token, _)| *token).collect();
        let unconfirmed = tokens.iter().filter_map(|token| self.reads.remove(token));
        let confirmed = self.ready_reads.extract_if(.., |read| read.call.has_ended(cutoff));
        for call in unconfirmed.chain(confirmed.map(|read| read.call)) {
            call.answer(Err(ProposeError::Busy));
        }
        self.applier.end_callers(cutoff);
    }

    /// Why this node refuses commands from clients or, as a follower, from its leader.
    pub(super) fn write_block(&self) -> Option<WriteBlock> {
        let lacks_room = match self.core.role() {
            // Only new entries clear `full_ticks`, and a leader that is reported as blocked may
            // get none. A refused save is retried.
            RoleName::Leader => self.core.has_refused_save(),
            _ => self.full_ticks.is_some(),
        };
        if lacks_room {
            Some(self.shortage)
        } else if self.core.is_blocked() {
            Some(WriteBlock::NoCommit)
        } else if self.core.waits_for_state_machine() {
            Some(WriteBlock::ApplyBacklog)
        } else if self.is_overloaded() {
            Some(WriteBlock::Overload)
        } else {
            None
        }
    }
}
