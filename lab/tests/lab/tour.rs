//! Runs the tour in `lab/README.md` as a reader would: step by step, with `raft-lab` on `PATH`, in a
//! directory that contains only a link to the repository's `lab`.

use std::{env, fs, os::unix::fs::symlink, path::Path, process::Command};

use tempfile::TempDir;

/// A fenced code block: its info string and its content.
type Block<'a> = (&'a str, String);

fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(kind) = line.strip_prefix("```") {
            let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            blocks.push((kind, body.join("\n") + "\n"));
        }
    }
    blocks
}

#[test]
fn every_step_of_the_tour_prints_the_documented_output() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("README.md")).unwrap();
    let dir = TempDir::new().unwrap();
    symlink(root, dir.path().join("lab")).unwrap();
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_raft-lab")).parent().unwrap();
    let path = format!("{}:{}", bin_dir.display(), env::var("PATH").unwrap());
    let (mut steps, mut compared, mut printed) = (0, 0, None);
    for (kind, text) in blocks(&page) {
        match kind {
            "sh tour" => {
                let mut step = Command::new("sh");
                step.args(["-e", "-c", &text]).current_dir(&dir).env("PATH", &path);
                let output = step.env("NO_COLOR", "1").output().unwrap();
                let stdout = String::from_utf8(output.stdout).unwrap();
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "{text}{stdout}{error}");
                (steps, printed) = (steps + 1, Some(stdout));
            }
            // Only the first text block after a step is compared with its output. A second one,
            // such as a node table whose times may change, is an illustration.
            "text" => {
                let Some(stdout) = printed.take() else { continue };
                let mut rest = stdout.as_str();
                for line in text.lines() {
                    let at = rest.find(line);
                    rest = &rest[at.unwrap_or_else(|| panic!("no {line:?} in {stdout}"))..];
                    compared += 1;
                }
            }
            _ => {}
        }
    }
    assert_eq!((steps, compared), (8, 12));
    for (file, prefix) in [
        ("run.html", "<!DOCTYPE html>"),
        ("figure8.html", "<!DOCTYPE html>"),
        ("eliben.html", "<!DOCTYPE html>"),
        ("run.json", "{\"traceEvents\":["),
        ("run.log", "node1 {\"node1\":1}"),
    ] {
        let text = fs::read_to_string(dir.path().join(file)).unwrap();
        assert!(text.starts_with(prefix), "{file}");
    }
}
