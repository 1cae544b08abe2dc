//! hardlog as the log and snapshot store of raft-rs.
//!
// These definitions override the README's relative links, which do not work in rustdoc.
//! [overview]: #further-reading
//! [glossary]: #further-reading
//! [library]: #further-reading
//! [migration]: #further-reading
//! [power-cut]: #further-reading
//! [encryption]: #further-reading
//! [create-once]: #further-reading
//! [stalled-disk]: #further-reading
//! [node]: Node
//! [heal]: #further-reading
//! [kv]: #further-reading
//! [plain]: #further-reading
//! [fork]: #further-reading
//! [counter]: #further-reading
//! [lease]: #further-reading
//! [assumes]: #further-reading
//! [shards]: #further-reading
//! [switch]: #further-reading
//! [guide]: #further-reading
//! [git]: #further-reading
//!
#![doc = include_str!("../README.md")]
//!
//! # Further reading
//!
//! These files are in the repository:
//!
//! | Topic | File |
//! |---|---|
//! | Overview of hardlog | `README.md` |
//! | Creating a log, disk usage, stalled disks | `docs/embedding.md` |
//! | Power cuts, compression and encryption | `adapters/core/README.md` |
//! | Migration from another store | `docs/migration.md` |
//! | The engine, including groups | `docs/library.md` |
//! | Terms | `docs/glossary.md` |
//! | Example programs | `adapters/raft-rs/examples`, `adapters/switch/raft-rs` |
//!
//! # Modules
//!
//! ```text
//! RawNode ── Storage ──▶ view ────┐
//! Ready ───────────────▶ write ───┼─▶ convert ──▶ hardlog::Log
//! Readies of many ─▶ groups ─▶ write            hardlog::Groups
//! Snapshot ────────────▶ snapshot ┘               hardlog::SnapshotStore
//! ```

mod callbacks;
mod convert;
mod error;
mod groups;
mod membership;
mod migrate;
mod node;
mod offers;
mod shared;
mod snapshot;
mod storage;
mod view;
mod write;

pub use error::{Error, Result};
pub use groups::{save_all, write_all};
/// The storage engine, for `Log`, `Groups` and `Options`.
pub use hardlog;
pub use hardlog_adapter_core::{
    migration::{CopiedLog, Migration, MigrationError, OldLog},
    open::{accept_lost_vote, open_groups, open_log},
    recovery::{RECOVERY_SLOT, RecoveryStatus},
};
pub use migrate::{Source, copy_log, migrate, open_or_migrate};
pub use node::{Node, can_campaign};
/// Its trait `Message` encodes and decodes the types of raft-rs 0.7.0, with either codec.
pub use protobuf;
pub use shared::SharedStorage;
/// The logging library of raft-rs, for the logger that [`Node::new`] takes.
pub use slog;
pub use storage::LogStorage;
/// The version of raft-rs that this adapter supports.
pub use tikv_raft as raft;
pub use view::{CONF_STATE_SLOT, SnapshotData};
pub use write::Update;
