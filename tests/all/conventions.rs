//! Checks project conventions that no lint covers, by scanning the source files.
//!
//! Each rule is a function from files to violations, and has a test with a file that violates it.

mod clients;
mod discards;
mod layers;

use std::{fs, path::PathBuf};

use hardlog_effort::files::name;

/// A source file, with its path relative to the repository root.
struct Source {
    path: String,
    text: String,
}

/// A `DURABILITY:` comment must start at most this many lines above its sync.
const COMMENT_LINES: usize = 6;

#[test]
fn every_sync_of_the_engine_has_a_durability_comment() {
    assert_none(uncommented_syncs(&sources()));
}

#[test]
fn only_the_disk_modules_call_the_operating_system() {
    assert_none(outside_fs(&sources()));
}

#[test]
fn only_the_disk_modules_and_the_prefetch_contain_unsafe_code() {
    assert_none(misplaced_unsafe(&sources()));
}

#[test]
fn the_codec_the_verdicts_and_the_protocol_are_pure() {
    assert_none(impure(&sources()));
}

#[test]
fn only_the_codecs_distinguish_a_single_log_from_groups() {
    assert_none(format_tests(&sources()));
}

#[test]
fn there_is_no_placeholder_code_and_no_allow_attribute() {
    assert_none(unfinished(&sources()));
}

#[test]
fn every_file_has_module_documentation() {
    assert_none(undocumented(&sources()));
}

#[test]
fn every_package_obeys_the_lints_of_the_workspace() {
    let root = hardlog_tests::repository();
    let workspace = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let members = workspace.lines().find(|line| line.starts_with("members")).unwrap();
    let members: Vec<&str> = members.split('"').skip(1).step_by(2).collect();
    assert!(members.contains(&"storage") && members.contains(&"tests"), "{members:?}");
    for member in members {
        let manifest = fs::read_to_string(root.join(member).join("Cargo.toml")).unwrap();
        assert!(manifest.contains("[lints]\nworkspace = true"), "{member} sets no lints");
    }
}

fn assert_none(violations: Vec<String>) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// All Rust files of the repository.
fn sources() -> Vec<Source> {
    let root = hardlog_tests::repository();
    let read = |path: PathBuf| {
        let text = fs::read_to_string(root.join(&path)).unwrap();
        Source { path: path.to_string_lossy().into_owned(), text }
    };
    let paths = hardlog_tests::repository_paths().into_iter();
    let found: Vec<_> = paths.filter(|path| name(path).ends_with(".rs")).map(read).collect();
    assert!(found.len() > 20, "only {} files under {}", found.len(), root.display());
    found
}

impl Source {
    /// Whether the file holds only tests.
    fn is_test(&self) -> bool {
        let dirs_and_name: Vec<&str> = self.path.split('/').collect();
        let of_tests = ["tests", "tests.rs", "format_examples.rs", "benches", "fuzz"];
        dirs_and_name.iter().any(|part| of_tests.contains(part))
    }

    fn is_engine(&self) -> bool {
        self.path.starts_with("storage/src/") && !self.is_test()
    }

    fn is_disk_module(&self) -> bool {
        let modules = ["disk.rs", "disk/", "map.rs", "staging.rs", "windows.rs", "windows/"];
        modules.iter().any(|name| self.path.starts_with(&format!("storage/src/fs/{name}")))
    }

    /// Returns the numbered lines without comments, up to the inline test module.
    fn code(&self) -> Vec<(usize, &str)> {
        let mut code = Vec::new();
        let mut lines = self.text.lines().enumerate().peekable();
        while let Some((i, line)) = lines.next() {
            let tests = line.trim() == "#[cfg(test)]"
                && lines
                    .peek()
                    .is_some_and(|next| next.1.starts_with("mod ") && next.1.ends_with('{'));
            if tests {
                break;
            }
            let uncommented = match line.trim_start().strip_prefix("//") {
                Some(_) => "",
                None => line.split(" // ").next().unwrap_or_default(),
            };
            code.push((i + 1, uncommented));
        }
        code
    }

    fn violation(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

/// Receivers whose `sync` only delegates to a function that has the comment.
const PASSED_ON: [&str; 5] = ["self", "self.wal", "self.log", "wal", "syncer()"];

fn uncommented_syncs(files: &[Source]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|f| f.is_engine() && !f.path.starts_with("storage/src/fs/")) {
        let all: Vec<&str> = file.text.lines().collect();
        for (number, line) in file.code() {
            let sync = line.split_once(".sync(").is_some_and(|(receiver, _)| {
                !PASSED_ON.iter().any(|known| {
                    let before = receiver.strip_suffix(known);
                    before.is_some_and(|b| !b.ends_with(|c: char| c.is_alphanumeric() || c == '_'))
                })
            });
            if !sync && !line.contains(".sync_dir(") && !line.contains(".sync_names(") {
                continue;
            }
            let above = &all[number.saturating_sub(1 + COMMENT_LINES)..number];
            if !above.iter().any(|line| line.contains("DURABILITY:")) {
                violations
                    .push(file.violation(number, "a sync without a DURABILITY: comment above"));
            }
        }
    }
    violations
}

/// Finds uses of operating system APIs outside the disk modules. `Errno` is allowed in `fs/`,
/// because the simulated disk needs it to fail as a real disk does. Key files are read directly,
/// because they are outside the log's directory.
fn outside_fs(files: &[Source]) -> Vec<String> {
    let is_allowed =
        |f: &&Source| f.is_disk_module() || f.path == "storage/src/envelope/key_file.rs";
    let banned = ["rustix", "fs2", "memmap2", "libc", "windows_sys", "std::fs", "std::os"];
    let mut violations = Vec::new();
    for file in files.iter().filter(|f| f.is_engine() && !is_allowed(f)) {
        let text = match file.path.starts_with("storage/src/fs/") {
            true => file.text.replace("rustix::io::Errno", "Errno"),
            false => file.text.clone(),
        };
        violations.extend(mentions(&Source { path: file.path.clone(), text }, &banned));
    }
    violations
}

/// The lint `unsafe_code` is not enough, because any file can silence it.
fn misplaced_unsafe(files: &[Source]) -> Vec<String> {
    let is_allowed = |f: &Source| f.is_disk_module() || f.path == "storage/src/cpu/prefetch.rs";
    let checked = files.iter().filter(|f| f.is_engine() && !is_allowed(f));
    checked.flat_map(|file| mentions(file, &["unsafe"])).collect()
}

fn impure(files: &[Source]) -> Vec<String> {
    let pure = [
        "storage/src/assess/effect.rs",
        "storage/src/assess/ledger",
        "storage/src/batch/",
        "storage/src/segment/header.rs",
        "storage/src/segment/verdict.rs",
        "storage/src/snapshot/format.rs",
        "storage/src/space/",
        "raft/src/core/",
        "raft/src/membership/",
        "raft/src/membership.rs",
        "raft/src/core.rs",
    ];
    let banned = [
        "std::fs",
        "std::io",
        "std::net",
        "std::time",
        "std::thread",
        "std::env",
        "std::process",
        "rand",
        "Instant",
        "SystemTime",
        "RandomState",
    ];
    let mut violations = Vec::new();
    let pure = |file: &&Source| !file.is_test() && pure.iter().any(|p| file.path.starts_with(p));
    for file in files.iter().filter(pure) {
        violations.extend(mentions(file, &banned));
    }
    violations
}

fn unfinished(files: &[Source]) -> Vec<String> {
    // Split up, so that this file does not violate the rule.
    let banned = [
        concat!("to", "do!("),
        concat!("unimple", "mented!("),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
        concat!("#[al", "low("),
        concat!("db", "g!("),
    ];
    let mut violations = Vec::new();
    for file in files {
        for (i, line) in file.text.lines().enumerate() {
            for word in banned.iter().filter(|word| line.contains(*word)) {
                violations.push(file.violation(i + 1, word));
            }
        }
    }
    violations
}

fn undocumented(files: &[Source]) -> Vec<String> {
    let silent = files.iter().filter(|file| !file.is_test() && !file.text.starts_with("//!"));
    silent.map(|file| file.violation(1, "no module documentation")).collect()
}

/// Finds the names of the two disk formats outside the codecs.
fn format_tests(files: &[Source]) -> Vec<String> {
    let codecs =
        ["batch/", "segment/header.rs", "group/format.rs", "group/index/file", "repair/format.rs"];
    // These choose the format of a new directory, and upgrade it when a group is added. The
    // formula for disk space predicts that choice.
    let choosers = ["write/rotation/create.rs", "log/groups.rs", "space/formula.rs"];
    let test_support = ["fuzzing.rs", "format_examples.rs", "segment/scan/test_segment.rs"];
    let allowed = [&codecs[..], &choosers, &test_support].concat();
    let is_checked = |file: &&Source| {
        file.is_engine()
            && !allowed.iter().any(|path| file.path["storage/src/".len()..].starts_with(path))
    };
    let banned = ["Format::Groups", "Format::SingleLog"];
    files.iter().filter(is_checked).flat_map(|file| mentions(file, &banned)).collect()
}

/// Finds uses of the banned paths or words, including within `use std::{…}`.
fn mentions(file: &Source, banned: &[&str]) -> Vec<String> {
    let mut violations = Vec::new();
    let mut inside_std = false;
    for (number, line) in file.code() {
        inside_std |= line.trim_start().starts_with("use std::{");
        for word in banned {
            let std = word.strip_prefix("std::").filter(|_| inside_std);
            if has_word(line, word) || std.is_some_and(|word| has_word(line, word)) {
                violations.push(file.violation(number, word));
            }
        }
        inside_std &= !line.contains(';');
    }
    violations
}

/// Whether `line` contains `word` as a whole identifier or path.
fn has_word(line: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let (before, after) = (&line[..at], &line[at + word.len()..]);
        !before.ends_with(part) && !after.starts_with(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> [Source; 1] {
        [Source { path: path.to_owned(), text: text.to_owned() }]
    }

    #[test]
    fn a_sync_without_a_comment_is_noticed() {
        let silent = |text| uncommented_syncs(&file("storage/src/write/mod.rs", text)).len();
        assert_eq!(silent("    self.file.sync()?;"), 1);
        assert_eq!(silent("    file\n        .sync()?;"), 1);
        assert_eq!(silent("    fs.sync_dir(Dir::Root)?;"), 1);
        assert_eq!(silent("// DURABILITY: because\nself.file.sync()?;"), 0);
        assert_eq!(silent("// DURABILITY: far\n\n\n\n\n\n\nself.file.sync()?;"), 1);
        assert_eq!(silent("self.sync()?; self.wal.sync()"), 0);
        assert_eq!(silent("myself.sync()"), 1);
        assert_eq!(silent("/// log.sync()?;\n#[cfg(test)]\nmod tests {\n file.sync()"), 0);
        assert_eq!(uncommented_syncs(&file("storage/src/fs/disk.rs", "file.sync()")).len(), 0);
    }

    #[test]
    fn the_operating_system_is_noticed_outside_its_files() {
        let found = |text| outside_fs(&file("storage/src/log/mod.rs", text)).len();
        assert_eq!(found("use std::fs::File;"), 1);
        assert_eq!(found("use std::{\n    fs, io,\n};\nuse crate::fs::Fs;"), 1);
        assert_eq!(found("use std::{io, sync::Arc};\nuse crate::{fs::Fs};"), 0);
        assert_eq!(found("let fd = rustix::fs::open();"), 1);
        assert_eq!(found("// rustix does it"), 0);
        assert_eq!(outside_fs(&file("storage/src/fs/disk.rs", "use std::fs;")).len(), 0);
        assert_eq!(outside_fs(&file("storage/src/fs/sim.rs", "use std::fs;")).len(), 1);
        let errno = "use rustix::io::Errno;";
        assert_eq!(outside_fs(&file("storage/src/fs/sim.rs", errno)).len(), 0);
        assert_eq!(found(errno), 1);
    }

    #[test]
    fn unsafe_code_is_noticed_outside_its_files() {
        let found = |path| misplaced_unsafe(&file(path, "unsafe { prefetch(address) }")).len();
        assert_eq!(found("storage/src/group/prefetch.rs"), 1);
        assert_eq!(found("storage/src/cpu/prefetch.rs"), 0);
        assert_eq!(found("storage/src/fs/disk/linux.rs"), 0);
    }

    #[test]
    fn a_test_of_the_format_is_noticed_outside_the_codecs() {
        let found = |path| format_tests(&file(path, "if format == Format::Groups {")).len();
        assert_eq!(found("storage/src/repair/plan.rs"), 1);
        assert_eq!(found("storage/src/batch/format.rs"), 0);
    }

    #[test]
    fn a_clock_or_a_thread_in_pure_code_is_noticed() {
        let found = |path, text| impure(&file(path, text)).len();
        assert_eq!(found("storage/src/segment/verdict.rs", "use std::time::Duration;"), 1);
        assert_eq!(found("storage/src/batch/decode.rs", "use std::{io, mem};"), 1);
        assert_eq!(found("raft/src/core/leader.rs", "std::thread::spawn(f)"), 1);
        assert_eq!(found("storage/src/write/mod.rs", "std::thread::spawn(f)"), 0);
        assert_eq!(found("storage/src/batch/tests.rs", "use std::io;"), 0);
    }

    #[test]
    fn placeholder_code_is_noticed() {
        for text in [concat!("to", "do!()"), concat!("// FIX", "ME"), concat!("#[al", "low(x)]")] {
            assert_eq!(unfinished(&file("a.rs", text)).len(), 1, "{text}");
        }
        assert_eq!(unfinished(&file("a.rs", "// all done")).len(), 0);
        assert_eq!(undocumented(&file("a.rs", "use x;")).len(), 1);
    }
}
