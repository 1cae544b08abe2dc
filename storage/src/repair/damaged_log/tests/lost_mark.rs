//! Damage that destroys a snapshot mark, but not the trim that followed it.

use super::*;

const OLDER: Index = 2;
const NEWER: Index = 6;

/// Returns a log that is trimmed up to the snapshot of `NEWER`, and the offset of that mark.
fn trimmed_after(seed: u64, snapshots: &[Index]) -> (SimFs, u64) {
    let fs = SimFs::new(seed);
    let options = options().segment_size(1 << 20);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.save_vote(1, 1).unwrap();
    log.append(&(1..=8).map(entry).collect::<Vec<_>>()).unwrap();
    log.save_commit(8).unwrap();
    let mut offset = 0;
    for &index in snapshots {
        let mark = log.snapshots().begin(entry(index).id, b"").unwrap().commit().unwrap();
        offset = log.wal().writer().stream.offsets().end();
        log.mark_snapshot(mark).unwrap();
    }
    log.trim_prefix(NEWER).unwrap();
    log.append(&[entry(9)]).unwrap();
    log.close().unwrap();
    (fs, offset)
}

#[test]
fn a_repaired_log_has_a_snapshot_that_covers_its_trimmed_entries() {
    let peer = open(&trimmed_after(7, &[NEWER]).0);
    let cases = [(&[OLDER, NEWER][..], true), (&[OLDER, NEWER], false), (&[NEWER], true)];
    for (snapshots, has_file) in cases {
        let (fs, offset) = trimmed_after(1, snapshots);
        fs.flip_bit(Dir::Root, &segments(&fs)[0], offset + 20, 1);
        if !has_file {
            fs.remove_file(Dir::Snapshots, &crate::layout::snapshot_name(NEWER, 1));
        }
        let mut damaged_log = damaged_log(&fs, &SimFs::new(2));
        let wants_snapshot = matches!(damaged_log.missing(), Some(MissingData::Snapshot { .. }));
        assert_eq!(wants_snapshot, !has_file, "{snapshots:?}");
        if wants_snapshot {
            transfer_snapshot(&mut damaged_log, &peer);
        }
        while let Some(want) = damaged_log.missing() {
            damaged_log.stage(&fetch(&peer.reader(), want, 9)).unwrap();
        }
        let (log, _) = damaged_log.repair(&[]).unwrap();
        let marked = log.snapshot_mark().map(|mark| mark.id);
        assert_eq!(marked, Some(entry(NEWER).id), "{snapshots:?}, {has_file}");
    }
}
