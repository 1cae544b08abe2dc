//! Rewriting and deleting segments with many groups, also on a full disk.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{BATCH_GROUPS_MAX, Progress, RewriteBatch, TRIES, has_live_entries};
use crate::{
    entry::Entry,
    error::{Error, Result},
    fs::{
        Dir, Fs,
        sim::{Call, SimFs},
    },
    layout::segment_name,
    log::{Log, groups::Groups},
    options::Options,
    write::reclaim::Pacer,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn create_two_groups() -> (Arc<SimFs>, Groups, [Log; 2]) {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).unwrap();
    let logs = groups.add_all([1, 2]).unwrap().try_into().unwrap();
    (fs, groups, logs)
}

fn append(log: &mut Log, count: usize, len: usize) {
    log.append_commands(1, vec![vec![7; len]; count]).unwrap();
}

/// Appends and trims until the given number of segments has been created, without reclaiming.
fn churn(log: &mut Log, files: u64) {
    let until = log.incarnation() + files;
    while log.incarnation() < until {
        append(log, 1, 4000);
        log.trim_prefix(log.next_log_index()).unwrap();
    }
}

fn segments(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn a_segment_whose_entries_were_rewritten_or_dropped_is_not_retained() {
    let (fs, groups, [mut a, mut b]) = create_two_groups();
    append(&mut a, 5, 10);
    append(&mut b, 40, 1000);
    let old = a.incarnation();
    a.rotate_now().unwrap();
    // One rewrite batch takes only a part of the segment's entries.
    assert!(groups.engine.wal().reclaimer().rewrite_readable(old).unwrap() > 0);
    let oldest = |groups: &Groups, at: usize| groups.list()[at].oldest;
    assert_eq!(oldest(&groups, 0), None, "all are in the active segment");
    a.rotate_now().unwrap();
    let (reopened, report) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert!(report.is_clean() && oldest(&reopened, 0) > Some(old), "{report}");
    // Truncate the entries that were not rewritten.
    let (_, groups, [_, mut b]) = create_two_groups();
    append(&mut b, 60, 800);
    let old = b.incarnation();
    b.rotate_now().unwrap();
    b.trim_tail(60).unwrap();
    while oldest(&groups, 1) == Some(old) {
        assert!(
            groups.engine.wal().reclaimer().rewrite_readable(old).unwrap() > 0,
            "no entry is live there"
        );
    }
}

#[test]
fn the_trimmed_part_of_a_rewritten_run_retains_no_segment() {
    let (_, groups, [mut a, _]) = create_two_groups();
    append(&mut a, 9, 10);
    let rewrite = |a: &mut Log| {
        let old = a.incarnation();
        a.rotate_now().unwrap();
        assert!(groups.engine.wal().reclaimer().rewrite_readable(old).unwrap() > 0);
        assert_eq!(groups.list()[0].oldest, None, "all are in the active segment");
    };
    rewrite(&mut a);
    a.trim_prefix(5).unwrap();
    rewrite(&mut a);
}

#[test]
fn an_entry_that_stays_unreadable_is_rewritten_without_its_payload() {
    let (fs, groups, [mut late, mut busy]) = create_two_groups();
    append(&mut late, 1, 99);
    late.append_commands(1, ["bad"]).unwrap();
    append(&mut late, 1, 99);
    let old = late.incarnation();
    churn(&mut busy, 9);
    busy.sync().unwrap();
    let name = segment_name(old);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(3).position(|bytes| bytes == b"bad").unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    groups.engine.wal().clear_caches();
    for _ in 1..TRIES {
        busy.reclaim().unwrap();
        assert_eq!(groups.list()[0].oldest, Some(old), "it may be read again");
    }
    busy.reclaim().unwrap();
    assert_eq!(segments(&fs), 2);
    assert!(fs.names(Dir::Quarantine).contains(&name));
    let check = |late: &Log| {
        assert!(late.at(1).is_ok() && late.at(3).is_ok());
        assert!(matches!(late.at(2), Err(Error::Faulty { .. } | Error::Corrupt(_))));
        assert_eq!(late.faulty_entries().len(), 1);
    };
    check(&late);
    late.refill(&Entry::new(2, 1, "bad")).unwrap();
    assert_eq!(late.at(2).unwrap().payload, "bad");
}

#[test]
fn a_hold_defers_the_deletion_of_files() {
    let (fs, groups, [_, mut busy]) = create_two_groups();
    let hold = groups.hold();
    churn(&mut busy, 5);
    busy.reclaim().unwrap();
    assert!(segments(&fs) >= 7);
    drop(hold);
    busy.trim_prefix(busy.next_log_index()).unwrap();
    churn(&mut busy, 1);
    busy.reclaim().unwrap();
    assert_eq!(segments(&fs), 2);
}

#[test]
fn many_groups_can_vote_trim_and_be_removed_after_restarts_on_a_full_disk() {
    let options = || options().segment_size(512 << 10);
    let fs = Arc::new(SimFs::new(1));
    let open = || Groups::open_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).map(|found| found.0);
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).unwrap();
    drop(groups.add_all(0..600).unwrap());
    let mut busy = groups.get(7).unwrap();
    append(&mut busy, 400, 4000);
    fs.set_capacity(Some(fs.used()));
    let fill = |log: &mut Log| -> Result<()> {
        loop {
            log.append_commands(1, [vec![7; 4000]])?;
        }
    };
    assert!(matches!(fill(&mut busy), Err(Error::Full { .. })));
    drop((busy, groups));
    for term in 2..8 {
        let groups = open().unwrap();
        let mut log = groups.get(term).unwrap();
        log.save_vote(term, 1).unwrap();
        log.sync().unwrap();
        drop(log);
        groups.remove(100 + term).unwrap();
        let mut busy = groups.get(7).unwrap();
        assert!(matches!(fill(&mut busy), Err(Error::Full { .. })));
    }
    let groups = open().unwrap();
    let mut busy = groups.get(7).unwrap();
    busy.trim_prefix(busy.next_log_index()).unwrap();
    busy.reclaim().unwrap();
    append(&mut busy, 20, 4000);
    busy.sync().unwrap();
    assert_eq!(groups.get(3).unwrap().hard_state().term, 3);
    assert_eq!(groups.list().len(), 594);
}

#[test]
fn no_state_outgrows_its_limit() {
    let (_, groups, [mut log, _]) = create_two_groups();
    // Simulates the State of more than a million groups.
    let grow =
        |len| groups.engine.wal().with_space(|it, stream| it.record_state_growth(stream, len));
    let others = (448 << 20) - 4000;
    grow(others);
    let refused =
        [groups.add_all(10..110).err(), log.save_meta(1, crate::Class::Promise, &[1; 4096]).err()];
    assert!(refused.iter().all(|it| matches!(it, Some(Error::Options { .. }))), "{refused:?}");
    grow(-others);
    assert_eq!(groups.list().len(), 2);
    log.save_vote(2, 1).unwrap();
    log.rotate_now().unwrap();
}

#[test]
fn segments_without_garbage_are_not_rewritten_however_little_of_them_is_live() {
    // Either an entry takes over half of a segment's room, or State takes much of the segment.
    for (slot_count, entry_len, count) in [(0, 25_000, 16), (3, 1000, 300)] {
        let (fs, _groups, [mut cold, mut busy]) = create_two_groups();
        for slot in 0..slot_count {
            cold.save_meta(slot, crate::Class::Promise, &[7; 4000]).unwrap();
        }
        (0..count).for_each(|_| append(&mut cold, 1, entry_len));
        busy.reclaim().unwrap();
        let active = busy.incarnation();
        append(&mut busy, 1, 10);
        busy.reclaim().unwrap();
        assert_eq!(busy.incarnation(), active, "entries of {entry_len} bytes were rewritten");
        let without_garbage = segments(&fs);
        churn(&mut busy, 40);
        busy.reclaim().unwrap();
        assert!(segments(&fs) <= 2 * without_garbage, "{} segments remain", segments(&fs));
    }
}

#[test]
fn a_batch_that_cannot_finish_a_group_visits_no_later_one() {
    let (_, groups, [mut a, mut b]) = create_two_groups();
    let wal = groups.engine.wal();
    // One entry leaves room in a batch, but not enough for a second one.
    append(&mut a, 3, 3000);
    append(&mut b, 1, 10);
    for origin in ["appended", "rewritten"] {
        let old = a.incarnation();
        a.rotate_now().unwrap();
        assert_eq!(Progress::new(wal, old).read(wal, 4096).len(), 1, "{origin} entries");
        assert!((0..10).any(|_| wal.reclaimer().rewrite_readable(old).unwrap() == 0));
        assert_eq!(a.entries(1..4, u64::MAX).map(Result::unwrap).count(), 3);
    }
}

#[test]
fn a_rewrite_uses_large_batches_only_if_it_has_fallen_behind() {
    for (garbage_count, batch_counts) in [(3, 40..=50), (10, 7..=10)] {
        let options = options().segment_size(1 << 20);
        let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let [mut cold, mut busy] = groups.add_all([1, 2]).unwrap().try_into().unwrap();
        append(&mut cold, 48, 10_000);
        let payload = bytes::Bytes::from(vec![7; 450_000]);
        for _ in 0..garbage_count {
            busy.append_commands(1, [payload.clone()]).unwrap();
            busy.rotate_now().unwrap();
        }
        busy.trim_prefix(busy.next_log_index()).unwrap();
        busy.reclaim().unwrap();
        let batch_count =
            cold.reader().published.version().index.row_locations(1, 49).unwrap().len();
        assert!(
            batch_counts.contains(&batch_count),
            "{batch_count} batches after {garbage_count} segments"
        );
        assert_eq!(cold.entries(1..49, u64::MAX).map(Result::unwrap).count(), 48);
    }
}

/// Seals the active segment and rewrites all of its entries. Returns the number of batches.
fn rewrite_active(groups: &Groups, log: &mut Log) -> usize {
    let segment = log.incarnation();
    log.rotate_now().unwrap();
    let rewrite = |_: &_| groups.engine.wal().reclaimer().rewrite_readable(segment).unwrap() > 0;
    (0..1000).take_while(rewrite).count()
}

#[test]
fn repeated_rewrites_do_not_split_the_runs_further() {
    let (_, groups, [mut a, mut b]) = create_two_groups();
    append(&mut a, 40, 100);
    append(&mut b, 200, 100);
    let runs = |log: &Log| {
        let version = log.reader().published.version();
        version.index.row_locations(1, log.next_log_index()).unwrap().len()
    };
    rewrite_active(&groups, &mut a);
    let first = runs(&b);
    // Each trim moves the boundaries of the batches.
    for _ in 0..12 {
        a.trim_prefix(a.first_log_index() + 3).unwrap();
        rewrite_active(&groups, &mut a);
    }
    assert!(runs(&b) <= first + 2, "{first} runs became {}", runs(&b));
    assert_eq!(b.entries(1..201, u64::MAX).map(Result::unwrap).count(), 200);
}

#[test]
fn a_group_that_is_removed_while_its_entries_are_rewritten_stays_removed() {
    let (fs, groups, [mut a, mut b]) = create_two_groups();
    append(&mut a, 3, 10);
    append(&mut b, 3, 10);
    let old = b.incarnation();
    b.rotate_now().unwrap();
    let wal = groups.engine.wal();
    let items = Progress::new(wal, old).read(wal, 4096);
    drop(a);
    groups.remove(1).unwrap();
    RewriteBatch::new(wal, items).unwrap().write(&wal.rotation, old).unwrap();
    append(&mut b, 1, 10);
    b.sync().unwrap();
    let check = |b: &Log| {
        let mut fs = fs.kill_image();
        for _ in 0..2 {
            let (reopened, report) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
            assert!(report.is_clean() && reopened.list().len() == 1, "{report}");
            assert_eq!(reopened.get(2).unwrap().at(2).unwrap(), b.at(2).unwrap());
            fs = fs.kill_image();
        }
    };
    check(&b);
    b.rotate_now().unwrap();
    check(&b);
    for name in fs.names(Dir::Root).iter().filter(|name| name.ends_with(".idx")) {
        fs.unlink(Dir::Root, name).unwrap();
    }
    check(&b);
}

#[test]
fn a_rewrite_that_falls_behind_in_the_middle_of_a_segment_changes_to_large_batches() {
    let options = options().segment_size(1 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let [mut cold, mut busy] = groups.add_all([1, 2]).unwrap().try_into().unwrap();
    append(&mut cold, 48, 10_000);
    let payload = bytes::Bytes::from(vec![7; 450_000]);
    let mut write_garbage = |segment_count| {
        for _ in 0..segment_count {
            busy.append_commands(1, [payload.clone()]).unwrap();
            busy.trim_prefix(busy.next_log_index()).unwrap();
            busy.rotate_now().unwrap();
        }
    };
    let mut pacer = Pacer::default();
    let start = Instant::now();
    let mut run_round = |millis| {
        let wal = groups.engine.wal();
        wal.reclaimer().reclaim_paced(&mut pacer, start + Duration::from_millis(millis)).unwrap();
    };
    write_garbage(3);
    run_round(0);
    // An idle application earns the rewrite only a part of the segment.
    run_round(250);
    write_garbage(4);
    run_round(251);
    let count = cold.reader().published.version().index.row_locations(1, 49).unwrap().len();
    assert!((27..40).contains(&count), "{count} batches");
}

#[test]
fn a_large_batch_has_a_limited_number_of_groups() {
    let options = options().segment_size(1 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let mut logs = groups.add_all(0..300).unwrap();
    for log in &mut logs {
        append(log, 1, 10);
    }
    let mut progress = Progress::new(groups.engine.wal(), logs[0].incarnation());
    logs[0].rotate_now().unwrap();
    assert_eq!(progress.read(groups.engine.wal(), 1 << 20).len(), BATCH_GROUPS_MAX);
}

#[test]
fn a_rewrite_keeps_what_any_concurrent_trim_and_truncation_leave() {
    for first in 1..=5 {
        for end in first..=5 {
            let (fs, groups, [mut log, _]) = create_two_groups();
            log.append_commands(1, ["a", "b", "c", "d"]).unwrap();
            let old = log.incarnation();
            log.rotate_now().unwrap();
            let wal = groups.engine.wal();
            let items = Progress::new(wal, old).read(wal, 4096);
            log.trim_prefix(first).unwrap();
            log.trim_tail(end).unwrap();
            log.append_commands(2, ["x", "y"]).unwrap();
            let read =
                |log: &Log| log.entries(first..9, u64::MAX).collect::<Result<Vec<_>>>().unwrap();
            let expected = read(&log);
            assert!(RewriteBatch::new(wal, items).unwrap().write(&wal.rotation, old).unwrap() > 0);
            assert!(!has_live_entries(wal, old), "{first}..{end} need another attempt");
            assert_eq!(read(&log), expected);
            log.rotate_now().unwrap();
            let reopened = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap().0;
            assert_eq!(read(&reopened.get(1).unwrap()), expected);
        }
    }
}

#[test]
fn the_size_of_rewritten_entries_is_known_without_reading_them() {
    let (fs, groups, [mut log, _]) = create_two_groups();
    (0..20).for_each(|len| append(&mut log, 1, 100 * len));
    let expected = log.live_bytes();
    log.rotate_now().unwrap();
    groups.carry_now().unwrap();
    log.rotate_now().unwrap();
    log.wal().clear_caches();
    let reads = fs.count(Call::Read);
    assert_eq!(log.live_bytes(), expected);
    assert_eq!(fs.count(Call::Read), reads);
}

/// Another version of the library may have compressed a block better than this one does.
#[test]
#[cfg(feature = "compression")]
fn a_wholly_live_block_is_copied_as_another_encoder_stored_it() {
    use super::{RewriteContent, RewriteItem};
    use crate::{
        batch::{
            SourceBlock,
            stored::{StoredEntries, StoredEntry},
        },
        envelope::{Mode, compress_block, compress_part},
        fs::sim::Rng,
    };

    let rng = &mut Rng::new(1);
    let names: Vec<_> = (0..300).map(|_| rng.next_u64().to_le_bytes()).collect();
    let column: Vec<u8> = (0..8000).flat_map(|_| names[rng.below(300)][..4].to_vec()).collect();
    let (mut usual, mut other) = (Vec::new(), Vec::new());
    compress_part(&column, 0, &mut other);
    // The other encoder needs two matches for the zeros, and each of ours only one.
    let zeros = [0x1f, 0, 1, 0, 0, 0x0f, 1, 0, 0];
    let other = [&zeros[..], &other].concat();
    let column = [&[0; 39][..], &column].concat();
    compress_block(&column, &mut usual);
    assert!(usual.is_empty() && other.len() < column.len() / 4 * 3, "{} bytes", other.len());

    let fs = SimFs::new(1);
    let options = Options::new().segment_size(4 << 20).background(false).compression(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append_commands(1, vec![column.clone(); 64]).unwrap();
    let seal = |log: &mut Log| {
        let segment = Arc::clone(log.wal().writer().stream.active());
        log.rotate_now().unwrap();
        segment
    };
    let first = seal(&mut log);
    let published = Arc::clone(&log.wal().logs()[1]);
    for index in 1..=64 {
        let mut entries = StoredEntries::new(Mode::Plain);
        entries.push(StoredEntry::plain(log.at(index).unwrap()));
        let starts = vec![(index, SourceBlock::Whole(other.clone().into()))];
        let content = RewriteContent::Entries(entries, starts);
        let item = RewriteItem::new(Arc::clone(&published), &published.version(), content);
        let batch = RewriteBatch::new(log.wal(), vec![item]).unwrap();
        batch.write(&log.wal().rotation, first.id()).unwrap();
    }
    let second = seal(&mut log);
    while log.wal().reclaimer().rewrite_readable(second.id()).unwrap() > 0 {}
    let third = seal(&mut log);
    let bytes = fs.read_file(Dir::Root, &segment_name(third.id())).unwrap();
    let kept_count = bytes.windows(other.len()).filter(|it| *it == other).count();
    // While the disk has room, the first sixteenth is compressed again.
    assert!(kept_count >= 58, "{kept_count} blocks were kept");
    assert!((1..=64).all(|index| log.at(index).unwrap().payload == column));
}

/// Similar payloads shrink only in their old blocks, so a rewrite keeps a section for each entry.
#[test]
#[cfg(feature = "compression")]
fn the_worst_case_of_a_pass_includes_the_headers_that_it_keeps() {
    use super::{BATCH, Usage, WindowScan};
    use crate::{
        EntryId, GroupBatch,
        fs::sim::Rng,
        write::reclaim::usage::{RowLens, Trims},
    };

    let rng = &mut Rng::new(1);
    let mut noise =
        |len: usize| (0..len / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect::<Vec<_>>();
    let shapes = [1, 3, 100].into_iter().flat_map(|count| [0, 16].map(|own_len| (count, own_len)));
    for ((count, own_len), tag) in shapes.flat_map(|shape| [(shape, 0), (shape, u64::MAX - 1)]) {
        let options = Options::new().segment_size(2 << 20).background(false).compression(true);
        let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        groups.add_unsynced(0..count).unwrap();
        for index in 1..=40 {
            let shared = noise(200);
            let mut batch = GroupBatch::new();
            for key in 0..count {
                let payload = [&shared[..], &noise(own_len)].concat();
                batch.group(key).append([Entry::with_id(EntryId { index, term: 1, tag }, payload)]);
            }
            groups.writer().write(&batch).unwrap();
        }
        let mut log = groups.default_log().unwrap();
        let segment = Arc::clone(log.wal().writer().stream.active());
        log.rotate_now().unwrap();
        let wal = log.wal();
        let worst = Usage::measure_exactly(wal, &mut RowLens::new())
            .worst_case(wal, &Trims::new(), u64::MAX)
            .live();
        let window =
            WindowScan::default().next_window(&segment, &wal.logs(), BATCH, || true).unwrap();
        let batches = RewriteBatch::shortest(wal, window).unwrap();
        let written: u64 =
            batches.into_iter().map(|it| it.write(&wal.rotation, segment.id()).unwrap()).sum();
        assert!(!has_live_entries(wal, segment.id()));
        assert!(written <= worst, "{written} > {worst} with {count} groups, {own_len}, {tag}");
    }
}

#[test]
#[cfg(feature = "compression")]
fn a_compressed_single_log_is_not_rewritten_on_a_full_disk() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options().compression(true)).unwrap();
    let mut log = groups.default_log().unwrap();
    append(&mut log, 3, 1000);
    log.rotate_now().unwrap();
    fs.set_capacity(Some(fs.used()));
    while log.append_commands(1, [[7; 400].to_vec()]).is_ok() {}
    log.sync().unwrap();
    let end = || log.wal().writer().stream.offsets().end();
    let before = end();
    groups.carry_now().unwrap();
    assert_eq!(end(), before);
    let (reopened, _) = Log::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    assert_eq!(reopened.next_log_index(), log.next_log_index());
}

#[test]
fn an_entry_that_is_refilled_during_its_rewrite_is_not_abandoned() {
    use super::{RewriteContent, RewriteItem};

    let (fs, groups, [mut log, _]) = create_two_groups();
    let wal = groups.engine.wal();
    let entry = Entry::new(1, 1, "refilled");
    log.append(std::slice::from_ref(&entry)).unwrap();
    let old = log.incarnation();
    log.rotate_now().unwrap();
    let name = segment_name(old);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(entry.payload.len()).position(|bytes| bytes == entry.payload).unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    wal.clear_caches();
    log.at(1).unwrap_err();

    let published = log.reader().published;
    let version = published.version();
    let content = RewriteContent::Abandoned(vec![published.read_fault(1).unwrap()]);
    let batch = RewriteBatch::new(wal, vec![RewriteItem::new(published, &version, content)]);
    log.refill(&entry).unwrap();
    batch.unwrap().write(&wal.rotation, old).unwrap();
    assert_eq!(log.at(1).unwrap(), entry);
}
