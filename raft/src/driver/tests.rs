//! Runs clusters of drivers on simulated disks, in one thread and from one seed. This covers what
//! the core's tests cannot: the real log, and the order of writing, syncing and sending.

mod changes;
mod cluster;
mod disk_full;
mod faults;
mod large;
mod late_applier;
mod offline;
mod policy;
mod power_cuts;
mod repair;
mod requests;
mod sizes;

use bytes::Bytes;

use crate::call::{Call, Proposal, ProposalKind};

impl super::Driver {
    fn propose(&mut self, data: &Bytes, call: Call<Bytes>) {
        self.propose_all([Proposal { data: data.clone(), call, kind: ProposalKind::First }]);
    }
}
