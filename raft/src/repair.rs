//! Repair from peers: a node with corrupt data fetches just that data from the other members.
//!
//! ```text
//!   faulty entries, gaps ─▶ RepairClient ──RepairRequest──▶ RepairServer ─▶ log, snapshots
//!   refills              ◀─              ◀─RepairResponse── (any member, even a damaged one)
//! ```
//! The driver and recovery mode use this module, and the transport carries its messages on a
//! separate connection. It never changes the term and uses no threads or clocks, so the simulator
//! runs the same code.
//!
//! An entry is requested by id and, if known, by checksum. Entries with the same id are identical
//! on all nodes, so any peer may supply one, whether or not it is committed.

mod client;
mod log_repair;
pub(crate) mod logging;
mod message;
mod server;

pub(crate) use self::{
    client::{RepairClient, RepairGoal, RepairRate},
    log_repair::LogRepair,
    message::{
        ENTRIES_MAX, REQUEST_BYTES_MAX, RepairData, RepairRequest, RepairResponse, Unavailable,
    },
    server::RepairServer,
};
