//! Opens a small log after every kind of damage. `hardlog_tests::damage` explains the outcomes.
//!
//! `HARDLOG_EVERY_BIT=1` flips every bit. At full effort the test flips every second bit, and at
//! most one bit per byte in blocks that are all zeros. Compressed and encrypted logs get a smaller
//! sample.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::OnDamage;
use hardlog_effort::is_full;
use hardlog_tests::{
    damage::{Damage, Outcome, SampleLog, Table},
    mode::Mode,
};

/// Whether `HARDLOG_EVERY_BIT` asks for all cases instead of a sample.
pub(crate) fn every_bit() -> bool {
    std::env::var_os("HARDLOG_EVERY_BIT").is_some()
}

/// Whether the cases are numerous enough to produce every outcome.
pub(crate) fn is_thorough() -> bool {
    is_full() || every_bit()
}

/// In a quick run, keeps about `count` evenly spaced cases of each kind of damage.
pub(crate) fn thin(damages: Vec<Damage>, count: usize) -> Vec<Damage> {
    if is_thorough() {
        return damages;
    }
    let mut by_kind = BTreeMap::<_, Vec<Damage>>::new();
    damages.into_iter().for_each(|damage| by_kind.entry(damage.kind()).or_default().push(damage));
    let sample = |all: Vec<Damage>| {
        let step = all.len().div_ceil(count);
        all.into_iter().skip(step / 2).step_by(step)
    };
    by_kind.into_values().flat_map(sample).collect()
}

fn check(table: &Table, what: &str) {
    println!("{what}\n{table}");
    assert!(table.bad.is_empty(), "{what}\n{table}");
}

/// The set of outcomes that occurred.
fn seen(table: &Table) -> BTreeSet<Outcome> {
    table.counts.keys().map(|(_, outcome)| outcome.clone()).collect()
}

#[test]
fn no_damage_is_silent_or_causes_a_panic() {
    let sample = SampleLog::new().unwrap();
    let names: Vec<&str> = sample.files().iter().map(|(_, name)| name.as_str()).collect();
    let count = |end: &str| names.iter().filter(|name| name.ends_with(end)).count();
    assert_eq!((count(".wal"), count(".idx"), count(".snap")), (3, 2, 1), "{names:?}");
    let every = every_bit();
    let other = |damage: &Damage| matches!(damage, Damage::Bit(_, at, bit) if (at + u64::from(*bit)) % 2 == 1);
    let mut damages = sample.damages(every);
    damages.retain(|damage| every || !other(damage));
    let refuse = sample.run_all(&thin(damages.clone(), 40), OnDamage::Refuse);
    check(&refuse, "OnDamage::Refuse");
    let wanted = [
        Outcome::Equal,
        Outcome::Refused,
        Outcome::Unproven,
        Outcome::EntryRefused,
        Outcome::SnapshotRefused,
        Outcome::RolledBack,
    ];
    assert!(seen(&refuse) == BTreeSet::from(wanted) || !is_thorough(), "{refuse}");
    // The other mode differs only for damaged payloads, so a sample is enough.
    let some = |damage: &&Damage| match damage {
        Damage::Bit(_, at, bit) => every || at % 8 == u64::from(*bit) && at % 3 == 0,
        Damage::Cut(_, len) => every || len % 16 == 0,
        _ => true,
    };
    let some: Vec<Damage> = damages.iter().filter(some).cloned().collect();
    let faulty = sample.run_all(&thin(some, 15), OnDamage::Faulty);
    check(&faulty, "OnDamage::Faulty");
}

#[test]
fn no_damage_to_a_compressed_or_encrypted_log_is_silent() {
    let every = every_bit();
    for mode in Mode::NOT_PLAIN.into_iter().skip(if is_thorough() { 0 } else { 2 }) {
        let sample = SampleLog::in_mode(9, mode).unwrap();
        let mut damages = sample.damages(every);
        damages.retain(|damage| match *damage {
            Damage::Bit(file, at, bit) => {
                let step = if sample.is_empty_block(file, at) { 509 } else { 13 };
                every || at % 8 == u64::from(bit) && at % step == 0
            }
            Damage::Cut(_, len) => every || len % 251 == 0,
            _ => true,
        });
        let damages = thin(damages, 2);
        for on_damage in [OnDamage::Refuse, OnDamage::Faulty] {
            let table = sample.run_all(&damages, on_damage);
            check(&table, &format!("{mode}, {on_damage:?}"));
            let wanted = [
                Outcome::Equal,
                Outcome::Refused,
                Outcome::Unproven,
                Outcome::EntryRefused,
                Outcome::SnapshotRefused,
            ];
            let has_all = seen(&table).is_superset(&BTreeSet::from(wanted));
            assert!(has_all || !is_thorough(), "{mode}: {table}");
        }
    }
}
