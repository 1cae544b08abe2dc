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
//! It does not simulate races between threads (a model checker covers those), addresses and frames
//! (the transport has its own tests) or clock jumps (nodes do not depend on the wall clock).

mod aliases;
pub mod artifacts;
pub mod campaign;
mod check;
pub mod client;
pub mod cluster;
mod disk_machine;
mod durability;
mod faults;
pub mod lab;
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
mod trace;
mod trace_events;
pub mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

// The released names of these modules.
#[doc(hidden)]
pub use self::{artifacts as remains, cluster as stage};

/// Virtual time, in microseconds.
pub type Micros = u64;

/// Locks a mutex and ignores poisoning, because only one thread accesses a run's state.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
