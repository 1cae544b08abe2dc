//! Integration tests that write source directories, import them and check the result.

#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod conversion;
mod copies;
mod differential;
#[cfg(target_os = "linux")]
mod directories;
mod encryption;
mod fixtures;
mod import;
mod join;
mod keys;
mod power;
mod purged;
mod revert;
mod round_trips;
mod source;
mod space;
mod spill;
mod subject;
mod tight;
mod volume;
