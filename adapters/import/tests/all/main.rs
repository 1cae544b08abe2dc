//! Integration tests that write source directories, import them and check the result.

#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod conversion;
mod differential;
mod encryption;
mod fixtures;
mod import;
mod join;
mod keys;
mod purged;
mod source;
mod subject;
