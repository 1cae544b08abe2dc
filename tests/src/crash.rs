//! The crash test: opens and checks the crash states of short histories of operations.
//!
//! A history is a string such as `esT`, with one letter per operation. It runs on a simulated disk.
//! After each call that modifies the disk, the test builds the states that a power cut, a SIGKILL
//! or one corrupt sector could leave. It opens each state, checks the result against what the
//! caller was told, and checks that a second open gives the same result.
//!
//! - [`world`] implements the operations. They include those of `tests/model/model.py`.
//! - [`recovery`] checks each recovery against what was written and acknowledged.
//! - [`explore`] checks the crash states of one history.
//! - [`search`] runs all short histories and random longer ones, and shrinks a failing one.

mod corruption;
mod describe;
pub mod explore;
pub mod recovery;
pub mod search;
pub mod world;
