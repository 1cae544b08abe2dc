//! Tests of the core. Names refer to the section or figure of the paper, where there is one.

#![expect(clippy::cast_possible_truncation, reason = "the numbers of a test are small")]

mod elections;
mod exhaustive;
mod faulty;
mod lost_tail;
mod maybe_lost;
mod membership;
mod net;
mod random;
mod reads;
mod replication;
mod snapshots;
mod stall;
mod transfer;
