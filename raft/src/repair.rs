//! Healing: a node that lacks bytes asks the others for exactly these.
//!
//! ```text
//!   lacks, gaps ─▶ Asker ──Ask──▶ network ──▶ Giver ─▶ LogReader, SnapshotStore
//!   refills     ◀─       ◀──Give─                    (of any member, sound or not)
//! ```
//! Above: the driver, and a patient before its log opens. Beside: the transport, which has a
//! connection of its own for this. Nothing here changes a term or knows threads or time: the node
//! and the simulator use the same.
//!
//! An entry is asked for by its id, and by its checksum where that is known. Entries with the same id
//! are equal on all nodes, so it does not matter who gives them, nor whether they were ever
//! committed.

mod client;
mod log_repair;
pub(crate) mod logging;
mod message;
mod server;

pub(crate) use self::{
    client::{RepairClient, RepairGoal, RepairRate},
    log_repair::{LogRepair, store_chunk},
    message::{
        ENTRIES_MAX, REQUEST_BYTES_MAX, RepairData, RepairRequest, RepairResponse, Unavailable,
    },
    server::RepairServer,
};
