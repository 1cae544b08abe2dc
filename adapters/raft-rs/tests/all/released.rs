//! Pins the released names that the documentation hides. cargo-semver-checks does not check hidden
//! items, so this file fails to compile if one is removed.

#![deny(deprecated)]

use hardlog_raft_rs::{LogStorage, Migration, hardlog::Lack};

const _: fn(&LogStorage) -> Vec<Lack> = LogStorage::lacks;
const _: fn(&mut Migration) -> bool = |migration| migration.start_log(None).is_ok();

/// The auto traits of the released types.
mod auto_traits {
    use std::panic::{RefUnwindSafe, UnwindSafe};

    use hardlog_raft_rs::{
        CopiedLog, Error, LogStorage, Migration, MigrationError, Node, RecoveryStatus,
        SharedStorage, SnapshotData, Source, Update,
    };

    const fn is_send<T: Send + Unpin>() {}
    const fn is_sync<T: Send + Sync + Unpin>() {}
    const fn has_all<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}

    const _: () = {
        has_all::<(SharedStorage, Source<'_, SharedStorage>, SnapshotData)>();
        has_all::<(CopiedLog, RecoveryStatus<u64>)>();
        is_sync::<(LogStorage, Update<'_>, Error, Migration, MigrationError)>();
        is_send::<Node>();
    };
}
