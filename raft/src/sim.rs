//! A deterministic simulator that runs a cluster on one thread, in virtual time, from one seed.
//!
//! ```text
//!   campaign ─▶ play ─▶ clients, faults ─▶ stage ─▶ machine: core, driver, log, applier
//!                                            │         │
//!                                         network   fs::sim (one disk per node)
//!                                            └──▶ watch: checks the rules after every event
//! ```
//! The nodes run the production code without its threads and sockets. Only time, the network and
//! the disks are simulated. A seed always produces the same run, with the same trace digest.
//!
//! The simulator uses these terms:
//!
//! - The *stage* is the cluster and its event queue.
//! - A *host* is a node's disk and the other state that outlives a restart.
//! - A *machine* is the node process that runs on a host.
//! - A *round* is one iteration of that process's Raft thread.
//! - A *rule* is a numbered invariant (see [`watch`]), and a *breach* is a violation of one.
//! - A *retired* node has been shut down permanently.
//!
//! The module exists for this crate's tests and for fault injection tools such as raft-lab. Its
//! interface is not stable, and programs that do not use it do not link it.
//!
//! It does not simulate races between threads (a model checker covers those), the wire encoding
//! (the transport has its own tests) or clock jumps (nodes do not depend on the wall clock).

pub mod campaign;
pub mod client;
mod faults;
pub mod lab;
mod machine;
mod memberships;
mod mirror;
pub mod network;
mod null_machine;
mod operator;
pub mod plan;
pub mod play;
mod register_machine;
pub mod remains;
mod shadow;
pub mod stage;
mod trace;
mod trace_events;
pub mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Virtual time, in microseconds.
pub type Micros = u64;

/// Locks a mutex and ignores poisoning, because only one thread accesses a run's state.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
