//! A second fault meets a segment that is already damaged, or an entry that is already faulty.

use hardlog::{Batch, fs::sim::EIO};

use super::*;

const BATCH_HEADER_LEN: u64 = 40;

fn fail_next_read(fs: &SimFs) {
    fs.inject(Fault::once(When::Kind(Call::Read, fs.count(Call::Read)), Effect::Fail(EIO)));
}

/// Reads all entries, refills the faulty ones and closes the log.
fn refill_all(mut log: Log) {
    (1..log.next_log_index()).for_each(|index| _ = log.at(index));
    let faulty = faulty_indexes(&log);
    assert!(!faulty.is_empty());
    faulty.into_iter().for_each(|index| _ = log.refill(&entry(index)).unwrap());
    log.close().unwrap();
}

fn assert_opens_intact(fs: &SimFs) {
    let log = open_single(fs);
    (1..=9).for_each(|index| assert_eq!(log.at(index).unwrap(), entry(index)));
    log.close().unwrap();
}

/// The scan that replaces unreadable index rows stopped at a gap, before the truncation.
#[test]
fn a_failed_read_of_index_rows_never_revives_truncated_entries() {
    let mut store = Store::new();
    store.late.trim_prefix(4).unwrap();
    store.old = store.late.incarnation();
    (4..=7).for_each(|index| _ = store.late.append(&[entry(index)]).unwrap());
    let replacement = Entry::new(5, 2, "replacement");
    store.late.write(&store.late.reconcile([replacement.clone()])).unwrap();
    store.late.save_commit(5).unwrap();
    (0..2).for_each(|_| _ = store.busy.append_commands(1, [vec![7; 5000]]).unwrap());
    store.churn(1);
    Damage::Header.apply(&store.fs, store.old, 7);
    let store = store.restart();
    fail_next_read(&store.fs);
    let read = store.late.at(5);
    assert!(read.as_ref().is_ok_and(|found| *found == replacement) || read.is_err(), "{read:?}");
    assert_eq!(store.late.at(5).unwrap(), replacement);
    assert_eq!(faulty_indexes(&store.late), [0; 0]);
}

/// The zeros looked like the end of a stale copy of the segment, so the open scanned it.
#[test]
fn a_log_opens_after_the_refills_of_a_zeroed_last_batch() {
    let fs = single_log();
    let log = open_single(&fs);
    let end = offset_of(&fs, 1, &entry(9).payload);
    fs.zero(Dir::Root, &segment_name(1), end - 4 * BATCH_HEADER_LEN..end);
    refill_all(log);
    (0..2).for_each(|_| assert_opens_intact(&fs));
}

#[test]
fn an_open_on_a_full_disk_keeps_the_index_file_of_a_segment_with_a_gap() {
    let fs = single_log();
    Damage::Header.apply(&fs, 1, 3);
    refill_all(open_single(&fs));
    assert_opens_intact(&fs);
    fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
    fs.set_capacity(Some(0));
    drop(open_single(&fs));
    fs.set_capacity(None);
    assert_opens_intact(&fs);
}

#[test]
fn an_open_on_a_full_disk_keeps_the_index_file_of_a_gap_that_nothing_has_read() {
    for is_good_copy_cached in [false, true] {
        let fs = single_log();
        let header_byte = offset_of(&fs, 1, &entry(3).payload) - 1;
        fs.corrupt_below_cache(Dir::Root, &segment_name(1), header_byte);
        if !is_good_copy_cached {
            fs.evict_clean();
        }
        fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
        fs.set_capacity(Some(0));
        drop(open_single(&fs));
        fs.set_capacity(None);
        fs.evict_clean();
        refill_all(open_single(&fs));
        assert_opens_intact(&fs);
    }
}

#[test]
fn the_index_files_that_a_full_disk_has_cost_return_without_another_open() {
    let fs = single_log();
    drop(open_single(&fs));
    let index_files = || {
        let names = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".idx"));
        names.map(|name| (fs.read_file(Dir::Root, &name).unwrap(), name)).collect::<Vec<_>>()
    };
    let before = index_files();
    fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
    fs.set_capacity(Some(0));
    let mut log = open_single(&fs);
    assert!(!before.is_empty() && index_files().is_empty());
    fs.set_capacity(None);
    log.save_vote(5, 2).unwrap();
    log.close().unwrap();
    assert!(index_files().starts_with(&before));
}

#[test]
fn a_refill_with_a_damaged_header_is_quarantined_and_does_not_block_reclamation() {
    let mut store = Store::new();
    Damage::Payload.apply(&store.fs, store.old, 2);
    assert!(store.late.at(2).is_err());
    store.late.refill(&entry(2)).unwrap();
    let refill_segment = store.late.incarnation();
    store.churn(9);
    Damage::Header.apply(&store.fs, refill_segment, 2);
    store.reclaim_until_abandoned();
    assert!(!store.has_old_segment());
    assert!(store.fs.names(Dir::Quarantine).contains(&segment_name(refill_segment)));
}

#[test]
fn a_failed_read_does_not_let_a_refill_change_an_entry() {
    let fs = single_log();
    Damage::Payload.apply(&fs, 1, 3);
    let mut log = open_single(&fs);
    assert!(log.at(3).is_err());
    fail_reads(&fs, EIO);
    let wrong = |index| Entry::new(index, 1, "other bytes");
    assert!(log.write(Batch::new().refill(wrong(5))).is_err(), "an intact entry");
    assert!(log.refill(&wrong(3)).is_err(), "a faulty entry");
    log.refill(&entry(3)).unwrap();
}

#[test]
fn the_damage_flag_does_not_validate_the_index_file_of_another_segment() {
    let fs = single_log();
    let mut log = open_single(&fs);
    let second = log.incarnation();
    (10..=12).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
    log.rotate_now().unwrap();
    log.close().unwrap();
    let foreign = fs.read_file(Dir::Root, &index_name(1)).unwrap();
    fs.write_file(Dir::Root, &index_name(second), &foreign);
    Damage::Payload.apply(&fs, second, 11);
    // The worker never runs, so the rebuilt index file is not written.
    let with_worker = options().background(true).manual_worker(true);
    Log::open_on(Arc::new(fs.clone()), with_worker).unwrap().0.close().unwrap();
    assert_eq!(faulty_indexes(&open_single(&fs)), [11]);
}

/// The scrubber continued after a damaged header only at entries that were appended there.
#[test]
fn the_scrubber_finds_damaged_refills_and_rewrites() {
    for is_refill in [true, false] {
        let mut store = Store::new();
        store.late.rotate_now().unwrap();
        let segment = store.late.incarnation();
        if is_refill {
            store.late.write(Batch::new().refill(entry(1))).unwrap();
        } else {
            store.groups.carry_now().unwrap();
        }
        store.late.rotate_now().unwrap();
        // The ring would hide the damage.
        let store = store.restart();
        Damage::Header.apply(&store.fs, segment, 1);
        store.late.scrub_now();
        assert!(faulty_indexes(&store.late).contains(&1), "refill: {is_refill}");
    }
}

#[test]
fn a_memory_map_does_not_hide_the_damage_that_the_scrubber_finds() {
    let fs = single_log();
    let mapped = options().read_mode(hardlog::options::ReadMode::Mapped);
    let log = Log::open_on(Arc::new(fs.clone()), mapped).unwrap().0;
    log.scrub_now();
    fs.corrupt_below_cache(Dir::Root, &segment_name(1), offset_of(&fs, 1, &entry(3).payload));
    log.scrub_now();
    assert_eq!(faulty_indexes(&log), [3]);
}

#[test]
fn a_repair_from_a_replica_replaces_the_damage_beneath_a_cached_page() {
    use hardlog::repair::{ApplyOptions, RepairOptions, apply};

    let replica = single_log();
    let fs = replica.kill_image();
    fs.corrupt_below_cache(Dir::Root, &segment_name(1), offset_of(&fs, 1, &entry(3).payload));
    let disk = Intercepted::new(fs.clone(), |_| Ok(()));
    let repair_options = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    apply(&(Arc::new(disk) as _), &repair_options, &how).unwrap();
    fs.evict_clean();
    assert_opens_intact(&fs);
}

/// The list of faulty entries read a refilled entry to find out whether it was still faulty.
#[test]
fn a_lack_of_descriptors_does_not_bring_back_a_refilled_entry() {
    let fs = single_log();
    Damage::Payload.apply(&fs, 1, 3);
    let options = options().on_damage(hardlog::OnDamage::Faulty).recent_max(0);
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options).unwrap();
    assert!(log.at(3).is_err());
    log.refill(&entry(3)).unwrap();
    for _ in 0..4 {
        log.append_commands(1, [vec![7; 5000]]).unwrap();
        log.sync().unwrap();
    }
    fail_reads(&fs, hardlog::fs::sim::EMFILE);
    assert!(log.at(3).is_err(), "the refill is no longer cached");
    assert_eq!(faulty_indexes(&log), [0; 0]);
}

/// The read sees only a failed checksum, but a scan would stop at the next header.
#[test]
fn a_log_opens_after_a_refill_of_damage_that_reaches_a_header_of_the_active_segment() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&[entry(1)]).unwrap();
    log.save_commit(1).unwrap();
    (2..=9).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
    log.sync().unwrap();
    let end = offset_of(&fs, 1, &entry(1).payload) + entry(1).payload.len() as u64;
    fs.garble(Dir::Root, &segment_name(1), end - 8..end + BATCH_HEADER_LEN, 1);
    assert!(log.at(1).is_err());
    log.refill(&entry(1)).unwrap();
    log.close().unwrap();
    (0..2).for_each(|_| assert_eq!(open_single(&fs).at(1).unwrap(), entry(1)));
}

#[test]
fn an_index_file_that_could_not_be_written_is_written_later() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    (1..=9).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
    // The rotation renames the new segment first.
    let second_rename = When::Kind(Call::Rename, fs.count(Call::Rename) + 1);
    fs.inject(Fault::once(second_rename, Effect::Fail(EMFILE)));
    log.rotate_now().unwrap();
    assert!(!fs.names(Dir::Root).contains(&index_name(1)));
    Damage::Header.apply(&fs, 1, 3);
    refill_all(log);
    (0..2).for_each(|_| assert_opens_intact(&fs));
}

#[test]
fn a_truncated_sealed_segment_stops_the_log() {
    let fs = single_log();
    let mut log = open_single(&fs);
    fs.truncate_file(Dir::Root, &segment_name(1), offset_of(&fs, 1, &entry(5).payload));
    assert!(matches!(log.reclaim(), Err(Error::Poisoned { .. })));
    assert!(matches!(log.append(&[entry(10)]), Err(Error::Poisoned { .. })));
}

#[test]
fn a_recycled_segment_whose_last_batch_was_refilled_can_be_backed_up() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options().reuse_files(2)).unwrap();
    let append = |log: &mut Log| _ = log.append(&[entry(log.next_log_index())]).unwrap();
    while log.incarnation() < 4 {
        append(&mut log);
    }
    log.trim_prefix(log.next_log_index()).unwrap();
    log.reclaim().unwrap();
    (0..2).for_each(|_| log.rotate_now().unwrap());
    let recycled = log.incarnation();
    let last = log.next_log_index() + 1;
    append(&mut log);
    let large = Entry::new(last, 1, [&entry(last).payload[..], &[7; 20_000]].concat());
    log.append(std::slice::from_ref(&large)).unwrap();
    log.rotate_now().unwrap();
    (0..5).for_each(|_| append(&mut log));
    Damage::Header.apply(&fs, recycled, last);
    log.scrub_now();
    for index in faulty_indexes(&log) {
        log.refill(&if index == last { large.clone() } else { entry(index) }).unwrap();
    }
    log.close().unwrap();
    let copy = SimFs::new(2);
    hardlog::backup::backup(&fs, &copy, &mut |_| {}).unwrap();
    assert_eq!(open_single(&copy).at(last).unwrap(), large);
}

#[test]
fn a_faulty_entry_does_not_hide_its_segment_behind_a_missing_one() {
    let mut store = Store::new();
    store.churn(2);
    let old = store.old;
    Damage::Payload.apply(&store.fs, old, 2);
    assert!(store.late.at(2).is_err());
    store.late.refill(&entry(2)).unwrap();
    let store = store.restart_with(|fs| {
        fs.remove_file(Dir::Root, &segment_name(old + 1));
        Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0
    });
    store.assert_intact();
    store.restart().assert_intact();
}

#[test]
fn an_open_keeps_an_older_snapshot_while_the_marked_one_is_corrupt() {
    let fs = single_log();
    let open = || Log::open_on(Arc::new(fs.clone()), options().snapshots_kept(1)).unwrap().0;
    let snapshot =
        |log: &Log, index| log.snapshots().begin(entry(index).id, b"").unwrap().commit().unwrap();
    for is_corrupt in [false, true] {
        let mut log = open();
        let mark = snapshot(&log, 5 + u64::from(is_corrupt));
        log.mark_snapshot(mark).unwrap();
        log.reclaim().unwrap();
        let marked = fs.names(Dir::Snapshots).pop().unwrap();
        let older = snapshot(&log, 3);
        log.close().unwrap();
        if is_corrupt {
            fs.flip_bit(Dir::Snapshots, &marked, 0, 0);
        }
        assert_eq!(open().snapshots().verify(older.id).is_ok(), is_corrupt);
    }
}
