//! Batches that replace their own entries. Without terms, the replaced ones have the same ids.

use std::ops::{ControlFlow, Range};

use super::{
    losses::{open, repair},
    *,
};
use crate::{Batch, Entry, Groups, inspect::LiveEntries, internal::LogItem};

const KEY: u64 = 7;
const INDEX_END: Index = 5;

/// The indexes of one append, and whether it starts a batch.
type Append = (Range<Index>, bool);

/// All sequences of three appends that follow entry 1. The first two share a batch.
fn histories() -> Vec<Vec<Append>> {
    let mut histories = vec![vec![(1..2, true)]];
    for position in 0..3 {
        let continued = |history: &Vec<Append>| {
            let next = history[position].0.end;
            let ranges =
                (2..=next).flat_map(|first| (first + 1..=INDEX_END).map(move |it| first..it));
            let with = |range| [&history[..], &[(range, position != 1)]].concat();
            ranges.map(with).collect::<Vec<_>>()
        };
        histories = histories.iter().flat_map(continued).collect();
    }
    histories
}

fn payload(position: usize, index: Index) -> String {
    format!("append {position} of entry {index}")
}

/// Returns a closed directory with `history`, and the payloads of its live entries.
fn node(history: &[Append], key: Option<u64>) -> (SimFs, Vec<Vec<u8>>) {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    let mut batch = Batch::new();
    let mut live = Vec::new();
    for (position, (indexes, starts_batch)) in history.iter().enumerate() {
        if *starts_batch {
            log.write(&std::mem::take(&mut batch)).unwrap();
        }
        let kept = usize::try_from(indexes.start - 1).unwrap();
        if kept < live.len() {
            live.truncate(kept);
            batch.trim_tail(indexes.start);
        }
        batch.append(indexes.clone().map(|index| Entry::new(index, 0, payload(position, index))));
        live.extend(indexes.clone().map(|index| payload(position, index).into_bytes()));
    }
    log.write(&batch).unwrap();
    drop(log);
    groups.close().unwrap();
    (fs, live)
}

fn payloads(log: &Log) -> Vec<Vec<u8>> {
    log.entries(1..INDEX_END, u64::MAX).map(|entry| entry.unwrap().payload.to_vec()).collect()
}

#[test]
fn an_export_and_a_recovery_return_no_replaced_entry() {
    for history in histories() {
        let (fs, live) = node(&history, Some(KEY));
        let view = LiveEntries::with_keys(&fs, None, &[]).unwrap();
        let groups: Vec<_> = view.report().added().collect();
        let mut exported = Vec::new();
        let mut each = |item: LogItem<'_>| {
            if let LogItem::Entry(_, payload) = item {
                exported.push(payload.to_vec());
            }
            ControlFlow::Continue(())
        };
        view.all_logs(&fs).unwrap().in_order(&groups, None).next_log(&mut each).unwrap();
        assert_eq!(exported, live, "{history:?}");

        let copy = SimFs::new(2);
        let shared: Arc<dyn Fs> = Arc::new(copy.clone());
        RepairOptions::default().for_group(Some(KEY)).recover(&fs, &shared, &options()).unwrap();
        assert_eq!(payloads(&open(&copy, None)), live, "{history:?}");
    }
}

#[test]
fn a_repair_of_any_payload_keeps_the_live_entries() {
    let histories = histories();
    let cases = histories.iter().flat_map(|it| [(it, None), (it, Some(KEY))]);
    for (history, key) in cases.step_by(hardlog_effort::budget(7, 1)) {
        let (replica, live) = node(history, key);
        let file = replica.names(Dir::Root).into_iter().rfind(|it| it.ends_with(".wal")).unwrap();
        let bytes = replica.read_file(Dir::Root, &file).unwrap();
        for (position, (indexes, _)) in history.iter().enumerate().take(2) {
            let damaged = payload(position, indexes.start);
            let offset = bytes.windows(damaged.len()).position(|it| it == damaged.as_bytes());
            let fs = replica.kill_image();
            fs.flip_bit(Dir::Root, &file, offset.unwrap() as u64, 1);
            let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
            repair(&fs, request.for_group(key));
            assert_eq!(payloads(&open(&fs, key)), live, "{history:?} in {key:?}, {damaged}");
        }
    }
}
