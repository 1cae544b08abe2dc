//! Compares this wal-tool with the earlier one that `HARDLOG_EARLIER_TOOL` names: exit codes, both
//! streams and written files. `.ci/compare-tool` builds that program and runs this test.
//!
//! Every command runs in every format, on each fixture and after each kind of `corrupt`. Equal
//! exports also show that each program imports those of the other.
//!
//! `HARDLOG_COMPARE_STRIDE=N` runs only every Nth command on a log.

mod subjects;
mod transcript;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Deserializer, Value};

use self::transcript::{Session, Transcript};
use crate::{TOOL, schema};

/// The exit code for a log of a later release.
const NEWER_FORMAT: i32 = 7;

const FORMATS: [&str; 3] = ["human", "json", "ndjson"];

/// The commands that run on each subject, whose name is `log`. The steps of one row, which `;`
/// separates, share a directory. `APPLY` is replaced by the options that apply the printed plan.
const WITH_LOG: &[&str] = &[
    "status log",
    "verify log",
    "verify log --quick",
    "groups log",
    "ls log",
    "ls log --snapshots",
    "get log 3",
    "get log 200 --value hex --decode raft",
    "values log",
    "hex log 1@0x2000",
    "stats log",
    "diff log replica",
    "dump log --batches",
    "dump log --live --tail 3 --value utf8",
    "dump log --group 12 --stored --limit 9",
    "snapshot ls log",
    "snapshot show log",
    "snapshot verify log",
    "snapshot export log --plaintext -o out; snapshot import new out; snapshot import log out",
    "export log --plaintext -o out; import new out --segment-size 65536",
    "export log --plaintext --all-groups -o out; import new out --segment-size 65536",
    "backup log out; backup log next --since out; restore next new",
    "bundle log -o out.tar",
    "repair log; repair log APPLY --backup out",
    "repair log --from-replica replica; repair log --from-replica replica APPLY --backup out",
    "recover log --output new",
    "acknowledge-loss log; acknowledge-loss log APPLY",
    "truncate log --after 595; trim log --before 50",
];

/// The commands that run once, beside a healthy log.
const ONCE: &[&str] = &[
    "log",
    ".",
    "statsu",
    "verify",
    "verify missing",
    "log verify log",
    "-h; --help; help dump; snapshot --help; snapshot export --help",
    "explain W202; explain all; explain W999",
    "completions bash; man",
    "schema; schema plan; schema nonsense",
    "bench-disk . --seconds 0.05",
    "bundle log --redact -o out.tar",
    "export log; snapshot export log; snapshot export log --payload",
    "import new key; snapshot import new key; restore log new",
    "hex log 1; hex log 99; get log 9999; dump log 9999; dump log 9..8",
    "verify log/00000000000000000001.wal; dump log/00000000000000000001.wal",
    "verify SNAPSHOT; snapshot show SNAPSHOT; snapshot export SNAPSHOT",
    "truncate log --after 595 APPLY --backup out",
];

#[test]
#[ignore = "needs the program of an earlier release"]
fn an_earlier_release_behaves_the_same() {
    let stride = env::var("HARDLOG_COMPARE_STRIDE").map_or(Ok(1), |it| it.parse());
    let stride = stride.expect("HARDLOG_COMPARE_STRIDE is a number");
    let root = tempfile::tempdir().expect("create a temporary directory");
    let (too_new, subjects): (Vec<_>, Vec<_>) =
        subjects::create(root.path()).into_iter().partition(|home| is_too_new(home));
    println!("the earlier program cannot read {too_new:#?}");
    let mut comparison = Comparison::default();

    let healthy = root.path().join("healthy");
    let helps = subjects::command_names().into_iter().map(|name| format!("{name} --help"));
    let drills = subjects::DAMAGE_KINDS.map(|kind| format!("corrupt log --kind {kind} --seed 1"));
    for steps in ONCE.iter().map(|it| it.to_string()).chain(helps).chain(drills) {
        comparison.run(&healthy, &steps);
    }
    let all = subjects.iter().flat_map(|home| WITH_LOG.iter().map(move |steps| (home, steps)));
    all.step_by(stride).for_each(|(home, steps)| comparison.run(home, steps));

    let Comparison { run_count, differences, objects, .. } = comparison;
    for (difference, runs) in &differences {
        println!("{} times, first in {}:\n{difference}", runs.len(), runs[0]);
    }
    println!("{run_count} runs on {} logs printed {} objects", subjects.len(), objects.len());
    let unseen: Vec<_> = schema::top_level_names().filter(|it| !objects.contains(*it)).collect();
    assert!(unseen.is_empty() || stride > 1, "no command printed {unseen:?}");
    assert!(differences.is_empty(), "{} differences", differences.len());
}

fn earlier_tool() -> PathBuf {
    env::var_os("HARDLOG_EARLIER_TOOL").expect("set HARDLOG_EARLIER_TOOL").into()
}

/// Whether only the earlier program reports a newer format. Every command would then differ.
fn is_too_new(home: &Path) -> bool {
    let is_refused_by = |program: &Path| {
        let output = Command::new(program).args(["status", "log"]).current_dir(home).output();
        output.expect("run the program").status.code() == Some(NEWER_FORMAT)
    };
    is_refused_by(&earlier_tool()) && !is_refused_by(Path::new(TOOL))
}

#[derive(Default)]
struct Comparison {
    run_count: usize,
    /// The first differing lines of a run, and the runs that have them.
    differences: BTreeMap<String, Vec<String>>,
    /// The names of the JSON objects that this release has printed or written.
    objects: BTreeSet<String>,
}

impl Comparison {
    /// Runs `steps` in each format, with each program in its own copy of `home`.
    fn run(&mut self, home: &Path, steps: &str) {
        let program = earlier_tool();
        let subject = home.file_name().expect("the path has a name").display();
        for format in FORMATS {
            let mut earlier = Session::new(&program, home);
            let mut current = Session::new(Path::new(TOOL), home);
            for step in steps.split("; ") {
                let arguments = format!("{step} --format {format}");
                let old = earlier.run(&arguments);
                let new = current.run(&arguments);
                self.run_count += 1;
                new.json.iter().for_each(|text| self.note_objects(text));
                if let Some(difference) = describe_difference(&old, &new) {
                    let runs = self.differences.entry(difference).or_default();
                    runs.push(format!("{subject}: {arguments}"));
                }
            }
        }
    }

    fn note_objects(&mut self, text: &[u8]) {
        let objects = Deserializer::from_slice(text).into_iter::<Value>();
        for object in objects.map_while(Result::ok).filter(Value::is_object) {
            let short = object["schema"].as_str().and_then(|it| it.strip_prefix("wal-tool."));
            let is_known = |name: &String| short.is_some_and(|it| it == format!("{name}/1"));
            if !self.objects.iter().any(is_known) {
                self.objects.extend(
                    schema::definition_of(&object).expect("python3-jsonschema is installed"),
                );
            }
        }
    }
}

/// Returns the first few lines that only one transcript has, or `None` if the two are equal.
fn describe_difference(old: &Transcript, new: &Transcript) -> Option<String> {
    if old.text == new.text {
        return None;
    }
    let only = |sign: char, own: &str, other: &str| {
        let other: BTreeSet<&str> = other.lines().collect();
        let lines = own.lines().filter(|line| !other.contains(line)).take(4);
        lines.map(|line| format!("  {sign} {line:.400}\n")).collect::<String>()
    };
    let lines = only('-', &old.text, &new.text) + &only('+', &new.text, &old.text);
    Some(if lines.is_empty() { "  the same lines in another order\n".to_owned() } else { lines })
}
