//! A snapshot after the end of the log shows a loss, unless a leader has sent it.

use std::{path::Path, sync::Arc};

use hardlog::{
    Entry, EntryId, HardState, Index, Log, Options,
    fs::{Fs, sim::SimFs},
    inspect::LiveEntries,
};

use super::cluster::{Journal, SEGMENT};
use crate::{
    Config, Error, NodeId, StateMachine,
    membership::{Configuration, Membership},
    node::startup::{OpenedLog, Startup},
    payload::Payload,
    rescue::{self, Rescue, Restore, RestoreError},
    restriction,
    status::VotingRestriction,
};

const AHEAD: Index = 301;

fn options() -> Options {
    Options::new().segment_size(SEGMENT).background(false)
}

fn voters(ids: &[NodeId]) -> Membership {
    Membership::of_voters(ids.iter().copied().collect())
}

fn open(disk: &SimFs) -> Log {
    Log::open_on(Arc::new(disk.clone()), options()).unwrap().0
}

/// Starts node 1, and returns its applied index.
fn start(disk: &SimFs, founders: &[NodeId], is_first: bool) -> Result<Index, Error> {
    let options = options().create_if_missing(is_first);
    let startup = Startup::new(1, 7, &Config::production().within_batch(SEGMENT / 2), &options);
    let examined = Log::examine_on(Arc::new(disk.clone()), Arc::new(SimFs::new(0)), options);
    let (OpenedLog::Log(mut log), _) = startup.accept(examined.unwrap(), |_| {})? else {
        panic!("the log is damaged");
    };
    let boot = startup.boot(&mut Journal::default(), &mut log, &voters(founders), Path::new("log"));
    log.close().unwrap();
    Ok(boot?.applied)
}

/// The disk of node 1, with `entries` entries and an unmarked snapshot of a later one.
fn with_snapshot_ahead(founders: &[NodeId], entries: Index, abstains: bool) -> SimFs {
    let disk = SimFs::new(1);
    start(&disk, founders, true).unwrap();
    let mut log = open(&disk);
    for index in 1..=entries {
        log.save_hard_state(HardState { term: 1, vote: Some(1), commit: 0 }).unwrap();
        log.append(&[Entry::new(index, 1, Payload::command(b"kept"))]).unwrap();
    }
    if abstains {
        restriction::record(&mut log, VotingRestriction::Abstain).unwrap();
    }
    let meta = Configuration { index: 0, membership: voters(founders) }.encode();
    let mut writer = log.snapshots().begin(EntryId::new(AHEAD, 1), &meta).unwrap();
    Journal::default().snapshot().write_to(&mut writer).unwrap();
    writer.commit().unwrap();
    log.close().unwrap();
    disk
}

#[test]
fn nothing_continues_the_log_of_a_sole_voter_that_ends_before_its_snapshot() {
    for (entries, abstains) in [(0, false), (2, false), (2, true)] {
        let disk = with_snapshot_ahead(&[1], entries, abstains);
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let Err(RestoreError::Rescue(of_restore)) = Restore::plan_on(fs.clone(), None, &[]) else {
            assert!(abstains, "only a recorded loss has its own error");
            assert!(matches!(start(&disk, &[1], false), Err(Error::SnapshotAhead { .. })));
            continue;
        };
        let stored = LiveEntries::with_keys(&*fs, None, &[]).unwrap();
        let errors = [
            of_restore,
            rescue::check_snapshot(&fs, &stored, &[]).unwrap_err(),
            start(&disk, &[1], false).unwrap_err(),
            start(&disk, &[1], false).unwrap_err(),
            Rescue::plan(&open(&disk)).unwrap_err(),
        ];
        for error in errors {
            let Error::SnapshotAhead { snapshot, last } = error else { panic!("{error}") };
            assert_eq!((snapshot, last), (AHEAD, entries));
        }
        assert!(matches!(start(&disk, &[1], true), Err(Error::UsedLog)));
        open(&disk).snapshots().remove_unmarked(EntryId::new(AHEAD, 1)).unwrap();
        assert_eq!(start(&disk, &[1], false).unwrap(), 0);
    }
}

#[test]
fn a_node_with_other_voters_starts_and_leaves_no_snapshot_after_its_log() {
    for (entries, abstains) in [(0, false), (2, false), (0, true), (2, true)] {
        let disk = with_snapshot_ahead(&[1, 2, 3], entries, abstains);
        assert!(matches!(start(&disk, &[1, 2, 3], true), Err(Error::UsedLog)));
        assert_eq!(start(&disk, &[1, 2, 3], false).unwrap(), if abstains { AHEAD } else { 0 });
        let log = open(&disk);
        let files = log.snapshots().list().unwrap();
        assert!(files.iter().all(|file| file.id.index < log.next_log_index()), "{files:?}");
        assert_eq!(restriction::Restriction::of(&log).is_some(), abstains);
    }
}

#[test]
fn a_node_that_is_rescued_during_an_installation_starts() {
    let disk = with_snapshot_ahead(&[1, 2, 3], 2, false);
    let mut log = open(&disk);
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    log.close().unwrap();
    for _ in 0..2 {
        assert!(start(&disk, &[1, 2, 3], false).unwrap() > AHEAD);
    }
}
