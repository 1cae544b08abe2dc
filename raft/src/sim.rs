//! A deterministic simulator that runs a cluster on one thread, in virtual time, from one seed.
//!
//! ```text
//!   campaign ─▶ play ─▶ clients, faults ─▶ cluster ─▶ process: core, driver, log, applier
//!                                            │           │
//!                                         network     fs::sim (one disk per node)
//!                                            └──▶ watch: checks the rules after every event
//! ```
//! The nodes run the production code without its threads and sockets. Only time, the network and
//! the disks are simulated. A seed always produces the same run, with the same trace digest.
//!
//! The simulator uses these terms:
//!
//! - A *plan* is the configuration, workload and set of fault kinds that a seed selects.
//! - A *host* is a node's disk and the other state that outlives a restart.
//! - A *process* is the node while it runs on a host. Its *generation* identifies that one start.
//! - A *round* is one iteration of that process's Raft thread.
//! - A *rule* is a numbered invariant (see [`watch`]). A run ends at the first violation of one.
//! - A *retired* node has been shut down permanently.
//! - A *reliable* node is running or will restart, and has lost neither votes nor entries.
//! - An *incident* is a scripted sequence of faults with an expected outcome.
//!
//! The module exists for this crate's tests and for fault injection tools such as raft-lab. Its
//! interface is not stable, and programs that do not use it do not link it.
//!
//! Durability is tracked at the simulated disk, so a message that precedes its sync fails even
//! without a crash. Tests fail if an injected bug (`--bug`) or a misuse of the core (`--wrong`) is
//! not found within its budget of seeds.
//!
//! # Limits
//!
//! Arbitrary corruption affects only a minority of the nodes, and synced entries are lost only
//! within the conditions of the guarantee in `raft/docs/reference.md`.
//!
//! A peer that has had no contact with a node since its disk was copied cannot tell that the node
//! was rolled back to that copy. The simulator therefore drops the messages of a wiped or
//! rolled-back node and keeps clients away from it, while it checks that the peers which can tell
//! reject it.
//!
//! The simulator does not cover:
//!
//! - Clock jumps, because the protocol does not read the wall clock.
//! - Thread races. Tests with real threads sample them, and loom covers the engine's group commit.
//! - Adding a removed node again. Peers that know of its removal refuse its id.
//! - A node that only serves repairs until it is replaced. The simulator stops it instead.
//! - An entry that is corrupt on every node, from which no cluster can recover.
//! - Addresses, frames, sockets and blocking calls, which tests with real nodes cover.

pub mod artifacts;
pub mod campaign;
mod check;
pub mod client;
pub mod cluster;
mod disk_machine;
mod durability;
mod faults;
pub mod lab;
#[cfg(test)]
#[path = "../../adapters/core/tests/tools/matrix.rs"]
mod matrix;
mod memberships;
mod mirror;
pub mod network;
mod null_machine;
mod operator;
pub mod plan;
pub mod play;
mod process;
mod recovery;
mod register_machine;
#[cfg(test)]
mod scenario;
#[cfg(test)]
mod single_faults;
#[cfg(test)]
#[path = "../../adapters/core/tests/tools/mod.rs"]
mod tools;
mod trace;
mod trace_events;
pub mod watch;

use hardlog::internal::lock_unpoisoned as lock;

/// Virtual time, in microseconds.
pub type Micros = u64;
