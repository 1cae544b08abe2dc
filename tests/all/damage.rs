//! Opens a small log after every kind of damage. `docs/testing.md` explains the outcomes.
//!
//! `HARDLOG_EVERY_BIT=1` flips every bit. By default the test flips every second bit, and at most
//! one bit per byte in blocks that are all zeros. Compressed and encrypted logs get a smaller
//! sample.

use std::collections::BTreeSet;

use hardlog::OnDamage;
use hardlog_tests::{
    damage::{Damage, Outcome, SampleLog, Table},
    mode::Mode,
};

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
    let every = std::env::var_os("HARDLOG_EVERY_BIT").is_some();
    let other = |damage: &Damage| matches!(damage, Damage::Bit(_, at, bit) if (at + u64::from(*bit)) % 2 == 1);
    let mut damages = sample.damages(every);
    damages.retain(|damage| every || !other(damage));
    let refuse = sample.run_all(&damages, OnDamage::Refuse);
    check(&refuse, "OnDamage::Refuse");
    let wanted = [
        Outcome::Equal,
        Outcome::Refused,
        Outcome::Unproven,
        Outcome::EntryRefused,
        Outcome::SnapshotRefused,
        Outcome::RolledBack,
    ];
    assert_eq!(seen(&refuse), BTreeSet::from(wanted), "{refuse}");
    // The other mode differs only for damaged payloads, so a sample is enough.
    let some = |damage: &&Damage| match damage {
        Damage::Bit(_, at, bit) => every || at % 8 == u64::from(*bit) && at % 3 == 0,
        Damage::Cut(_, len) => every || len % 16 == 0,
        _ => true,
    };
    let some: Vec<Damage> = damages.iter().filter(some).cloned().collect();
    let faulty = sample.run_all(&some, OnDamage::Faulty);
    check(&faulty, "OnDamage::Faulty");
}

#[test]
fn no_damage_to_a_compressed_or_encrypted_log_is_silent() {
    let every = std::env::var_os("HARDLOG_EVERY_BIT").is_some();
    for mode in Mode::WITH_ENVELOPES {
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
            assert!(seen(&table).is_superset(&BTreeSet::from(wanted)), "{mode}: {table}");
        }
    }
}
