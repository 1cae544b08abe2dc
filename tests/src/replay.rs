//! Runs the histories of the format model (`tests/model/`) on the engine.
//!
//! A history is a string with one letter per operation (see `operations`). It runs on a simulated
//! disk, and the possible crash states are opened after every call. A test oracle records which
//! writes were issued and acknowledged, and checks each result: acknowledged data survives, no
//! unwritten data appears, the hard state is never rolled back, a loss through corruption is
//! reported, and a second open gives the same result.
//!
//! Besides the public API, the test relies only on the offset and length of each write, on the
//! offsets of the salt and the initial synced length in a segment header, and on markers being
//! page-aligned. It does not parse sections or index files.
//!
//! Other tests cover concurrent callers, faulty entries, full disks, and corrupt snapshots and
//! index files.

mod explore;
mod operations;
mod oracle;
mod state;

pub use self::{
    explore::{Check, Found, Stats, explore},
    operations::{AFTER_POISON, LETTERS, StepResult, World},
    state::{HardStateView, Outcome, Seen, View, options, recover},
};
