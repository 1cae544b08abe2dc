//! What only the other crates of this repository use. It can change in any release.

#[cfg(unix)]
pub use crate::fs::disk::{dirs::rename, owner::inherit_owner};
#[cfg(windows)]
pub use crate::fs::windows::rename;
#[cfg(feature = "tools")]
pub use crate::{
    backup::source::{describe_files, pin},
    repair::losses::{acknowledge_losses, inherit_losses},
};
pub use crate::{
    clients::{Client, is_companion, openraft::OpenraftSlots},
    directory::copy_mark::{mark_as_copy, unmark_copy},
    error::shell::{invoked_as, is_printable, printable, shell_quote, shell_word},
    fs::shortage::shows_loss,
    fs::{
        holder::format_lock_holder, lock_unpoisoned, staging::StagingRole, sync_point::SyncPoint,
    },
    hard_state::data_loss::InheritedLoss,
    inspect::{
        advice::OnlyCopyStep,
        diff::{
            Conflict, DiffReport, Difference, Doubt, REPLICAS_MAX, Replica, SnapshotComparison,
            diff,
        },
        dump::{
            BatchKind, BatchRow, ChangeRow, DumpOptions, DumpRow, EntryRow, Liveness, dump,
            dump_live, follow,
        },
        envelopes::check_keys,
        hex::{Field, hex},
        live_entries::all_logs::{AllLogs, LogItem, OrderedLogs},
        single_file::SingleSegmentFs,
        stats::{Count, Stats, stats},
    },
    log::groups::record::{Group, GroupLock, GroupState, PartList, Space},
    rng::Rng,
    segment::verdict::{Row, Verdict},
    snapshot::continuity::{Base, LogStart, leaves_gap},
};

/// The entry points of the fuzzers.
#[cfg(all(feature = "sim", feature = "tools"))]
pub mod fuzzing {
    pub use crate::fuzzing::*;
}

/// The names of a directory's files.
pub mod layout {
    pub use crate::layout::*;
}

/// The parts of a backup that wal-tool has made.
#[cfg(feature = "tools")]
pub mod location {
    pub use crate::backup::location::*;
}

/// The metadata slots of hardlog-raft.
pub mod slots {
    pub use crate::hard_state::slots::*;
}
