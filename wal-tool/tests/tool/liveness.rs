//! `dump` tells the entries that a log has from those that it has dropped.

use std::{path::Path, sync::Arc};

use hardlog::{
    Batch, Entry, Groups,
    fs::sim::{Rng, SimFs},
};

use crate::{
    code, directories as logs,
    drills::set_up,
    keys::{json, succeed},
    text, tool,
};

/// Writes random appends, truncations, trims and resets. Entries that replace each other have the
/// same id. Returns the payloads that remain.
fn history(seed: u64, key: Option<u64>) -> (SimFs, Vec<String>) {
    let disk = SimFs::new(seed);
    let mut rng = Rng::new(seed);
    let groups = Groups::create_on(Arc::new(disk.clone()), logs::options()).expect("create it");
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).expect("get it");
    let mut first = 1;
    let mut next = 1;
    for step in 0..30 {
        let mut batch = Batch::new();
        for part in 0..4 {
            match rng.below(60) {
                0 => {
                    next = first;
                    batch.reset(first, None)
                }
                1..4 => {
                    first = next.min(first + 2);
                    batch.trim_prefix(first)
                }
                4..14 => {
                    next = first.max(next.saturating_sub(rng.next_u64() % 6));
                    batch.trim_tail(next)
                }
                _ => {
                    next += 1;
                    batch.append([Entry::new(next - 1, 1, format!("{step}.{part}"))])
                }
            };
        }
        log.write(&batch).expect("write the batch");
        if step % 8 == 7 {
            log.rotate_now().expect("start a segment");
        }
    }
    let live = (first..next).map(|index| text(&log.at(index).expect("read it").payload)).collect();
    drop(log);
    groups.close().expect("close cleanly");
    (disk, live)
}

/// Returns the payloads that a dump shows as live, and the number of the other entries.
fn dumped(home: &Path, arguments: &str) -> (Vec<String>, usize) {
    let dump = json(home, &format!("dump n1 --kind entry --value utf8 {arguments}"));
    let rows = dump["rows"].as_array().expect("the dump has rows");
    let live = rows.iter().filter(|row| row["live"] == true);
    let live = live.map(|row| row["utf8"].as_str().expect("it has a payload").to_owned());
    (live.collect(), rows.iter().filter(|row| row["removed"].is_string()).count())
}

#[test]
fn exactly_the_entries_that_the_log_reads_are_shown_as_live() {
    for seed in 0..8 {
        let key = (seed % 2 == 1).then_some(7);
        let (disk, live) = history(seed, key);
        let home = set_up(&[("n1", disk)]);
        let group = if key.is_some() { "--group 7" } else { "" };
        let dump = |options| dumped(home.path(), &format!("{group} {options}"));
        let (marked_live, removed_count) = dump("");
        assert_eq!(marked_live, live, "seed {seed}");
        let printed = succeed(home.path(), &format!("dump n1 {group}"));
        let marks = ["TRUNCATED", "TRIMMED"].map(|word| printed.matches(word).count());
        assert!(removed_count > 0 && marks[0] + marks[1] == removed_count, "{printed}");
        let count = live.len().min(8);
        assert_eq!(dump("--tail 8"), (live[live.len() - count..].to_vec(), 0), "seed {seed}");
        assert_eq!(dump("--live --limit 8"), (live[..count].to_vec(), 0), "seed {seed}");
        assert_eq!(dump("--live"), (live, 0), "seed {seed}");
    }
}

#[test]
fn a_selection_does_not_hide_the_damage_in_it() {
    let home = set_up(&[("n1", logs::bad_payload()), ("n2", logs::bad_header())]);
    for arguments in ["n1 --live", "n2 --live", "n1 200.. --limit 1", "n1 200.. --live --limit 1"] {
        assert_eq!(code(&tool(home.path(), &format!("dump {arguments} --json"))), 3, "{arguments}");
    }
}
