//! Scripted situations around the promise: small and idle stores, backups and nearly full disks.

use super::*;

/// The garbage is shorter than a standby file, and all of it is in the active segment.
#[test]
fn a_store_that_trims_nearly_everything_frees_its_only_segment() {
    let scenario = crash_loop(1500, 4 * MIB, 0);
    let (mut run, groups) = Run::create(scenario, u64::MAX);
    let keys: Vec<u64> = (0..10).collect();
    while run.append(&groups, &keys, 1) {
        if run.windows[0].1 == 20 {
            run.fs.set_capacity(Some(run.fs.used()));
        }
    }
    let mut batch = GroupBatch::new();
    for key in keys {
        batch.group(key).trim_prefix(run.window(key).1 - 1);
    }
    groups.writer().write(&batch).unwrap();
    groups.default_log().unwrap().reclaim().unwrap();
    assert!((0..100).all(|_| run.append(&groups, &[0], 1)));
}

#[test]
fn an_empty_store_takes_little_space() {
    for (group_count, len_max) in
        [(10_000, 32 * MIB), (100_000, 250 * MIB)].into_iter().take(budget(1, 2))
    {
        let fs = SimFs::new(1);
        let options = || Options::new().manual_worker(true);
        let mut groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        groups.add_unsynced(0..group_count).unwrap();
        for _ in 0..3 {
            groups.default_log().unwrap().run_worker(Duration::from_secs(2));
            println!("{group_count} groups take {} KiB", fs.used() / KIB);
            assert!(fs.used() <= len_max, "{group_count} groups take {} bytes", fs.used());
            groups.close().unwrap();
            groups = Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0;
        }
    }
}

#[test]
fn a_full_disk_does_not_shorten_a_segment_that_a_backup_has_pinned() {
    let (mut run, groups) = Run::create(crash_loop(1, 4 * MIB, 0), u64::MAX);
    assert!((0..10).all(|_| run.append(&groups, &[0], 10)));
    let mut log = groups.get(0).unwrap();
    let name = segment_name(log.incarnation());
    let len = || run.fs.read_file(Dir::Root, &name).unwrap().len();
    let before = len();
    let pin = run.fs.pin().unwrap();
    run.fs.set_capacity(Some(run.fs.used()));
    log.rotate_now().unwrap_err();
    let first = log.incarnation();
    for term in 2..2000 {
        if log.incarnation() == first {
            log.save_vote(term, 1).unwrap();
        }
    }
    assert!(log.incarnation() > first);
    assert_eq!(len(), before);
    drop(pin);
}

#[test]
fn the_manual_has_the_values_of_the_formula() {
    let row = |(name, group_count)| {
        let cell = |live_bytes| {
            let needed =
                Options::new().space_needed(StoreSize { live_bytes, group_count, slot_bytes: 0 });
            match needed.div_ceil(MIB) {
                mib @ ..1000 => format!("{mib} MiB"),
                mib => format!("{:.1} GiB", mib as f64 / 1024.0),
            }
        };
        format!("| {name} | {} |\n", [0, 100 * MIB, 10_240 * MIB].map(cell).join(" | "))
    };
    let table =
        [("None", 0), ("100", 100), ("10,000", 10_000), ("100,000", 100_000)].map(row).concat();
    assert!(include_str!("../../../docs/disk-space.md").contains(&table), "expected:\n{table}");
}

/// A record of 1 KB per second, of which the log keeps 200.
#[test]
fn a_slow_writer_stays_small_and_causes_few_extra_writes() {
    const RECORD_COUNT: u64 = 1500;
    for key in [None, Some(1)] {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), Options::new().manual_worker(true));
        let groups = groups.unwrap();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let first = log.incarnation();
        for index in 1..=RECORD_COUNT {
            log.append_commands(1, [vec![7; 1000]]).unwrap();
            log.trim_prefix(index.saturating_sub(200).max(1)).unwrap();
            log.sync().unwrap();
            // A log that shrinks briefly has both its old and its new files.
            [0, 1, 0, 0, 0].into_iter().for_each(|secs| log.run_worker(Duration::from_secs(secs)));
            assert!(fs.used() < 8 * MIB, "{key:?}: {} bytes after {index} records", fs.used());
        }
        // Each new segment costs about a MiB of zeros, and each record a page.
        let count = log.incarnation() - first;
        println!("{key:?}: {count} new segments");
        assert!(count <= RECORD_COUNT / 60, "{key:?}: {count} new segments");
    }
}

#[test]
fn an_index_file_that_does_not_fit_is_not_written_again_and_again() {
    let (mut run, groups) = Run::create(crash_loop(1500, 4 * MIB, 0), u64::MAX);
    let keys: Vec<u64> = (0..1500).collect();
    assert!(keys.chunks(500).all(|keys| run.append(&groups, &keys[..200], 1)));
    let mut log = groups.default_log().unwrap();
    log.rotate_now().unwrap();
    run.fs.set_capacity(Some(run.fs.used() + 8 * KIB));
    let is_indexed = || run.fs.names(Dir::Root).contains(&index_name(log.incarnation() - 1));
    // Nothing may free space, so that the file never fits.
    let hold = groups.hold();
    log.run_worker(Duration::from_secs(1));
    run.fs.record_steps();
    (0..20).for_each(|_| log.run_worker(Duration::from_millis(100)));
    let steps = run.fs.steps();
    let count =
        |call| steps.iter().filter(|it| it.call == call && it.name.ends_with(".idx")).count();
    assert!(!is_indexed() && count(Call::Write) == 0 && count(Call::Create) <= 2, "{steps:?}");
    drop(hold);
    run.fs.set_capacity(None);
    log.run_worker(Duration::from_secs(1));
    assert!(is_indexed());
}

/// The slot needs longer standby files, and the entry a longer rewrite pool. Each may lack space.
#[test]
fn a_batch_that_lengthens_state_ends_with_any_amount_of_free_space() {
    let mut results = std::collections::BTreeSet::new();
    for free in (0..400 * KIB).step_by(8 << 10) {
        let (run, groups) = Run::create(crash_loop(1, 256 * KIB, 0), u64::MAX);
        run.fs.set_capacity(Some(run.fs.used() + free));
        run.fs.on_step(move |_, step| assert!(step.number < 20_000, "{free} bytes: no progress"));
        for index in 1..=12 {
            let mut batch = GroupBatch::new();
            batch.group(0).append([run.scenario.entry(0, index)]);
            batch.group(0).save_meta(index, Class::Ordered, vec![7; 1000]);
            let result = groups.writer().write(&batch);
            results.insert(result.is_ok());
            if let Err(error) = result {
                assert!(matches!(error, Error::Full { .. }), "{error}");
                break;
            }
        }
    }
    assert_eq!(results.len(), 2, "the free space must decide the result");
}
