//! Directories of raft-engine that are written, imported and looked at again: one test binary.

#![expect(clippy::unwrap_used, reason = "in a test a panic is the message")]

mod import;
mod join;
mod keys;
mod rig;
mod source;
