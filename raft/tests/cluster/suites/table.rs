//! Checks the table in `docs/raft-suites.md` against this binary. Every test in the table must
//! exist, every suite test must be in the table, and the real-time column must be accurate.
//!
//! This binary's tests are found with `--list`, and the library's unit tests by searching its
//! sources. Whether they pass is checked by the test run itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
    process::Command,
};

use super::real;

const HEADER: &str =
    "| Suite | Test name | Rust test | Runs in virtual time | Runs in real time | Passes |";

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
struct Row<'a> {
    suite: &'a str,
    name: &'a str,
    path: &'a str,
    virtual_time: &'a str,
    real_time: &'a str,
    passes: &'a str,
}

fn rows(text: &str) -> Vec<Row<'_>> {
    let body = text.lines().skip_while(|line| *line != HEADER).skip(2);
    let cells = body.map(|line| line.split('|').map(str::trim).collect::<Vec<_>>());
    let body = cells.take_while(|cells| cells.len() == 8);
    body.map(|cells| Row {
        suite: cells[1],
        name: cells[2],
        path: cells[3].trim_matches('`'),
        virtual_time: cells[4],
        real_time: cells[5],
        passes: cells[6],
    })
    .collect()
}

/// Returns the names of all suite tests, without the `suites::` prefix.
fn suite_tests() -> BTreeSet<String> {
    let this = env::current_exe().expect("the path of the test binary should be known");
    let output = Command::new(this).arg("--list").output().expect("the binary runs again");
    let text = String::from_utf8(output.stdout).expect("test names should be UTF-8");
    let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
    names.filter_map(|name| name.strip_prefix("suites::")).map(str::to_owned).collect()
}

/// `core::tests::elections::x` is the function `x` in `src/core/tests/elections.rs`.
fn is_in_the_package(path: &str) -> bool {
    let Some((module, name)) = path.rsplit_once("::") else { return false };
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(module.replace("::", "/"));
    let text = fs::read_to_string(file.with_extension("rs")).unwrap_or_default();
    text.contains(&format!("#[test]\nfn {name}()"))
}

/// Returns the discrepancies between the table and the existing tests.
fn problems(rows: &[Row<'_>], existing: &BTreeSet<String>, real: &BTreeSet<&str>) -> Vec<String> {
    let mut found = Vec::new();
    let mut named = BTreeMap::<&str, u32>::new();
    for row in rows {
        *named.entry(row.path).or_default() += 1;
        if !existing.contains(row.path) && !is_in_the_package(row.path) {
            found.push(format!("{}: there is no test {}", row.name, row.path));
        }
        let in_real_time = real.contains(row.name) || row.path.starts_with("real::");
        if in_real_time == row.real_time.is_empty() {
            found.push(format!("{}: in real time {:?}", row.name, row.real_time));
        }
        if row.virtual_time.is_empty() != row.path.starts_with("real::") {
            found.push(format!("{}: in virtual time {:?}", row.name, row.virtual_time));
        }
        if row.passes != "yes" {
            found.push(format!("{}: passes {:?}", row.name, row.passes));
        }
    }
    for (path, times) in named {
        if times > 1 {
            found.push(format!("{path} is named {times} times"));
        }
    }
    for test in existing.iter().filter(|test| test.contains("::test_")) {
        if !rows.iter().any(|row| row.path == test) {
            found.push(format!("{test} is not in the table"));
        }
    }
    for name in real {
        if !rows.iter().any(|row| row.name == *name) {
            found.push(format!("{name} runs in real time and is not in the table"));
        }
    }
    found
}

#[test]
fn the_table_matches_the_existing_tests() {
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/raft-suites.md");
    let text = fs::read_to_string(readme).expect("the page should be readable");
    let rows = rows(&text);
    let real: BTreeSet<&str> = real::names().collect();
    let problems = problems(&rows, &suite_tests(), &real);
    assert!(problems.is_empty(), "{problems:#?}");
    for (suite, count) in [("MIT 2", 28), ("MIT 3", 23), ("MIT 4", 8), ("raft-consensus", 23)] {
        assert_eq!(rows.iter().filter(|row| row.suite.starts_with(suite)).count(), count);
    }
    assert_eq!(rows.iter().filter(|row| row.suite == "eliben").count(), 30);
}

#[test]
fn an_inaccurate_table_is_rejected() {
    let row = |path, real_time| Row {
        suite: "MIT 2A",
        name: "ReElection",
        path,
        virtual_time: "yes",
        real_time,
        passes: "yes",
    };
    let existing = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let real = BTreeSet::from(["ReElection"]);
    let one: BTreeSet<String> = existing(&["a::test_one"]);
    assert_eq!(problems(&[row("a::test_one", "yes")], &one, &real), Vec::<String>::new());
    for (rows, existing) in [
        (vec![row("a::test_two", "yes")], one.clone()),
        (vec![row("a::test_one", "")], one.clone()),
        (vec![row("a::test_one", "yes"), row("a::test_one", "yes")], one.clone()),
        (vec![row("a::test_one", "yes")], existing(&["a::test_one", "b::test_more"])),
        (vec![Row { passes: "", ..row("a::test_one", "yes") }], one.clone()),
        (vec![Row { virtual_time: "", ..row("a::test_one", "yes") }], one),
        (Vec::new(), BTreeSet::new()),
    ] {
        assert!(!problems(&rows, &existing, &real).is_empty(), "{rows:?}");
    }
    assert!(is_in_the_package("core::tests::elections::same_term_double_vote_prevented"));
    assert!(!is_in_the_package("core::tests::elections::no_such_test"));
}
