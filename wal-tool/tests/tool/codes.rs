//! Builds a directory for each finding code and compares the text and JSON output with the golden
//! files in `codes/`.
//!
//! `UPDATE_SAMPLES=1 cargo test -p wal-tool codes` regenerates the files; review the diff.

use std::{collections::BTreeMap, env, fs, path::Path};

use hardlog::{
    Log,
    fs::{Dir, sim::SimFs},
    inspect::Code,
    internal::layout::segment_name,
};
use serde_json::Value;

use crate::{code, directories as logs, forge::Forge, samples::normalized, text, tool};

/// A finding code, the expected exit code, and a function that builds the directory.
type Case = (&'static str, i32, fn() -> SimFs);

const CASES: [Case; 25] = [
    ("W101", 1, logs::torn),
    ("W102", 1, missing_marker),
    ("W103", 1, leftover_temporary_file),
    ("W104", 1, logs::bad_index),
    ("W105", 1, logs::obsolete_damage),
    ("W106", 1, logs::many_corrupt),
    ("W107", 1, truncated),
    ("W201", 3, logs::bad_header),
    ("W202", 3, logs::bad_payload),
    ("W203", 3, oversized_batch),
    ("W204", 3, unknown_section),
    ("W205", 3, wrong_sequence_number),
    ("W206", 3, crate::modes::invalid_envelope),
    ("W301", 3, logs::gap),
    ("W302", 3, logs::short),
    ("W303", 3, logs::foreign),
    ("W304", 1, one_bad_header_copy),
    ("W401", 3, index_gap),
    ("W402", 3, decreasing_term),
    ("W403", 3, commit_past_the_end),
    ("W404", 0, stale_hard_state),
    ("W501", 3, logs::bad_snapshot),
    ("W502", 3, logs::missing_snapshot),
    ("W503", 3, logs::short_snapshot),
    ("W504", 0, gap_after_snapshot),
];

/// Returns the offset of the batch of entries in the middle of a segment.
fn middle_batch(forge: &Forge) -> usize {
    let all = forge.of_kind(1, false);
    all[all.len() / 2]
}

/// Returns a healthy log in which `change` has edited the bytes of one segment.
fn forged(segment: u64, change: impl FnOnce(&mut Forge)) -> SimFs {
    let disk = logs::healthy();
    let mut forge = Forge::open(&disk, segment);
    change(&mut forge);
    forge.save(&disk);
    disk
}

/// The marker after the first vote is zeroed.
fn missing_marker() -> SimFs {
    forged(1, |forge| {
        let synced_len = forge.initial_synced_len();
        let marker = *forge
            .of_kind(2, true)
            .iter()
            .find(|at| **at > synced_len)
            .expect("a marker follows the initial synced length");
        forge.zero(marker, 88);
    })
}

/// The newest segment is truncated. Its State already holds the final hard state, so the cut does
/// not also cause W404 (a hard state older than the last entry).
pub(crate) fn truncated() -> SimFs {
    let disk = logs::healthy();
    let fs = std::sync::Arc::new(disk.clone());
    let (mut log, _) = Log::open_on(fs, logs::options()).expect("open the log");
    for first in (601..651).step_by(10) {
        log.append(&logs::entries(first..first + 10, 7)).expect("append the entries");
        log.sync().expect("sync the log");
    }
    log.close().expect("close cleanly");
    disk.truncate_file(Dir::Root, &segment_name(6), 20_000);
    disk
}

fn leftover_temporary_file() -> SimFs {
    let disk = logs::healthy();
    disk.write_file(Dir::Tmp, "00000000000000000099.wal", b"half a snapshot");
    disk
}

/// The body length in a batch header is far larger than the segment.
fn oversized_batch() -> SimFs {
    forged(2, |forge| forge.put(middle_batch(forge) + 12, 4, 0x7fff_fff0))
}

/// The first section of a batch has a kind that the format does not define.
fn unknown_section() -> SimFs {
    forged(2, |forge| {
        let at = middle_batch(forge);
        forge.put(at + 40, 2, 77);
        forge.update_header(at);
    })
}

/// A batch has a valid checksum, but its sequence number is too high by 3.
fn wrong_sequence_number() -> SimFs {
    forged(2, |forge| {
        let at = middle_batch(forge);
        forge.put(at + 16, 8, forge.number(at + 16, 8) + 3);
        forge.update_header(at);
    })
}

/// One of the two copies of a segment header has a flipped bit.
fn one_bad_header_copy() -> SimFs {
    let disk = logs::healthy();
    disk.flip_bit(Dir::Root, &segment_name(3), 60, 3);
    disk
}

/// The first entry index of a batch is too high by 3.
fn index_gap() -> SimFs {
    forged(2, |forge| {
        let at = middle_batch(forge);
        forge.put(at + 56, 8, forge.number(at + 56, 8) + 3);
        forge.update_header(at);
    })
}

/// The entries of a batch have term 4, which is lower than that of the entries before them.
fn decreasing_term() -> SimFs {
    forged(4, |forge| {
        let at = middle_batch(forge);
        forge.put(at + 64, 8, 4);
        forge.update_header(at);
    })
}

/// The last hard state has the commit index 700, which is after the last entry.
fn commit_past_the_end() -> SimFs {
    forged(5, |forge| {
        let at = *forge.of_kind(2, false).last().expect("the segment has a hard state batch");
        forge.put(at + 72, 8, 700);
        forge.update_header(at);
    })
}

/// Every hard state record in the last segment has an older term than the last entry.
fn stale_hard_state() -> SimFs {
    forged(5, |forge| {
        let synced_len = forge.initial_synced_len();
        let all = [forge.of_kind(2, false), forge.of_kind(2, true)].concat();
        for at in all.into_iter().filter(|at| *at > synced_len) {
            forge.put(at + 56, 8, 5);
            forge.update_header(at);
        }
    })
}

/// The log was trimmed past its newest snapshot.
pub(crate) fn gap_after_snapshot() -> SimFs {
    let disk = logs::healthy();
    let options = logs::options();
    let (mut log, _) =
        Log::open_on(std::sync::Arc::new(disk.clone()), options).expect("open the log");
    log.trim_prefix(150).expect("trim the log");
    log.close().expect("close cleanly");
    disk
}

#[test]
fn output_for_each_code_matches_its_golden_file() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let mut runs = Vec::new();
    for (name, exit, make) in CASES {
        logs::write_to(&make(), &home.join(name));
        runs.push((name, exit, format!("verify {name}"), format!("verify {name} --json")));
    }
    for (at, disk) in logs::cluster().iter().chain([&logs::forged()]).enumerate() {
        logs::write_to(disk, &home.join(format!("n{}", at + 1)));
    }
    runs.push(("W601", 3, "diff n1 n4".to_owned(), "diff n1 n4 --json".to_owned()));
    runs.push(("W602", 0, "diff n1 n3".to_owned(), "diff n1 n3 --json".to_owned()));
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/codes");
    let mut wrong = Vec::new();
    for (name, exit, human, machine) in &runs {
        let mut all = String::new();
        for arguments in [human, machine] {
            let output = tool(home, arguments);
            let stdout = normalized(&text(&output.stdout));
            assert_eq!(code(&output), *exit, "{arguments}: {stdout}{}", text(&output.stderr));
            assert!(stdout.contains(name), "{arguments} does not report {name}: {stdout}");
            for line in stdout.lines().filter(|_| arguments == human) {
                assert!(line.chars().count() <= 80, "{arguments}: {line}");
            }
            all.push_str(&format!("$ wal-tool {arguments}\n{stdout}$ echo $?\n{exit}\n"));
        }
        let path = golden.join(format!("{name}.txt"));
        if env::var_os("UPDATE_SAMPLES").is_some() {
            fs::create_dir_all(&golden).expect("create the directory");
            fs::write(&path, &all).expect("write the file");
        }
        if fs::read_to_string(&path).unwrap_or_default() != all {
            wrong.push(format!("--- {name}\n{all}"));
        }
    }
    assert!(wrong.is_empty(), "output differs from the golden files:\n{}", wrong.join("\n"));
    let covered: Vec<&str> = runs.iter().map(|run| run.0).collect();
    let mut known: Vec<&str> = Code::ALL.iter().map(|code| code.name()).collect();
    known.sort_unstable();
    assert_eq!(covered, known, "every code needs a test directory");
}

/// Returns the highest severity of a code in the JSON output of its golden file.
fn severity(name: &str) -> String {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/codes/{name}.txt"));
    let session = fs::read_to_string(golden).expect("the golden file is readable");
    let from = session.find("--json\n").expect("the golden file has a run with --json") + 7;
    let object = session[from..].split("$ echo").next().expect("split yields at least one part");
    let object: Value = serde_json::from_str(object).expect("parse the JSON");
    let all = object["findings"].as_array().expect("`findings` is an array").iter();
    let with_this_code = all.filter(|finding| finding["code"] == name);
    let words = ["note", "warning", "error"];
    let worst =
        with_this_code.filter_map(|f| words.iter().position(|word| f["severity"] == **word)).max();
    words[worst.expect("the output has a finding with this code")].to_owned()
}

/// Checks the table of codes in docs/wal-tool.md against `explain` and the golden files.
/// `UPDATE_SAMPLES=1` regenerates the table.
#[test]
fn the_documented_table_of_codes_is_up_to_date() {
    let _guard = crate::PAGES.lock();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/wal-tool.md");
    let doc = fs::read_to_string(&path).expect("docs/wal-tool.md is readable");
    let pages = tool(Path::new("."), "explain all --json").stdout;
    let pages: Value = serde_json::from_slice(&pages).expect("parse the JSON");
    let exits: BTreeMap<&str, i32> =
        CASES.iter().map(|case| (case.0, case.1)).chain([("W601", 3), ("W602", 0)]).collect();
    let mut rows: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for code in Code::ALL {
        let name = code.name();
        let mut pages = pages["pages"].as_array().expect("`pages` is an array").iter();
        let page = pages.find(|page| page["code"] == name).expect(name);
        assert_eq!(page["title"], code.title());
        let link = format!("[{name}](../wal-tool/tests/codes/{name}.txt) {}", code.title());
        rows.entry((exits[name], severity(name))).or_default().insert(name, link);
    }
    let mut table = "| Severity | Exit | Codes |\n|---|---|---|\n".to_owned();
    for ((exit, severity), links) in rows {
        let links: Vec<String> = links.into_values().collect();
        table.push_str(&format!("| {severity} | {exit} | {} |\n", links.join(", ")));
    }
    let from = doc.find("| Severity |").expect("the page has the table of codes");
    let len = doc[from..].find("\n\n").expect("a blank line follows the table") + 1;
    let now = format!("{}{table}{}", &doc[..from], &doc[from + len..]);
    if env::var_os("UPDATE_SAMPLES").is_some() {
        return fs::write(&path, &now).expect("write the file");
    }
    assert!(now == doc, "the table is out of date; expected:\n{table}");
}
