//! Every result that the engine discards has a comment that gives the reason.
//!
//! The compiler rejects an unused `Result`, so this looks for the ways to silence it. It knows no
//! types, and treats the result of any call as one.

use super::{Source, assert_none, sources};

/// The fuzz targets only require that their calls do not panic.
const FUZZ_TARGETS: &str = "storage/src/fuzzing.rs";

#[test]
fn every_result_that_the_engine_discards_has_a_reason() {
    assert_none(unexplained_discards(&sources()));
}

fn unexplained_discards(files: &[Source]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.is_engine() && file.path != FUZZ_TARGETS) {
        let all: Vec<&str> = file.text.lines().collect();
        let has_comment = |number: usize| number > 1 && all[number - 2].trim().starts_with("// ");
        // The number and the text of the first line of the current statement.
        let mut start = None;
        for (number, line) in file.code().into_iter().filter(|(_, line)| !line.is_empty()) {
            let line = line.trim();
            let (first_number, first_line) = *start.get_or_insert((number, line));
            let is_discarded = drops_a_call(line) || ends_unused(first_line, line);
            if is_discarded && !has_comment(number) && !has_comment(first_number) {
                violations.push(file.violation(number, "a result is discarded without a reason"));
            }
            start.take_if(|_| line.ends_with([';', '{', '}', ',']));
        }
    }
    violations
}

/// Whether `line` assigns to `_` or calls `drop`, with a value that may be an unchecked result.
fn drops_a_call(line: &str) -> bool {
    let is_in_name = |c: char| c.is_alphanumeric() || c == '_';
    let uses = ["_ =", "let _:", "drop("].into_iter().flat_map(|it| line.match_indices(it));
    uses.filter(|(at, _)| !line[..*at].ends_with(is_in_name)).any(|(at, start)| {
        let value = line[at + start.len()..].trim().trim_end_matches([')', ';', ',']);
        let callee = value.split_once('(').map_or("", |(callee, _)| callee);
        let is_call = !callee.is_empty() && !callee.ends_with("mem::take");
        let is_continued = !line.ends_with([';', ',', ')', '{', '}']);
        let is_match_arm = value.starts_with('>');
        (is_call || is_continued || value.contains("result"))
            && !is_match_arm
            && !value.ends_with('?')
    })
}

/// Whether a statement converts a result, and then neither assigns nor returns it.
fn ends_unused(first_line: &str, last_line: &str) -> bool {
    let is_used = first_line.starts_with("return ") || first_line.split(' ').any(|it| it == "=");
    [".ok();", ".err();", ".unwrap_or_default();", ".unwrap_or(());"]
        .iter()
        .any(|end| last_line.ends_with(end) && !is_used)
}

#[test]
fn each_way_to_discard_a_result_is_noticed() {
    let found = |text: &str| {
        let file = Source { path: "storage/src/a.rs".to_owned(), text: text.to_owned() };
        unexplained_discards(&[file]).len()
    };
    for text in [
        "let _ = file.sync();",
        "let _ = Flock::unlock(file);",
        "let _: Result<()> = file.sync();",
        "let _ =\n    file.sync();",
        "let _ = file\n    .sync();",
        "None => _ = file.sync(),",
        "drop(file.sync());",
        "drop(result);",
        "file\n    .sync()\n    .ok();",
    ] {
        assert_eq!(found(text), 1, "{text}");
        assert_eq!(found(&format!("// The reason.\n{text}")), 0, "{text}");
    }
    for text in ["drop(guard);", "drop(lock()?);", "_ => f(),", "let _ = (a, b);", "a = f().ok();"]
    {
        assert_eq!(found(text), 0, "{text}");
    }
}
