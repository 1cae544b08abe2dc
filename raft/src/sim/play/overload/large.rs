//! A scripted incident in which a command is large for some of the disks: see `driver::room`.

use super::{
    super::{
        Run,
        incidents::{SECOND, expect},
    },
    Results, SharedResults,
};
use crate::{
    message::NodeId,
    sim::{
        lock,
        network::{between, chance},
        register_machine::filler,
        watch::Check,
    },
};

pub(super) const MIB: u64 = 1 << 20;

impl Run {
    /// Each disk has room for small commands, and perhaps for one large command.
    pub(in crate::sim::play) fn large_command(&mut self, leader: NodeId) -> Check {
        let len = between(&mut self.cluster.rng, 2 * MIB, 3 * MIB);
        let mut tight = self.cluster.ids();
        tight.retain(|_| chance(&mut self.cluster.rng, 400));
        // If a quorum cannot store what the leader has appended, their disks are simply full.
        if tight.len() * 2 >= self.cluster.ids().len() && !tight.contains(&leader) {
            tight.push(leader);
        }
        for id in self.cluster.ids() {
            self.limit_free_space(id, if tight.contains(&id) { len / 2 } else { len + 3 * MIB });
        }
        let terms = self.cluster.checks.terms_led();
        let found = self.propose_large(leader, len);
        let fits = !tight.contains(&leader);
        let is_expected =
            (found.acknowledged, found.pending, found.unknown) == (u64::from(fits), 0, 0);
        self.serves_within(SECOND, "after a large command")?;
        expect(is_expected, format!("{len} bytes ended as {found:?}; {tight:?} lack the room"))?;
        expect(self.cluster.checks.terms_led() == terms, "a large command moved leadership")?;
        self.cluster.ids().into_iter().for_each(|id| self.cluster.clear_disk_faults(id));
        Ok(())
    }

    pub(super) fn limit_free_space(&mut self, id: NodeId, free: u64) {
        let Some(host) = self.cluster.hosts.get_mut(&id) else { return };
        host.disk.set_capacity(Some(host.disk.used() + free));
        host.mark_faulted();
    }

    pub(super) fn propose_large(&mut self, leader: NodeId, len: u64) -> Results {
        let results = SharedResults::default();
        self.propose_counted(leader, &filler(usize::try_from(len).unwrap_or(0)), 1, &results);
        self.idle_for(SECOND / 2);
        *lock(&results)
    }
}
