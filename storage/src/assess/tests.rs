//! The depths of an assessment must agree with each other, and with the log that an open serves.

use std::{ops::ControlFlow, sync::Arc};

use hardlog_effort::{budget, payloads::Payloads};

use super::{
    ledger::{EntryRange, Ledger},
    *,
};
use crate::{
    Batch, Entry, Groups, Log, Options,
    directory::list_files,
    fs::{
        Dir,
        sim::{Rng, SimFs},
    },
    inspect::{LiveEntries, LiveItem},
};

/// The key and the entries of a log.
type ExpectedLog = (Option<u64>, Vec<Entry>);

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

fn assess(fs: &SimFs, change: impl FnOnce(&mut Request<'_>)) -> Assessment {
    let inventory = list_files(fs).expect("list the files");
    let codec = Codec::default();
    let mut request = Request::new(fs, &inventory, &codec, Depth::Entries);
    change(&mut request);
    request.run()
}

/// Makes a random change. Terms change rarely, so a replaced entry often has the id of the old one.
fn change(log: &mut Log, payloads: &Payloads, rng: &mut Rng, round: u64) {
    let first = log.first_log_index();
    let next = log.next_log_index();
    let inside = first + rng.next_u64() % (next - first + 1);
    let entries = |from: u64, count: u64| {
        let payload = |index: u64| payloads.distinct(round << 32 | from << 16 | index, 204);
        let entry = |index| Entry::new(index, 1 + round / 150, payload(index));
        (from..from + count).map(entry).collect::<Vec<_>>()
    };
    let mut batch = Batch::new();
    match rng.below(40) {
        0 | 1 => batch.trim_tail(inside.max(next.saturating_sub(9))),
        2 => batch.trim_prefix(inside),
        3 => batch.append(entries(next, 3)).trim_tail(next + 1).append(entries(next + 1, 1)),
        4 if round.is_multiple_of(4) => batch.reset(1 + rng.next_u64() % (next + 20), None),
        5 if round.is_multiple_of(4) => batch.trim_prefix(next + 5),
        _ => batch.append(entries(next, 1 + round % 3)),
    };
    log.write(&batch).expect("write the batch");
}

/// Returns a closed directory after random changes, and the entries of each log.
fn history(seed: u64) -> (SimFs, Vec<ExpectedLog>) {
    let fs = SimFs::new(seed);
    let mut rng = Rng::new(seed);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).expect("create the directory");
    let mut logs = vec![(None, groups.default_log().expect("open the default log"))];
    for round in 0..400 {
        // A third of the directories stay single logs, and the others begin as one.
        if !seed.is_multiple_of(3) && [60, 61, 200].contains(&round) {
            logs.push((Some(round), groups.add(round).expect("add a group")));
        }
        let at = rng.below(logs.len());
        change(&mut logs[at].1, &Payloads::colliding(seed), &mut rng, round);
        match rng.below(50) {
            0 if logs.len() > 1 => groups.carry_now().expect("rewrite the live entries"),
            1 => logs[0].1.reclaim().expect("reclaim space"),
            _ => {}
        }
    }
    let entries = |(key, log): (Option<u64>, Log)| {
        let indexes = log.first_log_index()..log.next_log_index();
        (key, indexes.map(|index| log.at(index).expect("read the entry")).collect())
    };
    let expected = logs.into_iter().map(entries).collect();
    groups.close().expect("close cleanly");
    (fs, expected)
}

/// Returns the id and the segment of each entry.
fn located(ledger: &Ledger) -> Vec<(Option<EntryId>, SegmentId)> {
    let entries = |range: EntryRange| {
        (range.first..=range.last).map(move |index| (range.status.id(index), range.home.segment))
    };
    ledger.certain_ranges(0).flat_map(entries).collect()
}

fn live_entries(fs: &SimFs, key: Option<u64>) -> Vec<Entry> {
    let mut found = Vec::new();
    let view = LiveEntries::of_group(fs, key).expect("create the view");
    let read = view.entries(fs, 0..=u64::MAX, &mut |item| {
        let LiveItem::Entry(entry) = item else { panic!("{key:?}: {item:?}") };
        found.push(Entry { id: entry.id, payload: entry.payload.to_vec().into() });
        ControlFlow::Continue(())
    });
    read.map(|()| found).expect("read the entries")
}

#[test]
fn every_depth_finds_the_entries_of_an_undamaged_log() {
    for seed in 0..budget(9, 120) {
        let (fs, expected) = history(seed);
        // The second round has some segments with an index file, and some without.
        for is_mixed in [false, true] {
            let indexes = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".idx"));
            for name in indexes.filter(|_| is_mixed).step_by(2) {
                fs.remove_file(Dir::Root, &name);
            }
            let full = assess(&fs, |_| {});
            let quick = assess(&fs, |request| request.depth = Depth::Quick);
            let parallel = assess(&fs, |request| request.threads = 3);
            for store in [&full, &quick, &parallel] {
                assert!(store.defects.is_empty(), "seed {seed}: {:#?}", store.defects);
                assert_eq!(store.logs.len(), expected.len(), "seed {seed}");
                for (log, (key, entries)) in store.logs.values().zip(&expected) {
                    let found = located(&log.ledger);
                    assert_eq!(found, located(&full.logs[&log.number].ledger), "seed {seed}");
                    let ids = found.iter().map(|(id, _)| *id);
                    assert!(ids.eq(entries.iter().map(|it| Some(it.id))), "seed {seed}, {key:?}");
                }
            }
            for (key, entries) in &expected {
                assert_eq!(&live_entries(&fs, *key), entries, "seed {seed}, {key:?}");
            }
        }
    }
}

#[test]
fn a_summary_does_not_grow_with_the_number_of_term_changes() {
    const COUNT: u64 = 20_000;
    let fs = SimFs::new(1);
    let options = options().segment_size(256 << 10);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).expect("create the log");
    for first in (1..=COUNT).step_by(100) {
        let entries: Vec<_> = (first..first + 100).map(|it| Entry::new(it, it, "abc")).collect();
        log.append(&entries).expect("append the entries");
    }
    log.close().expect("close cleanly");
    for depth in [Depth::Quick, Depth::Entries] {
        let store = assess(&fs, |request| {
            request.depth = depth;
            request.is_summary = true;
        });
        let ledger = &store.group0().ledger;
        assert!(ledger.ranges.len() < 5000, "{} ranges", ledger.ranges.len());
        assert_eq!(ledger.state.last, Some(EntryId::new(COUNT, COUNT)));
        assert_eq!(ledger.first_unusable(), COUNT + 1);
        assert_eq!(ledger.ranges.iter().map(EntryRange::bytes).sum::<u64>(), 3 * COUNT);
    }
}
