//! `LiveEntries` must not yield an entry that an unreadable batch has replaced.

use std::ops::ControlFlow;

use super::*;
use crate::Groups;

/// What happens to the batch that replaces entries.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    Header,
    HeaderAndIndex,
    Segment,
    /// Its segment and all newer ones are deleted.
    NewestSegments,
}

/// Writes a log whose entries 6 to 10 are replaced. Returns the location of that batch.
fn replaced(fs: &SimFs, key: Option<u64>, rotates: bool) -> (u64, u64) {
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    log.save_vote(1, 1).unwrap();
    log.append(&entries(1..11, 1)).unwrap();
    log.save_commit(5).unwrap();
    if rotates {
        log.rotate_now().unwrap();
    }
    log.save_vote(2, 2).unwrap();
    let segment = log.wal().writer().stream.active().id();
    let offset = log.wal().writer().stream.offsets().end();
    let batch = log.reconcile(entries(6..11, 2));
    log.write(&batch).unwrap();
    log.append(&entries(11..16, 2)).unwrap();
    log.save_commit(15).unwrap();
    log.rotate_now().unwrap();
    log.append(&entries(16..21, 2)).unwrap();
    drop(log);
    groups.close().unwrap();
    (segment, offset)
}

fn readable(fs: &SimFs, key: Option<u64>) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    let mut collect = |item: LiveItem<'_>| {
        if let LiveItem::Entry(entry) = item {
            found.push((entry.id.index, entry.id.term));
        }
        ControlFlow::Continue(())
    };
    LiveEntries::of_group(fs, key).unwrap().entries(fs, 0..=u64::MAX, &mut collect).unwrap();
    found
}

#[test]
fn entries_that_a_lost_batch_replaced_are_missing() {
    use Damage::*;
    let cases = [(Header, false), (HeaderAndIndex, false), (Header, true), (HeaderAndIndex, true)];
    for (damage, rotates) in cases.into_iter().chain([(Segment, true), (NewestSegments, true)]) {
        for key in [None, Some(7)] {
            let fs = SimFs::new(1);
            let (segment, offset) = replaced(&fs, key, rotates);
            match damage {
                Header | HeaderAndIndex => {
                    fs.flip_bit(Dir::Root, &segment_name(segment), offset + 20, 3);
                }
                Segment | NewestSegments => fs.remove_file(Dir::Root, &segment_name(segment)),
            }
            if damage != Header {
                fs.remove_file(Dir::Root, &index_name(segment));
            }
            if damage == NewestSegments {
                fs.remove_file(Dir::Root, &segment_name(segment + 1));
            }
            let later = match damage {
                Header | HeaderAndIndex => 11..21,
                Segment => 16..21,
                NewestSegments => 0..0,
            };
            let wanted: Vec<_> = (1..6).map(|i| (i, 1)).chain(later.map(|i| (i, 2))).collect();
            assert_eq!(readable(&fs, key), wanted, "{damage:?} {rotates} {key:?}");
        }
    }
}
