//! End-to-end tests with real processes and clients, on loopback ports that the OS chooses.
//!
//! Tests that need redis-cli or redis-benchmark are skipped with a message if those are missing.
//! Tests with the built-in client always run. No process outlives its test.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod auth;
mod bench;
mod clients;
mod crash;
mod encryption;
mod exactly_once;
mod harness;
mod hostile;
mod members;
mod monitor;
mod power_cut;
mod python;
mod replaced;
mod rescue;
mod restore;
mod status;
mod stored;
mod syncs;
mod tls;
mod trace;

// These pause and terminate processes with signals.
#[cfg(unix)]
mod linear;
#[cfg(unix)]
mod manifest;
#[cfg(unix)]
mod operate;
#[cfg(unix)]
mod program;
#[cfg(unix)]
mod rules;
#[cfg(unix)]
mod upgrade;

// Simulates a full disk with a file size limit.
#[cfg(target_os = "linux")]
mod first_start;
mod full_disk;

// Reads the memory of a process from /proc.
#[cfg(target_os = "linux")]
mod memory;
#[cfg(target_os = "linux")]
mod sizes;
