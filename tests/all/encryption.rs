//! Checks whole encrypted directories: what their files reveal, and what works without the key.

mod canaries;
mod nonces;

use std::{io::Write, sync::Arc};

use hardlog::{
    Entry, EntryId, Error, Groups, Log, MasterKey, OnDamage, Options, SnapshotMark,
    backup::{backup, restore},
    error::KeyError,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Outcome, VerifyOptions, verify, verify_with_keys},
    repair::{ApplyOptions, RepairError, RepairOptions, apply, recover},
};
use hardlog_tests::{
    crash::world::options,
    damage::{Damage, SampleLog},
    files,
    mode::{Mode, key},
    repair::plan_with,
    view::View,
};

fn shared(fs: &SimFs) -> Arc<dyn Fs> {
    Arc::new(fs.clone())
}

fn append(log: &mut Log, payload: impl Into<bytes::Bytes>) -> Entry {
    let entry = Entry::new(log.next_log_index(), 1, payload);
    log.append(std::slice::from_ref(&entry)).unwrap();
    entry
}

fn write_snapshot(log: &Log, id: EntryId, meta: &[u8], payload: &[u8]) -> SnapshotMark {
    let mut writer = log.snapshots().begin(id, meta).unwrap();
    writer.write_all(payload).unwrap();
    writer.commit().unwrap()
}

/// Backs up and restores `fs` without a key. Returns the backup and the restored directory.
fn backed_up_and_restored(fs: &SimFs) -> (SimFs, SimFs) {
    let (saved, restored) = (SimFs::new(2), SimFs::new(3));
    let reports = [backup(fs, &saved, &mut |_| {}), restore(&saved, &restored, &mut |_| {})];
    for report in reports.map(|result| result.unwrap().report) {
        assert!(matches!(report.outcome(), Outcome::Clean | Outcome::Heals), "{report}");
    }
    (saved, restored)
}

/// Calls everything that needs the key, and returns the name and the error of each call.
fn errors_with(fs: &SimFs, options: &Options) -> Vec<(&'static str, Option<Error>)> {
    let of_repair = |error: Option<RepairError>| match error? {
        RepairError::Log(error) => Some(error),
        other => panic!("the repair went past the key check: {other}"),
    };
    let (repair_options, target) = (RepairOptions::default(), SimFs::new(5));
    let how = ApplyOptions { options: options.clone(), ..ApplyOptions::default() };
    let tolerant = options.clone().on_damage(OnDamage::Faulty).create_if_missing(true);
    let verified = verify_with_keys(fs, VerifyOptions::new(), options.master_keys(), &mut |_| {});
    let errors = vec![
        ("open", Log::open_on(shared(fs), options.clone()).err()),
        ("open as groups", Groups::open_on(shared(fs), tolerant).err()),
        ("examine", Log::examine_on(shared(fs), shared(&target), options.clone()).err()),
        ("verify", verified.err()),
        ("plan", of_repair(plan_with(fs, &repair_options, options).err())),
        ("apply", of_repair(apply(&shared(fs), &repair_options, &how).err())),
        ("recover", of_repair(recover(fs, &shared(&target), &repair_options, options).err())),
    ];
    assert!(files::contents(&target).is_empty(), "the target directory was written to");
    errors
}

/// The key error must take precedence over damage, so that a mistyped key never starts a repair.
#[test]
fn a_wrong_or_missing_key_changes_no_byte_even_if_the_directory_is_damaged() {
    let sample = SampleLog::in_mode(9, Mode::EncryptedCompressed).unwrap();
    let right = sample.options().master_keys().last().map(MasterKey::id);
    let mut damages = sample.damages(false);
    damages.retain(|damage| match *damage {
        Damage::Bit(_, at, bit) => at % 8 == u64::from(bit) && at % 1021 == 150,
        Damage::Cut(_, len) => len % 4099 == 0,
        Damage::Zero(file, block) => block % 4 == 0 && !sample.is_empty_block(file, block * 512),
        Damage::Missing(_) | Damage::BothHeaders(_) | Damage::Swap(..) => true,
        Damage::Repeat(..) | Damage::Old(..) => false,
    });
    assert!(damages.len() > 80, "{} kinds of damage", damages.len());
    for damage in [None].into_iter().chain(damages.iter().map(Some)) {
        let fs = damage.map_or_else(|| sample.fs(), |damage| sample.damaged(damage));
        // An open with the right key would delete these leftovers.
        fs.write_file(Dir::Tmp, "leftover", b"unfinished");
        fs.write_file(Dir::Snapshots, "00000000000000000020-0000000003.snap.1.part", b"unfinished");
        let before = files::contents(&fs);
        for keys in [vec![], vec![key(1), key(2)]] {
            for (call, error) in errors_with(&fs, &options().keys(keys)) {
                let Some(Error::Key { why: KeyError::Missing { needed, .. }, .. }) = error else {
                    panic!("{damage:?}: {call} returned {error:?}");
                };
                assert_eq!(Some(needed), right, "{damage:?}: {call}");
            }
            assert!(files::contents(&fs) == before, "{damage:?}: files were modified");
        }
    }
}

#[test]
fn a_backup_is_made_and_restored_without_the_key_and_opens_only_with_it() {
    for mode in [Mode::Encrypted, Mode::EncryptedCompressed] {
        let sample = SampleLog::in_mode(9, mode).unwrap();
        let (_, restored) = backed_up_and_restored(&sample.fs());
        let keyless = Log::open_on(shared(&restored), options());
        assert!(matches!(keyless, Err(Error::Key { .. })), "{mode}: {keyless:?}");
        let (mut log, _) = Log::open_on(shared(&restored), sample.options()).unwrap();
        log.acknowledge_loss().unwrap();
        assert_eq!(&View::of(&log).unwrap(), sample.undamaged_view(), "{mode}");
        log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
    }
}

/// Checksums cover the stored bytes, so the key adds nothing unless a checksum was forged.
#[test]
fn verify_reports_the_same_damage_with_and_without_the_key() {
    let sample = SampleLog::in_mode(9, Mode::EncryptedCompressed).unwrap();
    let options = sample.options();
    let outcome = |fs: &SimFs| {
        let keyless = verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        let keyed = verify_with_keys(fs, VerifyOptions::new(), options.master_keys(), &mut |_| {});
        let keyed = keyed.unwrap();
        assert!(keyless.unauthenticated && !keyed.unauthenticated);
        let [without, with] = [&keyless, &keyed]
            .map(|report| report.findings.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(without, with);
        keyless.outcome()
    };
    assert_eq!(outcome(&sample.fs()), Outcome::Clean);
    let mut damages = sample.damages(false);
    damages.retain(|damage| match *damage {
        Damage::Zero(file, block) => !sample.is_empty_block(file, block * 512),
        _ => false,
    });
    let outcomes: Vec<_> = damages.iter().map(|damage| outcome(&sample.damaged(damage))).collect();
    for wanted in [Outcome::Heals, Outcome::Damaged] {
        assert!(outcomes.contains(&wanted), "{wanted:?}: {outcomes:?}");
    }
}
