//! Ordinary events after which a healthy cluster must catch up again: an oversized command, frozen
//! syncs and a shortage. The example's loop outlasts a shortage, and the others stop and restart.

use hardlog::fs::sim::{Call, EMFILE, Effect, Fault, SimFs, When};

use super::{Cluster, IDS};

/// Twice the size of a segment.
const OVERSIZED_LEN: usize = 64 << 10;
/// The commands of a shortage, which together need several new segments.
const SHORTAGE_COMMAND_COUNT: usize = 6;
const SHORTAGE_COMMAND_LEN: usize = 12 << 10;

pub(super) const OUTAGES: [fn(&mut Cluster); 3] =
    [Cluster::write_oversized, Cluster::freeze_syncs, Cluster::write_during_shortage];

impl Cluster {
    /// Proposes a command of `len` bytes, which must pass the check.
    fn write_with_len(&mut self, len: usize) {
        for leader in self.leaders() {
            let command = vec![1; len];
            self.servers[&leader].node.store().check_proposal(&[], &command).unwrap();
            self.call(leader, |node| node.propose(Vec::new(), command));
        }
        self.tick(false);
    }

    fn write_oversized(&mut self) {
        self.write_with_len(OVERSIZED_LEN);
        self.write_for(self.config.election_tick);
    }

    /// Only a node that saves asynchronously runs while its disk is frozen.
    fn freeze_syncs(&mut self) {
        if self.driver.is_async {
            self.slow = self.leaders().pop();
            self.write_for(self.config.max_election_tick());
            self.slow = None;
        }
    }

    fn write_during_shortage(&mut self) {
        let begin = [fill, exhaust_descriptors][self.rng.below(2)];
        let failed_before = self.counts.shortages;
        self.disks.values().for_each(begin);
        for _ in 0..SHORTAGE_COMMAND_COUNT {
            self.write_with_len(SHORTAGE_COMMAND_LEN);
        }
        self.counts.failing_outages += u64::from(self.counts.shortages > failed_before);
        let has_stopped = IDS.into_iter().any(|id| !self.servers.contains_key(&id));
        assert!(!(self.driver.is_example && has_stopped), "a shortage has stopped the example");
        self.disks.values().for_each(end_shortage);
    }
}

fn fill(disk: &SimFs) {
    disk.set_capacity(Some(disk.used()));
}

/// Reads are spared, because raft-rs panics if it cannot read committed entries.
fn exhaust_descriptors(disk: &SimFs) {
    disk.inject(Fault::from_then_on(When::Kind(Call::Create, 0), Effect::Fail(EMFILE)));
}

pub(super) fn end_shortage(disk: &SimFs) {
    disk.set_capacity(None);
    disk.clear_faults();
}
