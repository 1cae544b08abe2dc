//! Shared benchmark code: raw disk I/O, test data, percentiles and the result table.
//!
//! [`summary`] is what plain `cargo bench` prints: one row for each write workload. [`detail`] is
//! what `--detail` prints: every measurement, and for some of them a target. Both run the
//! log and raw disk I/O alternately, because absolute times mean little on a busy machine. The
//! `engine` benchmark uses criterion and reports absolute times, for comparing two commits.
//!
//! Each workload is written once, against the traits in [`store`] and [`sustained`]. `benches/compare`
//! runs the same code on other stores, and [`rounds`] repeats a round that was disturbed.
//!
//! The *raw baseline* (`raw limit` in the output) is the cost of writing the same *payload* bytes
//! without the log: one `pwrite` into a file whose blocks are already allocated and written, and
//! one `fdatasync`. Batch headers and checksums therefore count as overhead of the log.
//!
//! The storage engine does not depend on this crate.

#[cfg(not(unix))]
compile_error!("the benchmarks require Unix, because the raw baseline uses Unix system calls");

pub mod arrivals;
pub mod cli;
pub mod contender;
pub mod data;
pub mod detail;
pub mod device;
pub mod disk;
pub mod limit;
pub mod measure;
pub mod process;
pub mod queue;
pub mod raw;
pub mod rounds;
pub mod shape;
pub mod stats;
pub mod store;
pub mod summary;
pub mod sustained;
pub mod table;
pub mod trial;
