//! Records what a program prints and writes, without what differs from run to run: times, free
//! space, random ids and salts.

use std::{
    collections::BTreeMap,
    io::Read,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use hardlog_effort::files::{copy_dir, tree};
use serde_json::Value;
use tempfile::TempDir;

use crate::TOOL;

/// The digits after each of these texts are masked.
const VARYING: [&str; 9] = [
    "\"seconds\":",
    "\"free_bytes\":",
    "\"free_bytes_snapshots\":",
    "free space  ",
    "B in ",
    "\"version\":",
    "wal-tool 0.",
    "wal\\-tool 0.",
    "v0.",
];

/// One program in its own copy of a subject.
pub(super) struct Session<'a> {
    program: &'a Path,
    home: TempDir,
    is_encrypted: bool,
    /// The files after the last command.
    files: BTreeMap<PathBuf, Vec<u8>>,
}

/// The effects of one command.
pub(super) struct Transcript {
    pub(super) text: String,
    /// The output and the written files, which may hold JSON objects.
    pub(super) json: Vec<Vec<u8>>,
}

impl<'a> Session<'a> {
    pub(super) fn new(program: &'a Path, subject: &Path) -> Self {
        let home = tempfile::tempdir().expect("create a temporary directory");
        copy_dir(subject, home.path());
        let files = tree(home.path());
        let name = subject.file_name().expect("the path has a name");
        let is_encrypted = name.to_string_lossy().contains("encrypted");
        Self { program, home, is_encrypted, files }
    }

    pub(super) fn run(&mut self, arguments: &str) -> Transcript {
        let output = self.output(self.program, &self.expand(arguments));
        let mut stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if arguments.starts_with("bench-disk") && !arguments.contains("--help") {
            stdout = field_names(&output.stdout);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let text = format!("{}\nstdout:\n{stdout}stderr:\n{stderr}", output.status);
        let mut transcript = Transcript { text, json: vec![output.stdout] };
        self.add_changes(&mut transcript);
        let mut text = transcript.text.replace(&*self.home.path().to_string_lossy(), "HOME");
        if arguments.starts_with("bundle") {
            // The lengths of the reports depend on the times in them.
            text = mask(&mask(&text, "\"len\":"), "{\"bytes\":");
        }
        Transcript { text: VARYING.iter().fold(text, |text, it| mask(&text, it)), ..transcript }
    }

    fn output(&self, program: &Path, arguments: &str) -> Output {
        let mut command = Command::new(program);
        command.arg0("wal-tool").args(arguments.split_whitespace()).current_dir(&self.home);
        command.env("NO_COLOR", "1").env_remove("HARDLOG_KEY_FILE");
        if self.is_encrypted {
            command.args(["--key-file", "key"]);
        }
        command.output().expect("run the program")
    }

    /// Replaces `SNAPSHOT` with the path of a snapshot, and `APPLY` with what the plan asks for.
    fn expand(&self, arguments: &str) -> String {
        let Some((command, _)) = arguments.split_once("APPLY") else {
            let is_snapshot = |path: &&PathBuf| path.extension().is_some_and(|it| it == "snap");
            let path = self.files.keys().find(is_snapshot).cloned().unwrap_or_default();
            return arguments.replace("SNAPSHOT", &path.to_string_lossy());
        };
        let plan = self.output(self.program, &format!("{command} --json")).stdout;
        let plan: Value = serde_json::from_slice(&plan).expect("parse the plan");
        let digest = plan["digest"].as_str().unwrap_or("none");
        let loss = plan["accept_loss"].as_str().map(|range| format!("--accept-loss {range}"));
        let options = format!("--apply --plan-digest {digest} {}", loss.unwrap_or_default());
        arguments.replace("APPLY", &options)
    }

    /// Describes the files that the last command has changed. New files of a log have random salts,
    /// so that log is described by its export.
    fn add_changes(&mut self, transcript: &mut Transcript) {
        let before = std::mem::replace(&mut self.files, tree(self.home.path()));
        let name = |path: &Path| {
            path.strip_prefix(&self.home).expect("it is below the home").display().to_string()
        };
        let Transcript { text, json } = transcript;
        for path in before.keys().filter(|path| !self.files.contains_key(*path)) {
            text.push_str(&format!("removed {}\n", name(path)));
        }
        let mut written_logs = Vec::new();
        let changed = self.files.iter().filter(|(path, bytes)| before.get(*path) != Some(bytes));
        for (path, bytes) in changed {
            let is_copy = before.values().any(|old| old == bytes);
            text.push_str(&format!("wrote {}, a copy: {is_copy}\n", name(path)));
            match path.extension().and_then(|it| it.to_str()) {
                _ if is_copy => {}
                Some("wal") => written_logs.extend(path.parent().map(name)),
                Some("tar") => text.push_str(&unpacked(bytes)),
                _ if bytes.starts_with(b"{") => {
                    text.push_str(&String::from_utf8_lossy(bytes));
                    json.push(bytes.clone());
                }
                _ => {}
            }
        }
        written_logs.dedup();
        for log in written_logs {
            let arguments = format!("export {log} --plaintext --all-groups");
            let export = self.output(Path::new(TOOL), &arguments);
            text.push_str(&format!("{log}: {}\n", export.status));
            text.push_str(&String::from_utf8_lossy(&export.stdout));
        }
    }
}

/// Returns the names and the text of the files in an archive, and the checksums of binary files.
fn unpacked(archive: &[u8]) -> String {
    let mut text = String::new();
    for file in tar::Archive::new(archive).entries().expect("read the archive") {
        let mut file = file.expect("read the archive");
        text.push_str(&format!("{}\n", file.path().expect("decode the path").display()));
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).expect("read the archive");
        let checksum = format!("{:08x}\n", crc32fast::hash(&bytes));
        match String::from_utf8(bytes) {
            Ok(contents) if !contents.contains('\0') => text.push_str(&contents),
            _ => text.push_str(&checksum),
        }
    }
    text
}

/// Returns the keys of a JSON object whose values are all measured.
fn field_names(json: &[u8]) -> String {
    let object: BTreeMap<String, Value> = serde_json::from_slice(json).unwrap_or_default();
    object.into_keys().map(|key| key + "\n").collect()
}

/// Removes the number after each `label`.
fn mask(text: &str, label: &str) -> String {
    let is_numeric = |c: char| c.is_ascii_digit() || " \".e-".contains(c);
    let mut parts = text.split(label);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |masked, part| masked + label + part.trim_start_matches(is_numeric))
}
