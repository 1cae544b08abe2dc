//! The number of passes over the segments depends neither on the number of groups nor on the memory
//! of the sorter, which these logs exceed several times.

use std::ops::ControlFlow;

use super::*;
use crate::{
    Batch, Entry, Groups, HardState, Mode,
    fs::sim::{Call, EIO, Effect, Fault, When},
    inspect::{self, LiveEntries, VerifyOptions},
    internal::{DumpOptions, LogItem},
    layout::segment_name,
};

const ENTRIES: u64 = 1536;
const GROUP_COUNTS: [u64; 2] = [4, 128];

fn modes() -> Vec<Options> {
    let plain = options().segment_size(1 << 20);
    vec![
        #[cfg(feature = "compression")]
        plain.clone().compression(true),
        #[cfg(feature = "encryption")]
        plain.clone().keys([crate::MasterKey::generate().unwrap()]),
        plain,
    ]
}

fn entry(key: u64, index: Index) -> Entry {
    Entry::new(index, 1, format!("entry {index:04} of group {key:04};").repeat(16))
}

/// A store whose groups share every batch of three segments. Also returns the middle one.
fn node(seed: u64, count: u64, options: &Options) -> (SimFs, String) {
    let fs = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    let mut logs = groups.add_all(0..count).unwrap();
    let middle = logs[0].wal().writer().stream.active().id() + 1;
    let step = ENTRIES / count / 12;
    for round in 1..=12 {
        let commit = round * step;
        let batch = |key| {
            let mut batch = Batch::new();
            batch.append((commit - step + 1..=commit).map(|index| entry(key, index)));
            batch.save_hard_state(HardState { term: 1, vote: Some(1), commit });
            batch
        };
        let batches: Vec<_> = (0..count).map(batch).collect();
        groups.write(logs.iter_mut().zip(&batches).collect::<Vec<_>>()).unwrap();
        if round % 4 == 0 {
            logs[0].rotate_now().unwrap();
        }
    }
    drop(logs);
    groups.close().unwrap();
    (fs, segment_name(middle))
}

/// Returns the read calls of `work`, in multiples of those of one verification of each disk.
fn passes(disks: &[&SimFs], work: impl FnOnce()) -> u64 {
    let reads = || disks.iter().map(|fs| fs.count(Call::Read)).sum::<u64>();
    let start = reads();
    for &fs in disks {
        inspect::verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    }
    let verified = reads();
    work();
    (reads() - verified).div_ceil(verified - start)
}

/// Reads all groups, and returns the number of missing entries.
fn read_all(fs: &SimFs, options: &Options, scratch: Option<&dyn Fs>) -> u64 {
    let view = LiveEntries::with_keys(fs, None, options.master_keys()).unwrap();
    let groups: Vec<_> = view.report().added().collect();
    let all = view.all_logs(fs).unwrap();
    let mut logs = all.in_order(&groups, scratch);
    let mut missing = 0;
    for group in &groups {
        let mut next = 1;
        let mut each = |item: LogItem<'_>| {
            match item {
                LogItem::Entry(id, payload) => {
                    let expected = entry(group.key.unwrap(), next);
                    assert_eq!((id, payload), (expected.id, &expected.payload[..]));
                    next += 1;
                }
                LogItem::Missing(first, last) => {
                    assert_eq!(first, next);
                    missing += last - first + 1;
                    next = last + 1;
                }
            }
            ControlFlow::Continue(())
        };
        logs.next_log(&mut each).unwrap();
        assert_eq!(next - 1, ENTRIES / groups.len() as u64);
    }
    missing
}

fn scratch() -> SimFs {
    let fs = SimFs::new(9);
    fs.make_dirs().unwrap();
    fs
}

#[test]
fn a_repair_makes_a_few_passes_for_any_number_of_groups() {
    for (options, count) in modes().iter().flat_map(|it| GROUP_COUNTS.map(|count| (it, count))) {
        let (replica, lost) = node(1, count, options);
        for has_replica in [true, false] {
            let fs = replica.kill_image();
            fs.remove_file(Dir::Root, &lost);
            let disks = if has_replica { vec![&fs, &replica] } else { vec![&fs] };
            let replica = has_replica.then_some(&replica as &dyn Fs);
            let request = RepairOptions { replica, ..RepairOptions::default() };
            let how = ApplyOptions { options: options.clone(), ..ApplyOptions::default() };
            let shared: Arc<dyn Fs> = Arc::new(fs.clone());
            let made = passes(&disks, || drop(apply(&shared, &request, &how).unwrap()));
            println!("{} with {count} groups, replica {has_replica}: {made}", options.mode());
            assert!(made <= 4, "{made} passes");
            if has_replica {
                assert_eq!(read_all(&fs, options, Some(&scratch())), 0);
            }
        }
    }
}

#[test]
fn the_readers_make_a_few_passes_for_any_number_of_groups() {
    for (options, count) in modes().iter().flat_map(|it| GROUP_COUNTS.map(|count| (it, count))) {
        let (fs, _) = node(1, count, options);
        let all = passes(&[&fs], || assert_eq!(read_all(&fs, options, Some(&scratch())), 0));
        let diff = passes(&[&fs, &fs], || {
            let report = crate::internal::diff(&[&fs, &fs], Some(1), options.master_keys());
            assert_eq!(report.unwrap().compared, ENTRIES / count);
        });
        assert!(all <= 3 && diff <= 2, "{count} groups: {all} and {diff} passes");
        if options.mode() != Mode::Encrypted {
            let rows = DumpOptions { group: Some(1), ..DumpOptions::default() };
            let dump = || crate::internal::dump(&fs, &rows, &mut |_| ControlFlow::Continue(()));
            assert!(passes(&[&fs], || drop(dump().unwrap())) <= 2);
        }
    }
}

#[test]
fn a_missing_full_or_damaged_scratch_file_only_costs_passes() {
    let options = &modes().pop().unwrap();
    let (fs, _) = node(1, 16, options);
    let reads = |scratch: Option<&dyn Fs>| {
        let before = fs.count(Call::Read);
        assert_eq!(read_all(&fs, options, scratch), 0);
        fs.count(Call::Read) - before
    };
    let sound = scratch();
    let fewest = reads(Some(&sound));
    assert_eq!(sound.names(Dir::Root), [""; 0]);
    assert!(reads(None) > fewest);
    let small = scratch();
    small.set_capacity(Some(512 << 10));
    assert!(reads(Some(&small)) > fewest);
    let effects = [
        (Call::Write, Effect::Lie),
        (Call::Write, Effect::Fail(EIO)),
        (Call::Read, Effect::Fail(EIO)),
    ];
    for (call, effect) in effects {
        for skipped in 0..3 {
            let faulty = scratch();
            faulty.inject(Fault::once(When::Kind(call, skipped), effect));
            assert!(reads(Some(&faulty)) > fewest, "{call:?} {skipped}");
        }
    }
}

#[test]
fn reading_all_groups_reports_exactly_the_damaged_entries() {
    let options = &modes().pop().unwrap();
    let (fs, middle) = node(1, 128, options);
    let bytes = fs.read_file(Dir::Root, &middle).unwrap();
    let payload = entry(70, 6).payload;
    let offset = bytes.windows(payload.len()).position(|it| it == payload).unwrap();
    fs.flip_bit(Dir::Root, &middle, offset as u64, 1);
    assert_eq!(read_all(&fs, options, Some(&scratch())), 1);
    fs.remove_file(Dir::Root, &middle);
    assert_eq!(read_all(&fs, options, Some(&scratch())), ENTRIES / 3);
}

#[cfg(feature = "encryption")]
#[test]
fn an_encrypted_directory_gets_no_scratch_file_for_an_unencrypted_replica() {
    let plain = modes().pop().unwrap();
    let encrypted = plain.clone().keys([crate::MasterKey::generate().unwrap()]);
    let files_created = |theirs: &Options| {
        let (replica, _) = node(2, 4, theirs);
        let (fs, lost) = node(1, 4, &encrypted);
        fs.remove_file(Dir::Root, &lost);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let how = ApplyOptions { options: encrypted.clone(), ..ApplyOptions::default() };
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        apply(&shared, &request, &how).unwrap();
        assert_eq!(read_all(&fs, &encrypted, None), 0);
        fs.count(Call::Create)
    };
    assert_eq!(files_created(&plain) + 1, files_created(&encrypted));
}
