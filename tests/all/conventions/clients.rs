//! Checks that the engine and wal-tool learn who wrote a log only from its mark. A new client, or a
//! new use of a client's slots, fails here until it is listed.

use std::collections::BTreeSet;

use super::{Source, sources};

/// Each crate that writes logs for an application, and the code with which it marks them.
const CLIENTS: [(&str, &str); 5] = [
    ("adapters/core/", "client.mark("),
    ("adapters/openraft/", "prepare_log(&mut log, Client::Openraft)"),
    ("adapters/raft-engine/", "OWNER_SLOT"),
    ("adapters/raft-rs/", "prepare_log(&mut storage.log, Client::RaftRs)"),
    ("raft/", "Client::Node.mark(false)"),
];

/// The files outside `clients/` that name a slot of a client. None of them may infer the client.
const SLOT_USERS: [&str; 9] = [
    // This defines the keys.
    "storage/src/hard_state/slots.rs",
    // This uses slots of a log of its own.
    "storage/src/repair/damaged_log/staging.rs",
    // These keep a possible record of a loss, whoever wrote it.
    "storage/src/repair/plan/log/rewind.rs",
    "storage/src/repair/salvage.rs",
    // These ask `Client::of` first.
    "storage/src/inspect/advice.rs",
    "wal-tool/src/report/hard_state.rs",
    // These read a key that hardlog-raft-engine has reserved.
    "wal-tool/src/report/advice.rs",
    "wal-tool/src/plan/summary.rs",
    // This ignores a snapshot with a reserved id.
    "storage/src/repair/plan/log/snapshot.rs",
];

/// The files outside `clients/` that ask who wrote a log.
const ASKERS: [&str; 9] = [
    "storage/src/assess/ledger/snapshots.rs",
    "storage/src/inspect/diff/compare.rs",
    "storage/src/inspect/report.rs",
    "storage/src/read/faulty/detect.rs",
    "storage/src/repair/plan/log/companion.rs",
    "storage/src/repair/salvage.rs",
    "wal-tool/src/commands/values.rs",
    "wal-tool/src/report/advice.rs",
    "wal-tool/src/report/hard_state.rs",
];

/// Returns the files of the engine and of wal-tool whose code, apart from tests, has one of `words`.
fn users<'a>(sources: &'a [Source], words: &[&str]) -> BTreeSet<&'a str> {
    let is_user = |source: &&Source| {
        let path = &source.path;
        (source.is_engine() || path.starts_with("wal-tool/src/") && !source.is_test())
            && !path.starts_with("storage/src/clients/")
            && source.code().iter().any(|(_, line)| {
                let line = line.replace("META_SLOTS_MAX", "");
                words.iter().any(|word| line.contains(word))
            })
    };
    sources.iter().filter(is_user).map(|source| source.path.as_str()).collect()
}

#[test]
fn every_client_marks_its_logs() {
    let sources = sources();
    let marks = |(dir, code): &(&str, &str)| {
        let mut own = sources.iter().filter(|it| it.path.starts_with(&format!("{dir}src/")));
        own.any(|source| source.text.contains(code))
    };
    assert_eq!(CLIENTS.iter().find(|client| !marks(client)), None);
    for dir in sources.iter().filter_map(|source| source.path.strip_suffix("src/lib.rs")) {
        // hardlog-import writes through hardlog-raft-engine.
        let is_listed = dir == "adapters/import/" || CLIENTS.iter().any(|it| it.0 == dir);
        assert!(is_listed || !dir.starts_with("adapters/"), "{dir} has no mark");
    }
}

#[test]
fn every_place_that_depends_on_the_client_is_listed() {
    let sources = sources();
    let keys = ["_SLOT", "Client::SLOT", "Slots::VOTE", "Slots::COMMITTED", "Slots::STAGED"];
    assert_eq!(users(&sources, &keys), BTreeSet::from(SLOT_USERS));
    let questions = ["Client::of(", "OpenraftSlots::detect(", "is_companion("];
    assert_eq!(users(&sources, &questions), BTreeSet::from(ASKERS));
}
