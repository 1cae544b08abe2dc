//! The adapter as raft-rs and as a power cut see it: one test binary.

#![expect(clippy::unwrap_used, reason = "in a test a panic is the message")]

mod async_save;
mod cluster;
mod crash;
mod example;
mod groups;
mod groups_crash;
mod memory;
mod migrate;
#[path = "../../../core/tests/power/mod.rs"]
mod power;
mod recovery;
mod rig;
mod snapshots;
