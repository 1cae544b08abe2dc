//! Pins the released names of `hardlog` that its documentation hides. cargo-semver-checks does not
//! check hidden items, so this file fails to compile if one is removed or changes its signature.

// A deprecation would be a new warning in users' programs.
#![deny(deprecated)]

use std::sync::Arc;

use bytes::Bytes;
use hardlog::{
    Batch, Class, Entry, EntryId, Error, Groups, HardState, Index, Lack, Log, LogId, LogReader,
    Options, RecoveryReport, Result, SnapshotMark, SnapshotStore, Ticket,
    error::Misfit,
    fs::{Fs, sim::SimFs},
    inspect::Window,
    repair::{Patient, Plan, RepairError, Want},
};

#[expect(unused_imports, reason = "the imports are the test")]
mod root {
    use hardlog::{
        Appender, Class, Durable, Entries, GroupInfo, GroupReport, Hold, Index, KeyId, Lack, LogId,
        MasterKey, MissingMarkers, Mode, OnDamage, ReadMode, Row, SnapshotInfo, SnapshotMark,
        SnapshotOffer, SnapshotReader, SnapshotReceiver, SnapshotWriter, Term, Verdict,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod modules {
    use hardlog::{
        backup::Earlier,
        batch::{Batch, Class, META_LEN_MAX, META_SLOTS_MAX, SnapshotMark},
        entry::{Entry, EntryId, INDEX_MAX, Index, Lack, LogId, Term},
        envelope::{KeyId as _, MasterKey, Mode},
        error::{Error, KeyId, Misfit::Gap, Result, shell_quote},
        fs::{
            Found, SyncPoint,
            disk::{DiskFs, rename},
            format_lock_holder, holder_for_people,
            sim::Harm,
            uncached,
        },
        hard_state::{
            HardState, HardStateError,
            slots::{
                ABSTAIN_SLOT, CONFIGURATION_SLOTS, DISOWNED_SLOT, FIRST_MEMBERS_SLOT,
                MAYBE_LOST_SLOT, MENDED_SLOT, NODE_SLOT, NUMBERS_SLOT, ORIGIN_SLOT,
                PAST_MEMBERS_SLOT, RELOCATED_SLOT, SEEN_SLOT, VOTE_IN_DOUBT,
            },
        },
        inspect::{
            BatchKind, BatchRow, Broken, ChangeRow, Count, DiffReport, Difference, DumpOptions,
            DumpRow, EntryRow, Field, Good, Live, LoneFile, REPLICAS_MAX, Replica, Row, Stats,
            Trouble, Window, check_keys, diff, diff_of_group, diff_with_keys, dump, follow, hex,
            look, stats, stats_of_group,
        },
        layout::{
            Classified, SegmentId, classify, index_name, segment_name, snapshot_name,
            unfinished_name,
        },
        metrics::FSYNC_BUCKETS,
        options::Options,
        repair::{Ask, Fate::Kept, Patient, Want, rereading},
        snapshot::SnapshotStore,
    };
}

type Repaired = Result<(Log, RecoveryReport), RepairError>;
type Slots = [(u64, Bytes)];

const _: fn(&Log) -> Vec<Lack> = Log::lacks;
const _: fn(&LogReader) -> Vec<Lack> = LogReader::lacks;
const _: fn(&Lack, &Entry) -> bool = Lack::fits;
const _: fn(&mut Log, Index) -> Result<Ticket> = Log::trim_before;
const _: fn(&mut Log, Index) -> Result<Ticket> = Log::truncate_from;
const _: fn(&Groups) -> Result<Log> = Groups::own;
const _: fn(&HardState, &HardState) -> bool = HardState::same_promise;
const _: for<'a> fn(&'a (dyn std::error::Error + 'static)) -> Option<&'a Error> = Error::behind;
const _: fn(Arc<dyn Fs>, LogId, &Options) -> SnapshotStore = SnapshotStore::new;
const _: fn(&SnapshotStore, u32) -> SnapshotStore = SnapshotStore::of_group;
const _: fn(&SnapshotStore, EntryId, usize) -> Result<usize> = SnapshotStore::remove_older;
const _: fn(&SnapshotStore) -> Vec<String> = SnapshotStore::remove_unfinished;
const _: fn(&RecoveryReport) -> Option<hardlog::Verdict> = |report| report.verdict;
const _: fn(&RecoveryReport) -> Option<hardlog::Row> = |report| report.row;
const _: fn(&dyn Fs) -> Result<Window> = Window::look;
const _: fn(&Plan) -> Vec<&'static str> = Plan::ways_out;
const _: fn(&Patient) -> &Error = Patient::why;
const _: fn(&Patient) -> bool = Patient::vote_in_doubt;
const _: fn(&Patient) -> Option<Want> = Patient::wants;
const _: fn(&Patient, Index) -> Option<EntryId> = Patient::behind_gap;
const _: fn(&mut Patient, &[Entry]) -> Result<()> = Patient::take;
const _: fn(Patient, &Slots) -> Repaired = Patient::mend;

#[test]
fn the_released_names_of_a_batch_make_the_same_changes() {
    let hard_state = HardState { term: 2, vote: Some(1), commit: 0 };
    let mark = SnapshotMark::default();
    let mut released = Batch::new();
    released.hard_state(hard_state).meta(1, Class::Promise, "a").snapshot_mark(mark);
    released.truncate_from(7).trim_before(3);
    let mut current = Batch::new();
    current.save_hard_state(hard_state).save_meta(1, Class::Promise, "a").mark_snapshot(mark);
    current.trim_tail(7).trim_prefix(3);
    assert_eq!(released, current);
}

#[test]
fn the_released_names_of_a_log_make_the_same_changes() -> Result<()> {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), Options::new().segment_size(64 << 10))?;
    let mut log = groups.own()?;
    log.append_commands(1, ["a", "b", "c", "d"])?;
    log.truncate_from(4)?;
    log.trim_before(2)?;
    assert_eq!((log.first_log_index(), log.last_log_index()), (2, Some(3)));
    let gap = log.append(&[Entry::new(9, 1, "e")]);
    assert!(matches!(gap, Err(Error::Invalid(Misfit::Gap { found: 9, expected: 4 }))));
    Ok(())
}
