//! The adapter's integration tests: the `Storage` contract, clusters and power cuts.

#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod async_save;
mod calls;
mod cluster;
mod codecs;
mod control;
mod counter;
mod crash;
mod encryption;
mod example;
mod fixtures;
mod groups;
mod groups_crash;
mod leases;
#[path = "../../../core/tests/tools/matrix.rs"]
mod matrix;
mod memory;
mod migrate;
mod plain;
#[path = "../../../core/tests/power/mod.rs"]
mod power;
mod recovery;
mod shared;
mod simulation;
mod single_faults;
mod snapshots;
mod stored;
#[path = "../../../core/tests/tools/mod.rs"]
mod tools;
mod unsynced;
