//! Applications that do not retry a refused append, and logs that stay full.

use hardlog::{
    Batch, EntryId, Log,
    inspect::{self, VerifyOptions},
};

use super::*;

const SEGMENT_SIZE: u64 = 256 * KIB;

fn manual() -> Options {
    Options::new().segment_size(SEGMENT_SIZE).create_if_missing(true).manual_worker(true)
}

fn volume(options: &Options, live_bytes: u64, group_count: u64) -> (SimFs, u64) {
    let capacity = options.space_needed(StoreSize { live_bytes, group_count, slot_bytes: 0 });
    let fs = SimFs::new(1);
    fs.set_capacity(Some(capacity));
    (fs, capacity)
}

/// Opens the groups, or the single log if `count` is 0.
fn open(fs: &SimFs, options: Options, count: u64) -> (Groups, Vec<Log>) {
    let groups = Groups::open_on(Arc::new(fs.clone()), options).unwrap().0;
    if groups.list().is_empty() && count > 0 {
        groups.add_unsynced(0..count).unwrap();
    }
    let mut logs: Vec<_> = (0..count).map(|key| groups.get(key).unwrap()).collect();
    logs.extend((count == 0).then(|| groups.default_log().unwrap()));
    (groups, logs)
}

/// The worker gets time only while `try_write` waits for more than the request thread.
fn write(log: &mut Log, batch: &Batch, blocks: bool) -> hardlog::Result<()> {
    for attempt in 0..100 {
        match if blocks { log.write(batch) } else { log.try_write(batch) } {
            Err(Error::WouldBlock) if attempt < 4 => log.serve_requests(),
            Err(Error::WouldBlock) => log.run_worker(Duration::ZERO),
            result => return result.map(drop),
        }
    }
    panic!("try_write neither succeeds nor fails");
}

fn append(log: &mut Log, len: usize, blocks: bool) -> hardlog::Result<()> {
    let index = log.next_log_index();
    let entry = Entry::new(index, 1, Payloads::new(1).incompressible(index, len));
    write(log, Batch::new().append([entry]), blocks)
}

/// Appends to a log that keeps at most `live_bytes`.
fn serve(log: &mut Log, live_bytes: u64, blocks: bool) -> hardlog::Result<()> {
    let count_max = live_bytes / 4400;
    append(log, 4000, blocks)?;
    let next = log.next_log_index();
    if next - log.first_log_index() >= count_max {
        write(log, Batch::new().trim_prefix(next - count_max * 3 / 4), blocks)?;
    }
    Ok(())
}

#[test]
fn a_client_that_exits_at_its_first_error_gets_none_on_a_volume_of_the_formula() {
    for (count, blocks, compresses) in
        [(0, true, false), (0, false, false), (8, true, false), (8, false, false), (8, true, true)]
    {
        let options = manual().compression(compresses);
        let (mut fs, capacity) = volume(&options, MIB / 2, count);
        let mut rng = Rng::new(count);
        for life in 0..budget(4, 60) {
            let (_groups, mut logs) = open(&fs, options.clone(), count);
            for _ in 0..[700, rng.below(300)][life % 2] {
                // The last groups lag, so that their entries have to be rewritten.
                let limit = 1 + rng.below(logs.len());
                let served = serve(&mut logs[rng.below(limit)], MIB / 2 / count.max(1), blocks);
                served.unwrap_or_else(|e| panic!("{count} groups, {blocks}, life {life}: {e}"));
            }
            fs = fs.kill_image();
            fs.set_capacity(Some(capacity));
        }
    }
}

#[test]
fn concurrent_appends_are_never_refused_on_a_volume_of_the_formula() {
    let options = manual().manual_worker(false);
    let (fs, _) = volume(&options, MIB / 2, 4);
    let (_groups, logs) = open(&fs, options, 4);
    std::thread::scope(|scope| {
        for mut log in logs {
            scope.spawn(move || {
                (0..budget(500, 10_000)).for_each(|_| serve(&mut log, MIB / 8, true).unwrap())
            });
        }
    });
}

#[test]
fn a_batch_that_can_never_fit_is_refused_and_smaller_ones_continue() {
    for (count, blocks) in [(0, true), (0, false), (2, true), (2, false)] {
        let options = manual().batch_max(8 * MIB);
        let (fs, _) = volume(&options, MIB, count);
        let (_groups, mut logs) = open(&fs, options, count);
        for _ in 0..2 {
            let refused = append(&mut logs[0], 4 << 20, blocks);
            assert!(matches!(refused, Err(Error::Full { .. })), "{refused:?}");
            append(&mut logs[0], 100, blocks).unwrap();
        }
    }
}

#[test]
fn try_write_reports_a_full_disk_although_another_group_keeps_trimming() {
    let (fs, _) = volume(&manual(), MIB / 2, 2);
    let (_groups, mut logs) = open(&fs, manual(), 2);
    logs[1].append_commands(1, ["x"; 10]).unwrap();
    while append(&mut logs[0], 4000, true).is_ok() {}
    let entry = Entry::new(logs[0].next_log_index(), 1, vec![7; 100_000]);
    let is_reported = (2..10).any(|first| {
        logs[0].run_worker(Duration::ZERO);
        logs[1].trim_prefix(first).unwrap();
        matches!(logs[0].try_write(Batch::new().append([entry.clone()])), Err(Error::Full { .. }))
    });
    assert!(is_reported);
}

#[test]
fn an_idle_full_log_repeats_no_pass_and_resumes_when_space_is_freed() {
    for (data, holds) in [(Data::Plain, false), (Data::Text, false), (Data::Text, true)] {
        let scenario = Scenario { data, live_bytes: 0, ..crash_loop(8, MIB, 0) };
        let (mut run, groups) = Run::fill(scenario);
        let _hold = holds.then(|| groups.hold());
        let log = groups.default_log().unwrap();
        let rest = || (0..10).for_each(|_| log.run_worker(Duration::from_secs(6)));
        rest();
        let counts = || [Call::Read, Call::Write, Call::Create].map(|call| run.fs.count(call));
        let before = counts();
        rest();
        assert_eq!(counts(), before, "{data:?}, holds: {holds}");
        run.fs.set_capacity(None);
        assert!(run.append(&groups, &[0], 1));
    }
}

/// Fills a volume with short entries of 20 groups in turn, and trims until the formula fits it.
fn check_short_entries(len: usize, tag_step: u64, compresses: bool) {
    let options = manual().compression(compresses);
    let (fs, capacity) = volume(&options, budget(MIB / 4, 8 * MIB), 20);
    let (groups, mut logs) = open(&fs, options.clone(), 20);
    let append_all = |index: u64| {
        let id = EntryId { index, term: 1000, tag: (1 + index % 2) * tag_step };
        let mut batch = GroupBatch::new();
        for key in 0..20 {
            batch.group(key).append([Entry::with_id(id, vec![7; len])]);
        }
        groups.writer().write(&batch)
    };
    let readers: Vec<_> = logs.drain(..).map(|log| log.reader()).collect();
    let next = (1..).find(|&index| append_all(index).is_err()).unwrap();
    let live_bytes = |first: u64| {
        let changes = if tag_step > 0 { 48 * 20 * (next - first) } else { 0 };
        readers.iter().map(|log| log.live_bytes()).sum::<u64>() + changes
    };
    let needed =
        |live_bytes| options.space_needed(StoreSize { live_bytes, group_count: 20, slot_bytes: 0 });
    let each = live_bytes(1).div_ceil(next - 1);
    let first = (1..next).find(|first| needed(each * (next - first)) <= capacity).unwrap();
    let mut batch = GroupBatch::new();
    for key in 0..20 {
        batch.group(key).trim_prefix(first);
    }
    groups.writer().write(&batch).unwrap();
    let context = format!("{tag_step}, {compresses}: {first}..{next} in {capacity} bytes");
    append_all(next).unwrap_or_else(|e| panic!("{context}: {e}: {:?}", fs.list(Dir::Root)));

    groups.writer().syncer().sync().unwrap();
    let report = inspect::verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}).unwrap();
    let (measured, expected) = (report.store_size().live_bytes, live_bytes(first));
    // A rewrite of compressed batches can leave more sections than the changes of tags need.
    let most = if compresses { expected + 48 * 20 * (next - first) } else { expected / 10 * 11 };
    assert!((expected / 10 * 9..most).contains(&measured), "{context}: {measured}, not {expected}");
}

#[test]
#[ignore = "slow"]
fn the_formula_and_the_tools_include_the_sections_and_index_files_of_short_entries() {
    for compresses in [false, true] {
        for tag_step in [0, 1, u64::MAX / 2] {
            check_short_entries(8, tag_step, compresses);
        }
    }
    check_short_entries(200, 0, true);
}
