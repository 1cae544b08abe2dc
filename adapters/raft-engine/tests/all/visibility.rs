//! No thread sees a synced batch before its sync, because a power cut could still undo it.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
        mpsc::channel,
    },
    thread,
    time::Duration,
};

use hardlog::fs::sim::{Call, EIO, Effect, Fault, SimFs, When};
use hardlog_raft_engine::{Engine, Error, Resolution};

use crate::model::{self, Op, Raw, append, create, put};

/// Every call that reads region 1, with its result as text.
const READS: [fn(&Engine) -> String; 11] = [
    |engine| format!("{:?}", engine.get(1, b"vote")),
    |engine| format!("{:?}", engine.get(1, b"large")),
    |engine| {
        let mut found = Vec::new();
        let add = |_: &[u8], value: &[u8]| {
            found.push(value[0]);
            true
        };
        engine.scan_raw_messages(1, None, None, false, add).unwrap();
        format!("{found:?}")
    },
    |engine| format!("{:?}", engine.first_index(1)),
    |engine| format!("{:?}", engine.last_index(1)),
    |engine| format!("{:?}", engine.get_entry_with::<Raw, Raw>(1, 3)),
    |engine| format!("{:?}", engine.get_entry_with::<Raw, Raw>(1, 5)),
    |engine| fetch(engine, 1, 5),
    |engine| fetch(engine, 4, 6),
    |engine| format!("{:?}", engine.raft_groups()),
    |engine| format!("{:?}", engine.is_empty()),
];

fn fetch(engine: &Engine, begin: u64, end: u64) -> String {
    let mut found = Vec::new();
    let result = engine.fetch_entries_to_with::<Raw, Raw>(1, begin, end, None, &mut found);
    format!("{result:?} {found:?}")
}

fn with_one_region() -> (SimFs, Engine) {
    let (fs, engine) = create(1);
    let ops = [append(1..5, 1), put("vote", 1, 1), put("large", 1, 500)];
    model::write(&engine, &ops.map(|op| (1, op)), true).unwrap();
    (fs, engine)
}

/// Writes `op` with a sync, and holds that sync until `during` returns.
fn hold_sync<'scope, T>(
    scope: &'scope thread::Scope<'scope, '_>,
    (fs, engine): &'scope (SimFs, Engine),
    op: Op,
    during: impl FnOnce() -> T,
) -> T {
    let (held, is_held) = channel();
    let (resume, resumed) = channel::<()>();
    fs.on_step(move |_, step| {
        if step.call == Call::Sync {
            let _ = held.send(());
            let _ = resumed.recv();
        }
    });
    scope.spawn(move || model::write(engine, &[(1, op)], true).unwrap());
    is_held.recv().unwrap();
    let result = during();
    drop(resume);
    result
}

#[test]
fn no_read_returns_a_change_whose_sync_is_running() {
    let changes = [
        put("vote", 2, 1),
        put("large", 2, 500),
        Op::Delete("vote".into()),
        append(5..6, 1),
        append(3..4, 2),
        Op::Compact(4),
        Op::Clean,
    ];
    for op in changes {
        let subject = with_one_region();
        let engine = &subject.1;
        let before = READS.map(|read| read(engine));
        thread::scope(|scope| {
            let readers = hold_sync(scope, &subject, op.clone(), || {
                // This removes the groups of cleaned regions.
                scope.spawn(|| engine.purge_expired_files().unwrap());
                thread::sleep(Duration::from_millis(10));
                let readers = READS.map(|read| scope.spawn(move || read(engine)));
                thread::sleep(Duration::from_millis(30));
                readers.map(|reader| (reader.is_finished(), reader))
            });
            for (number, (is_early, reader)) in readers.into_iter().enumerate() {
                let found = reader.join().unwrap();
                assert!(!is_early || found == before[number], "read {number}, {op:?}: {found}");
            }
        });
        assert_ne!(READS.map(|read| read(engine)), before, "{op:?}");
    }
}

#[test]
fn earlier_entries_and_other_regions_are_read_during_a_sync() {
    let subject = with_one_region();
    let engine = &subject.1;
    model::write(engine, &[(2, put("vote", 1, 1))], false).unwrap();
    let before = fetch(engine, 1, 5);
    thread::scope(|scope| {
        hold_sync(scope, &subject, append(5..6, 1), || {
            assert_eq!(fetch(engine, 1, 5), before);
            assert_eq!(engine.get(2, b"vote"), Some(vec![1]));
        });
    });
}

#[test]
fn an_entry_is_not_read_between_its_write_and_its_sync() {
    // The log shows a batch in its regions in turn, so the last one lags longest.
    const LAST: u64 = 200;
    let fs = SimFs::new(1);
    let options = model::options().segment_size(8 << 20).create_if_missing(true);
    let engine = model::open_with(&fs, options, &Resolution::default()).unwrap();
    let [written, synced] = [(); 2].map(|()| Arc::new(AtomicU8::new(0)));
    let write = |version| {
        written.store(version, Ordering::SeqCst);
        let ops: Vec<_> = (0..=LAST).map(|id| (id, Op::Append(vec![(1, vec![version])]))).collect();
        model::write(&engine, &ops, true).unwrap();
    };
    write(0);
    let counters = [&written, &synced].map(Arc::clone);
    fs.on_step(move |_, step| {
        if step.call == Call::Sync {
            counters[1].store(counters[0].load(Ordering::SeqCst), Ordering::SeqCst);
        }
    });
    thread::scope(|scope| {
        let writer = scope.spawn(|| (1..50).for_each(write));
        while !writer.is_finished() {
            let (_, payload) = engine.get_entry_with::<Raw, Raw>(LAST, 1).unwrap().unwrap();
            assert!(payload[0] <= synced.load(Ordering::SeqCst));
        }
    });
}

#[test]
fn a_reader_that_has_seen_one_change_of_a_batch_sees_all_in_that_region() {
    // The companions of a batch are updated in turn, so the last one lags longest.
    const LAST: u64 = 100;
    let options = model::options().segment_size(8 << 20).create_if_missing(true);
    let engine = model::open_with(&SimFs::new(1), options, &Resolution::default()).unwrap();
    let write = |version: u8| {
        let index = u64::from(version);
        // The value moves between the head and the companion.
        let len = [10, 300, 300][usize::from(version % 3)];
        let ready = |id| [(id, append(index..index + 1, 1)), (id, put("a", version, len))];
        model::write(&engine, &(0..=LAST).flat_map(ready).collect::<Vec<_>>(), false).unwrap();
    };
    write(1);
    thread::scope(|scope| {
        let writer = scope.spawn(|| (2..100).for_each(write));
        while !writer.is_finished() {
            let before = engine.last_index(LAST).unwrap();
            let version = engine.get(LAST, b"a").unwrap()[0].into();
            assert!((before..=engine.last_index(LAST).unwrap()).contains(&version));
        }
    });
}

#[test]
fn a_batch_whose_sync_has_failed_is_never_read() {
    let (fs, engine) = with_one_region();
    fs.inject(Fault::from_then_on(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    model::write(&engine, &[(1, put("vote", 2, 1)), (1, append(5..6, 1))], true).unwrap_err();
    assert!(matches!(engine.get_entry_with::<Raw, Raw>(1, 5), Err(Error::Io(_))));
    assert!(matches!(
        engine.scan_raw_messages(1, None, None, false, |_, _| true),
        Err(Error::Io(_))
    ));
    assert!(catch_unwind(AssertUnwindSafe(|| engine.get(1, b"vote"))).is_err());
    assert!(engine.get_entry_with::<Raw, Raw>(1, 4).unwrap().is_some());
}
