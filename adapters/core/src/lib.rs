//! Code shared by `hardlog-openraft` and `hardlog-raft-rs`. Applications use it through the
//! re-exports of those crates.
//!
//! - [`recovery`] decides when a node whose log reports `maybe_lost` may vote again.
//! - [`migration`] builds a new log directory, verifies it and publishes it atomically.

pub mod migration;
pub mod recovery;
