//! Damages each stored copy of a slot value, beside another slot that is never set again.

use std::sync::Arc;

use hardlog::{
    Batch, Class, DataLoss, Entry, Groups, Log, Options,
    fs::{
        Dir,
        sim::{Call, SimFs},
    },
    repair::{ApplyOptions, RepairOptions, retry_reads},
};
use hardlog_effort::budget;

use super::{history::Key, procedures::verifies};

const OLD: &[u8] = b"the value that is replaced";
const NEW: &[u8] = b"the value that replaces it";
const LASTING: &[u8] = b"the value of the other slot";

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn log_of(groups: &Groups, key: Key) -> hardlog::Result<Log> {
    key.map_or_else(|| groups.default_log(), |key| groups.get(key))
}

/// If the log is not `is_closed`, the next open has to copy the batch with the new value.
fn write(key: Key, class: Class, entry_len: usize, [rotates, is_closed]: [bool; 2]) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    log.write(Batch::new().save_meta(20, class, OLD).save_meta(21, class, LASTING)).unwrap();
    log.append(&[Entry::new(1, 1, vec![1; entry_len])]).unwrap();
    log.sync().unwrap();
    if rotates {
        log.rotate_now().unwrap();
    }
    log.write(Batch::new().save_meta(20, class, NEW)).unwrap();
    log.sync().unwrap();
    if is_closed {
        drop(log);
        groups.close().unwrap();
    }
    fs.kill_image()
}

/// Returns a directory for each copy of `value`, in which that copy is corrupt.
fn damage_each(intact: &SimFs, value: &[u8]) -> Vec<SimFs> {
    let mut all = Vec::new();
    for name in intact.names(Dir::Root) {
        let bytes = intact.read_file(Dir::Root, &name).unwrap();
        for at in (0..bytes.len()).filter(|&at| bytes[at..].starts_with(value)) {
            let fs = intact.kill_image();
            fs.flip_bit(Dir::Root, &name, at as u64, 0);
            all.push(fs);
        }
    }
    assert!(!all.is_empty(), "the value is not stored");
    all
}

/// Returns whether the log opens. It must then have all its data, and report at most `loss`.
fn opens(fs: &SimFs, key: Key, loss: Option<DataLoss>) -> bool {
    let Ok((groups, _)) = Groups::open_on(Arc::new(fs.clone()), options()) else { return false };
    let Ok(log) = log_of(&groups, key) else { return false };
    assert_eq!([20, 21].map(|slot| log.meta(slot).unwrap()), [NEW, LASTING]);
    assert!(log.data_loss() <= loss, "{:?}", log.data_loss());
    log.at(1).is_ok()
}

/// Applies a repair that drops nothing, and copies the batches of an added group.
fn replace_newest_segment(fs: &SimFs, key: Key) {
    let request = RepairOptions { keep_to: Some(key.is_none().into()), ..RepairOptions::default() };
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    request.for_group(None).apply(&retry_reads(Arc::new(fs.clone())), &how).unwrap();
}

#[test]
fn only_the_latest_value_of_a_slot_is_needed() {
    for bits in (0..16).step_by(budget(3, 1)) {
        let key = (bits & 1 != 0).then_some(7);
        let class = if bits & 2 == 0 { Class::Ordered } else { Class::Promise };
        let intact = write(key, class, 9000, [bits & 4 != 0, bits & 8 != 0]);
        for fs in damage_each(&intact, OLD) {
            let repaired = fs.kill_image();
            replace_newest_segment(&repaired, key);
            assert!(opens(&repaired, key, None), "{bits:04b}");
            for round in 0..3 {
                assert!(verifies(&fs) && opens(&fs, key, None), "{bits:04b}, round {round}");
                for name in
                    fs.names(Dir::Root).iter().filter(|it| round == 1 && it.ends_with(".idx"))
                {
                    fs.remove_file(Dir::Root, name);
                }
            }
        }
        for fs in damage_each(&intact, LASTING) {
            let is_good = verifies(&fs);
            // Damage to the copy in the last marker looks like a torn write.
            let loss = (class == Class::Promise).then_some(DataLoss::UnprovenTail);
            assert_eq!([opens(&fs, key, loss), opens(&fs, key, loss)], [is_good; 2], "{bits:04b}");
        }
    }
}

/// Zeroes the newest segment from each batch on. One batch has set both slots, so a log that opens
/// must have both or neither.
fn lose_each_tail(fs: &SimFs, key: Key, context: &str) {
    let newest = hardlog_tests::evidence::segments(fs).pop().unwrap();
    for header in &newest.headers {
        let copy = fs.kill_image();
        let mut bytes = copy.read_file(Dir::Root, &newest.name).unwrap();
        bytes[header.end..].fill(0);
        copy.write_file(Dir::Root, &newest.name, &bytes);
        let Ok((groups, _)) = Groups::open_on(Arc::new(copy), options()) else { continue };
        let Ok(log) = log_of(&groups, key) else { continue };
        let has_value = log.meta(20).is_some_and(|value| value == OLD || value == NEW);
        assert!(has_value || log.meta(21).is_none(), "{context}, from {}", header.end);
    }
}

#[test]
fn no_segment_starts_between_a_corrupt_value_and_its_replacement() {
    for bits in (0..32).step_by(budget(5, 1)) {
        let key = (bits & 1 != 0).then_some(7);
        // An open copies all batches of a small segment.
        let entry_len = if bits & 16 == 0 { 9000 } else { 10 };
        let intact = write(key, Class::Ordered, entry_len, [bits & 2 != 0, bits & 4 != 0]);
        for fs in damage_each(&intact, OLD) {
            if bits & 8 != 0 {
                // The repair may be killed after each rename.
                fs.on_step(move |fs, step| {
                    if step.call == Call::Rename {
                        let killed = fs.kill_image();
                        assert!(opens(&killed, key, None), "{bits:04b}, {step:?}");
                        lose_each_tail(&killed, key, &format!("{bits:04b}, {step:?}"));
                    }
                });
                replace_newest_segment(&fs, key);
                fs.clear_hook();
            }
            assert!(opens(&fs, key, None), "{bits:04b}");
            lose_each_tail(&fs, key, &format!("{bits:04b}"));
        }
    }
}
