//! Builds healthy and damaged log directories on the simulated disk.

use std::{fs, io::Write, path::Path, sync::Arc};

use hardlog::{
    Entry, EntryId, Groups, HardState, Log, Options,
    fs::{Dir, sim::SimFs},
    inspect,
    internal::{
        self,
        layout::{index_name, segment_name, snapshot_name},
    },
};

pub(crate) fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).reuse_files(2)
}

/// Entries of the form `set key-7 …`, padded to about 300 bytes so that small segments fill
/// quickly.
pub(crate) fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    range.map(|i| Entry::new(i, term, payload(i))).collect()
}

fn payload(index: u64) -> String {
    format!("set key-{index} {:.<280}", format!("value of entry {index} "))
}

/// A cleanly closed log with a snapshot at index 100, entries 101..=600 and commit index 590.
pub(crate) fn healthy() -> SimFs {
    written(7)
}

/// Builds the log of [`healthy`]. The seed determines its log id and salts.
fn written(seed: u64) -> SimFs {
    let disk = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).expect("create the log");
    log.save_hard_state(HardState { term: 5, vote: Some(1), commit: 0 })
        .expect("save the hard state");
    for at in (1..601).step_by(10) {
        log.append(&entries(at..at + 10, 5 + at / 300)).expect("append the entries");
        log.sync().expect("sync the log");
        if at == 191 {
            let mut snapshot =
                log.snapshots().begin(EntryId::new(100, 5), b"").expect("begin the snapshot");
            snapshot.write_all(&[42; 10_000]).expect("write the bytes");
            let mark = snapshot.commit().expect("commit the snapshot");
            log.mark_snapshot(mark).expect("mark the snapshot");
            log.trim_prefix(101).expect("trim the log");
            log.sync().expect("sync the log");
        }
    }
    log.save_hard_state(HardState { term: 7, vote: Some(1), commit: 590 })
        .expect("save the hard state");
    log.reclaim().expect("reclaim space");
    log.close().expect("close cleanly");
    disk
}

/// The segments of a log, oldest first.
pub(crate) fn segments(disk: &SimFs) -> Vec<u64> {
    inspect::list_files(disk).expect("list the log's files").segments.into_keys().collect()
}

/// Returns the offset of an entry's payload in a segment.
fn place(disk: &SimFs, id: u64, index: u64) -> u64 {
    let bytes = disk.read_file(Dir::Root, &segment_name(id)).expect("the file exists");
    let needle = payload(index);
    let at = bytes.windows(needle.len()).position(|window| window == needle.as_bytes());
    at.expect("the segment holds the entry") as u64
}

/// Returns the second segment and an index in the middle of it.
fn middle(disk: &SimFs) -> (u64, u64) {
    let report =
        inspect::verify(disk, inspect::VerifyOptions::new(), &mut |_| {}).expect("verify the log");
    let segment = &report.segments[1];
    let (first, last) = segment
        .contents
        .expect("the segment was read in full")
        .indexes
        .expect("the segment has entries");
    (segment.id, first.midpoint(last))
}

/// A committed entry has a flipped bit in its payload.
pub(crate) fn bad_payload() -> SimFs {
    let disk = healthy();
    let (id, index) = middle(&disk);
    disk.flip_bit(Dir::Root, &segment_name(id), place(&disk, id, index) + 9, 2);
    disk
}

/// Two obsolete payloads are damaged: one of a trimmed entry and one of a truncated entry.
pub(crate) fn obsolete_damage() -> SimFs {
    let disk = healthy();
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options()).expect("open the log");
    log.trim_tail(595).expect("truncate the log");
    log.append(&entries(595..597, 7)).expect("append the entries");
    log.close().expect("close cleanly");
    for (at, index) in [(0, 50), (4, 598)] {
        let id = segments(&disk)[at];
        disk.flip_bit(Dir::Root, &segment_name(id), place(&disk, id, index) + 9, 2);
    }
    disk
}

/// A segment was replaced by the segment with the same name from another log.
pub(crate) fn foreign() -> SimFs {
    let disk = healthy();
    let name = segment_name(segments(&disk)[1]);
    let other = written(8).read_file(Dir::Root, &name).expect("both logs have this segment");
    disk.write_file(Dir::Root, &name, &other);
    disk
}

/// A sealed segment is shorter than the length recorded in its successor.
pub(crate) fn short() -> SimFs {
    let disk = healthy();
    disk.truncate_file(Dir::Root, &segment_name(segments(&disk)[1]), 30_000);
    disk
}

/// A batch header has a flipped bit.
pub(crate) fn bad_header() -> SimFs {
    let disk = healthy();
    let (id, index) = middle(&disk);
    // Each batch has ten entries, and its first index ends in 1. The payloads follow a 40-byte
    // batch header, a 16-byte section header, 32 bytes of section fields and 8 bytes per entry.
    let first = index / 10 * 10 + 1;
    let head = place(&disk, id, first) - (40 + 16 + 32 + 10 * 8);
    disk.flip_bit(Dir::Root, &segment_name(id), head + 17, 0);
    disk
}

/// The last batch was torn by a power cut.
pub(crate) fn torn() -> SimFs {
    let disk = healthy();
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options()).expect("open the log");
    log.append(&entries(601..611, 7)).expect("append the entries");
    log.sync().expect("sync the log");
    log.append(&entries(611..621, 7)).expect("append the entries");
    let disk = disk.kill_image();
    let last = *segments(&disk).last().expect("the list is not empty");
    let at = place(&disk, last, 615);
    disk.zero(Dir::Root, &segment_name(last), at / 512 * 512..at / 512 * 512 + 1024);
    disk
}

/// A segment was deleted.
pub(crate) fn gap() -> SimFs {
    let disk = healthy();
    disk.remove_file(Dir::Root, &segment_name(segments(&disk)[1]));
    disk
}

/// The marked snapshot was deleted.
pub(crate) fn missing_snapshot() -> SimFs {
    let disk = healthy();
    disk.remove_file(Dir::Snapshots, &snapshot_name(100, 5));
    disk
}

/// The snapshot has a flipped bit.
pub(crate) fn bad_snapshot() -> SimFs {
    let disk = healthy();
    disk.flip_bit(Dir::Snapshots, &snapshot_name(100, 5), 5000, 1);
    disk
}

/// The snapshot was truncated.
pub(crate) fn short_snapshot() -> SimFs {
    let disk = healthy();
    disk.truncate_file(Dir::Snapshots, &snapshot_name(100, 5), 9000);
    disk
}

/// One index file is damaged and another is missing.
pub(crate) fn bad_index() -> SimFs {
    let disk = healthy();
    let ids = segments(&disk);
    disk.flip_bit(Dir::Root, &index_name(ids[0]), 50, 1);
    disk.remove_file(Dir::Root, &index_name(ids[1]));
    disk
}

/// The directory contains unrelated files.
pub(crate) fn cluttered() -> SimFs {
    let disk = healthy();
    disk.write_file(Dir::Root, "notes.txt", b"remember the milk");
    disk.write_file(Dir::Root, "1.wal", b"not a segment's name");
    disk
}

/// The last segment has a newer format version.
pub(crate) fn newer() -> SimFs {
    let disk = healthy();
    let name = segment_name(*segments(&disk).last().expect("the list is not empty"));
    let mut bytes = disk.read_file(Dir::Root, &name).expect("the file exists");
    for at in [0, 4096] {
        bytes[at + 8] = 2;
        let crc = crc32fast::hash(&bytes[at..at + 128]);
        bytes[at + 128..at + 132].copy_from_slice(&crc.to_le_bytes());
    }
    disk.write_file(Dir::Root, &name, &bytes);
    disk
}

/// A replica with the same payloads as [`healthy`]. `terms` lists (term, last index) pairs.
pub(crate) fn replica(seed: u64, terms: &[(u64, u64)], commit: u64) -> SimFs {
    replica_of(seed, terms, commit, payload)
}

fn replica_of(
    seed: u64,
    terms: &[(u64, u64)],
    commit: u64,
    bytes: impl Fn(u64) -> String,
) -> SimFs {
    let disk = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).expect("create the log");
    let mut next = 1;
    for &(term, last) in terms {
        let run: Vec<Entry> = (next..=last).map(|i| Entry::new(i, term, bytes(i))).collect();
        log.append(&run).expect("append the entries");
        next = last + 1;
    }
    let term = terms.last().map_or(1, |(term, _)| *term);
    log.save_hard_state(HardState { term, vote: Some(1), commit }).expect("save the hard state");
    log.close().expect("close cleanly");
    disk
}

/// Three replicas after an election: one is current, one lags, and one has an uncommitted tail from
/// an older term.
pub(crate) fn cluster() -> [SimFs; 3] {
    [
        replica(21, &[(1, 40), (2, 70), (4, 120)], 118),
        replica(22, &[(1, 40), (2, 70), (4, 95)], 95),
        replica(23, &[(1, 40), (2, 70), (3, 80)], 70),
    ]
}

/// A replica of [`cluster`] with a different payload for entry 55.
pub(crate) fn forged() -> SimFs {
    let forge = |i| if i == 55 { "set key-55 forged".to_owned() } else { payload(i) };
    replica_of(24, &[(1, 40), (2, 70), (4, 110)], 105, forge)
}

/// Groups 7, 12 and 40 in one directory. Group 12 has a snapshot, and group 40 wrote only at the
/// start.
pub(crate) fn many() -> SimFs {
    let disk = SimFs::new(31);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).expect("create the store");
    let mut logs = groups.add_all([7, 12, 40]).expect("add the groups");
    logs[2].append(&entries(1..21, 3)).expect("append the entries");
    for at in (1..301).step_by(10) {
        let vote = HardState { term: 5, vote: Some(2), commit: at };
        for log in &mut logs[..2] {
            log.append(&entries(at..at + 10, 5)).expect("append the entries");
            log.save_hard_state(vote).expect("save the hard state");
        }
        logs[1].sync().expect("sync the log");
    }
    let mut snapshot =
        logs[1].snapshots().begin(EntryId::new(200, 5), b"").expect("begin the snapshot");
    snapshot.write_all(&[42; 10_000]).expect("write the bytes");
    let mark = snapshot.commit().expect("commit the snapshot");
    logs[1].mark_snapshot(mark).expect("mark the snapshot");
    logs[1].trim_prefix(201).expect("trim the log");
    drop(logs);
    groups.close().expect("close cleanly");
    disk
}

/// Like [`many`], but a payload and the marked snapshot of group 12 are damaged.
pub(crate) fn many_damaged() -> SimFs {
    let disk = many();
    let needle = payload(250);
    let mut places = disk.names(Dir::Root).into_iter().filter_map(|name| {
        let bytes = disk.read_file(Dir::Root, &name)?;
        let at = bytes.windows(needle.len()).rposition(|window| window == needle.as_bytes())?;
        Some((name, at as u64))
    });
    // Groups 7 and 12 have the same payloads, and group 12 wrote last.
    let (name, at) = places.next_back().expect("the payload is in a segment");
    disk.flip_bit(Dir::Root, &name, at + 30, 1);
    let snapshot = disk.names(Dir::Snapshots).pop().expect("the directory has a snapshot");
    disk.flip_bit(Dir::Snapshots, &snapshot, 5000, 1);
    disk
}

/// Like [`many`], but an open has found a damaged batch of group 7 and marked the group corrupt.
pub(crate) fn many_corrupt() -> SimFs {
    let disk = many();
    let mut last = None;
    let mut options_of = internal::DumpOptions::default();
    options_of.group = Some(7);
    internal::dump(&disk, &options_of, &mut |row| {
        if let internal::DumpRow::Entry(entry) = row {
            last = Some((entry.segment, entry.offset));
        }
        std::ops::ControlFlow::Continue(())
    })
    .expect("dump the log");
    let (segment, offset) = last.expect("the list is not empty");
    disk.flip_bit(Dir::Root, &segment_name(segment), offset + 9, 1);
    let (groups, _) = Groups::open_on(Arc::new(disk.clone()), options()).expect("open the store");
    groups.close().expect("close cleanly");
    disk
}

/// Writes the files of the simulated disk to the real directory `root`.
pub(crate) fn write_to(disk: &SimFs, root: &Path) {
    for dir in Dir::ALL {
        let path = root.join(dir.name());
        fs::create_dir_all(&path).expect("create the directory");
        for name in disk.names(dir) {
            if let Some(bytes) = disk.read_file(dir, &name) {
                fs::write(path.join(name), bytes).expect("write the file");
            }
        }
    }
}
