//! Opens a small log after every kind of damage. `docs/testing.md` explains the outcomes.
//!
//! `HARDLOG_EVERY_BIT=1` flips every bit. By default the test flips every second bit, and at most
//! one bit per byte in blocks that are all zeros.

use std::collections::BTreeSet;

use hardlog::OnDamage;
use hardlog_tests::damage::{Harm, Outcome, Specimen, Table};

fn check(table: &Table, what: &str) {
    println!("{what}\n{table}");
    assert!(table.bad.is_empty(), "{what}\n{table}");
}

/// The set of outcomes that occurred.
fn seen(table: &Table) -> BTreeSet<Outcome> {
    table.counts.keys().map(|(_, outcome)| outcome.clone()).collect()
}

#[test]
fn no_damage_is_silent_and_none_is_a_panic() {
    let specimen = Specimen::new().unwrap();
    let names: Vec<&str> = specimen.files().iter().map(|(_, name)| name.as_str()).collect();
    let count = |end: &str| names.iter().filter(|name| name.ends_with(end)).count();
    assert_eq!((count(".wal"), count(".idx"), count(".snap")), (3, 2, 1), "{names:?}");
    let every = std::env::var_os("HARDLOG_EVERY_BIT").is_some();
    let other =
        |harm: &Harm| matches!(harm, Harm::Bit(_, at, bit) if (at + u64::from(*bit)) % 2 == 1);
    let mut harms = specimen.harms(every);
    harms.retain(|harm| every || !other(harm));
    let refuse = specimen.suffer(&harms, OnDamage::Refuse);
    check(&refuse, "OnDamage::Refuse");
    let wanted = [
        Outcome::Equal,
        Outcome::Refused,
        Outcome::Unproven,
        Outcome::EntryRefused,
        Outcome::SnapshotRefused,
        Outcome::AsOnce,
    ];
    assert_eq!(seen(&refuse), BTreeSet::from(wanted), "{refuse}");
    // The other mode differs only for damaged payloads, so a sample is enough.
    let some = |harm: &&Harm| match harm {
        Harm::Bit(_, at, bit) => every || at % 8 == u64::from(*bit) && at % 3 == 0,
        Harm::Cut(_, len) => every || len % 16 == 0,
        _ => true,
    };
    let some: Vec<Harm> = harms.iter().filter(some).cloned().collect();
    let faulty = specimen.suffer(&some, OnDamage::Faulty);
    check(&faulty, "OnDamage::Faulty");
}
