//! Checks the documentation: the README's example runs, every link is valid, and the manual's index
//! lists every page.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
    process::Command,
};

#[test]
fn the_readme_shows_the_example_that_is_tested() {
    let readme = text(&hardlog_tests::repository(), Path::new("README.md"));
    let shown = readme.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next());
    let example = include_str!("../../storage/examples/first.rs");
    let code = example.find("\nuse ").and_then(|at| example.get(at + 1..));
    assert_eq!(shown, code);
    assert!(shown.is_some());
}

#[test]
fn the_example_of_the_readme_can_be_run_again() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory should be created");
    for run in 1..=3 {
        let example = Command::new(env!("CARGO_BIN_EXE_first"))
            .args((run == 1).then_some("--init"))
            .current_dir(temp_dir.path())
            .output()
            .expect("the example should start");
        let stderr = String::from_utf8_lossy(&example.stderr);
        assert!(example.status.success(), "run {run}: {stderr}");
    }
    let (log, _) = hardlog::Log::open(temp_dir.path().join("data/log"), hardlog::Options::new())
        .expect("the example should have created the log");
    assert_eq!(log.last_log_index(), Some(6));
}

#[test]
fn the_example_of_the_readme_prints_the_text_of_an_error() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory should be created");
    let example = Command::new(env!("CARGO_BIN_EXE_first")).current_dir(&temp_dir).output();
    assert_eq!(example.expect("the example should start").stderr, b"data/log holds no log\n");
}

#[test]
fn the_example_of_a_torn_write_passes_its_checks() {
    let example = Command::new(env!("CARGO_BIN_EXE_torn_write")).output();
    let example = example.expect("the example should start");
    assert!(example.status.success(), "{example:?}");
}

#[test]
fn the_page_on_a_log_without_raft_shows_the_example_that_is_tested() {
    let page = text(&hardlog_tests::repository(), Path::new("docs/without-raft.md"));
    let shown = page.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next());
    let example = include_str!("../../storage/examples/without_raft.rs");
    let code = example.find("\nuse ").and_then(|at| example.get(at + 1..));
    assert_eq!(shown, code.and_then(|code| code.split("\nfn main").next()));
    assert!(shown.is_some());
}

#[test]
fn the_example_without_raft_replays_its_records_and_its_backup_needs_an_acknowledgement() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory should be created");
    let run = |args: &[&str]| {
        let mut example = Command::new(env!("CARGO_BIN_EXE_without_raft"));
        example.args(args).current_dir(&temp_dir).output().expect("the example should start")
    };
    let replayed = |args: &[&str]| -> Vec<String> {
        let example = run(args);
        assert!(example.status.success(), "{args:?}: {example:?}");
        let stdout = String::from_utf8_lossy(&example.stdout);
        stdout.lines().filter_map(|line| line.strip_prefix("replay ")).map(str::to_owned).collect()
    };
    assert_eq!(run(&["log"]).stderr, b"log holds no log\n");
    assert!(replayed(&["log", "--init"]).is_empty());
    assert_eq!(replayed(&["log", "--backup", "copy"]), [r#"2: b"put b 2""#]);
    assert_eq!(replayed(&["log"]), [r#"4: b"put b 2""#]);

    assert!(run(&["copy"]).stderr.starts_with(b"synced records may be missing"));
    let (mut copy, _) = hardlog::Log::open(temp_dir.path().join("copy"), hardlog::Options::new())
        .expect("the backup should open");
    let copy_dir = hardlog::fs::DiskFs::new(temp_dir.path().join("copy"));
    let second = hardlog::fs::DiskFs::new(temp_dir.path().join("second"));
    let second = hardlog::backup::backup(&copy_dir, &second, &mut |_| {}).expect("a second backup");
    assert!(second.report.to_string().contains("a loss of synced data"), "{}", second.report);
    copy.acknowledge_loss().expect("the loss should be acknowledged");
    copy.close().expect("the backup should close");
    assert_eq!(replayed(&["copy"]).last().map(String::as_str), Some(r#"4: b"put b 2""#));
}

#[test]
fn the_error_for_an_oversized_entry_names_its_option() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory should be created");
    let mut log = hardlog::Log::create(&temp_dir, hardlog::Options::new().batch_max(4096))
        .expect("the log should be created");
    let error = log.append_commands(0, [vec![0; 5000]]).expect_err("the entry is too large");
    assert!(error.to_string().contains("Options::batch_max"), "{error}");
}

#[test]
fn a_reader_can_be_used_within_catch_unwind() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory should be created");
    let log = hardlog::Log::create(&temp_dir, hardlog::Options::new());
    let reader = log.expect("the log should be created").reader();
    assert_eq!(std::panic::catch_unwind(|| reader.first_log_index()).ok(), Some(1));
}

#[test]
fn the_library_page_lists_every_metric_of_the_engine() {
    let root = hardlog_tests::repository();
    let source = text(&root, Path::new("storage/src/metrics.rs"));
    let page = text(&root, Path::new("docs/library.md"));
    let names = |text: &str, quote: char| -> BTreeSet<String> {
        let names = text.split(quote).filter(|part| part.starts_with("raft_wal_"));
        names.map(str::to_owned).collect()
    };
    let exported = names(&source, '"');
    assert!(!exported.is_empty(), "no metric was recognized");
    assert_eq!(names(&page, '`'), exported);
}

#[test]
fn every_link_leads_to_a_file_and_a_heading_that_exist() {
    let root = hardlog_tests::repository();
    let pages = pages();
    let broken: Vec<String> =
        pages.iter().flat_map(|page| broken(page, &text(&root, page), &root)).collect();
    assert!(broken.is_empty(), "\n{}\n", broken.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let root = hardlog_tests::repository();
    let index = Path::new("docs/README.md");
    let listed: BTreeSet<PathBuf> =
        links(&text(&root, index)).iter().map(|link| target(index, link).0).collect();
    let missing: Vec<PathBuf> = pages().into_iter().filter(|page| !listed.contains(page)).collect();
    assert_eq!(missing, [index], "pages that docs/README.md does not link to");
}

#[test]
fn the_code_map_names_files_that_exist() {
    let root = hardlog_tests::repository();
    let pages = ["docs/architecture.md", "raft/docs/architecture.md"];
    let map = pages.map(|page| text(&root, Path::new(page))).concat();
    let named = prose(&map).flat_map(|line| line.split('`').skip(1).step_by(2));
    let named: Vec<&str> =
        named.filter(|name| name.ends_with(".rs") || name.ends_with('/')).collect();
    let there = hardlog_tests::repository_paths();
    let gone: Vec<_> =
        named.iter().filter(|name| !there.iter().any(|path| path.ends_with(name))).collect();
    assert!(gone.is_empty(), "{pages:?} name missing files: {gone:?}");
    assert!(!named.is_empty(), "no file name was recognized");
}

#[test]
fn a_broken_link_is_detected() {
    let root = hardlog_tests::repository();
    let found = |text| broken(Path::new("kv/README.md"), text, &root).len();
    assert_eq!(found("[a](../README.md) [b](../README.md#example) [c](#here)\n# Here\n"), 0);
    assert_eq!(found("[a](README.txt)"), 1);
    assert_eq!(found("[a]: README.txt"), 1);
    assert_eq!(found("[a](../README.md#no-such-heading)"), 1);
    assert_eq!(found("[a](https://example.com/)\n```\n[b](nowhere)\n```\n"), 0);
}

/// All Markdown pages, relative to the repository root.
fn pages() -> Vec<PathBuf> {
    let mut pages = hardlog_tests::repository_paths();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    assert!(pages.iter().any(|page| page.starts_with("docs")), "the manual was not found");
    pages
}

fn text(root: &Path, page: &Path) -> String {
    fs::read_to_string(root.join(page)).expect("the page should be readable")
}

/// The lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut code = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        !code && !fence
    })
}

/// The targets of a page's relative links, outside code blocks.
fn links(text: &str) -> Vec<&str> {
    let rest = prose(text).flat_map(|line| line.split("](").skip(1));
    let links = rest.filter_map(|rest| rest.split(')').next());
    let definitions = prose(text).filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    let links = links.chain(definitions.map(|(_, link)| link));
    links.filter(|link| !link.starts_with("http")).collect()
}

/// Resolves a link on `page` to a file and an anchor.
fn target<'a>(page: &Path, link: &'a str) -> (PathBuf, &'a str) {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    if file.is_empty() {
        return (page.to_owned(), heading);
    }
    let mut path = page.parent().expect("the page should have a parent directory").to_owned();
    for part in Path::new(file).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            part => path.push(part),
        }
    }
    (path, heading)
}

/// A heading's anchor: lower case, with hyphens for spaces and most punctuation removed.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn broken(page: &Path, own: &str, root: &Path) -> Vec<String> {
    let mut problems = Vec::new();
    for link in links(own) {
        let (file, heading) = target(page, link);
        let other = match file == page {
            true => Some(own.to_owned()),
            false => fs::read_to_string(root.join(&file)).ok(),
        };
        let there = match other {
            _ if heading.is_empty() => root.join(&file).exists(),
            Some(text) => prose(&text).any(|line| line.starts_with('#') && anchor(line) == heading),
            None => false,
        };
        if !there {
            problems.push(format!("{}: broken link {link}", page.display()));
        }
    }
    problems
}
