//! Real processes on loopback, on ports the system chose, with real clients.
//!
//! Tests that need redis-cli or redis-benchmark say so and pass where those are missing; the same
//! is then covered with the client of this package alone. Every process ends with its test.
#![expect(clippy::unwrap_used, reason = "in a test a panic is the message")]

mod bench;
mod clients;
mod crash;
mod harness;
mod hostile;
mod members;
mod monitor;
mod once;
mod power_cut;
mod python;
mod released;
mod replaced;
mod rescue;
mod restore;
mod rng;
mod syncs;
mod tls;
mod trace;

// These stop and end processes by signals.
#[cfg(unix)]
mod linear;
#[cfg(unix)]
mod operate;
#[cfg(unix)]
mod program;

// A limit of files stands for a full disk.
#[cfg(target_os = "linux")]
mod room;

// Reads the memory of a process from /proc.
#[cfg(target_os = "linux")]
mod memory;
