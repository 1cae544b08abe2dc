//! Code shared by `hardlog-openraft` and `hardlog-raft-rs`. Applications use it through the
//! re-exports of those crates.
//!
//! - [`open`] opens a log directory and records a possibly lost vote.
//! - [`loss`] decides what a log may have lost.
//! - [`recovery`] decides when a node whose log reports `maybe_lost` may vote again.
//! - [`migration`] builds a new log directory, verifies it and publishes it atomically.
//! - [`release`] lets an open wait for a log that a dropped store still holds.
//! - [`shortage`] decides how long a call waits for disk space or descriptors.
//! - [`space`] decides whether a command fits the log and its disk.

mod append;
#[doc(hidden)]
pub mod key_values;
pub mod loss;
pub mod migration;
#[doc(hidden)]
pub mod mount;
pub mod open;
pub mod recovery;
pub mod release;
pub mod shortage;
pub mod space;

pub use append::append_any_size;
