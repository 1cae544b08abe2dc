//! A new log may vote only if its source no longer can, or if the operator has declared a move.

use std::{fs, path::Path};

use hardlog::{DataLoss, Groups, Log, Options};

use crate::fixtures::{append, entry, hard_state, local_state, open, put, run_program};

/// The commands that leave their source usable, each with the log that it creates.
const COPYING: [(&str, &str); 4] = [
    ("FROM TO --no-spill-dir", "TO/7"),
    ("FROM TO --no-spill-dir --together", "TO"),
    ("--regions FROM TO --no-spill-dir", "TO"),
    ("--logs LOGS TO", "TO"),
];
/// These replace their source, or create no log.
const OTHERS: [&str; 3] = ["--in-place", "--revert", "--check"];

fn has_lost_vote(dir: &Path) -> bool {
    let (groups, _) = Groups::open(dir, Options::new()).unwrap();
    let log = groups.get(7).or_else(|_| groups.default_log()).unwrap();
    log.data_loss() == Some(DataLoss::Vote)
}

#[test]
fn every_form_of_the_command_is_classified() {
    let (_, help) = run_program(Path::new("."), "--help");
    let forms = help.lines().filter_map(|line| line.split_once("hardlog-import "));
    let words: Vec<_> = forms.filter_map(|(_, form)| form.split(' ').next()).collect();
    assert!(words.len() >= 6, "{help}");
    for word in words {
        let is_copying = COPYING.iter().any(|(command, _)| command.starts_with(word));
        assert!(is_copying || OTHERS.contains(&word), "{word}");
    }
}

#[test]
fn a_copy_votes_only_after_a_declared_move_and_creates_no_parent() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let engine = open(&home.join("FROM"));
    append(&engine, 7, &[entry(1, 1, 10)]);
    put(&engine, 7, b"R", local_state(&hard_state(1, 1, 1), 1));
    drop(engine);
    let mut log = Log::create(home.join("LOGS/7"), Options::new()).unwrap();
    log.save_vote(1, 1).unwrap();
    log.close().unwrap();
    for (command, log) in COPYING {
        for flag in ["", "--move"] {
            let (code, text) = run_program(home, &format!("{command} {flag}"));
            assert_eq!((code, text.contains("--move")), (0, flag.is_empty()), "{command}: {text}");
            assert_eq!(has_lost_vote(&home.join(log)), flag.is_empty(), "{command} {flag}");
            fs::remove_dir_all(home.join("TO")).unwrap();
        }
        let (code, text) = run_program(home, &command.replace("TO", "volume/TO"));
        assert!(code == 1 && !home.join("volume").exists(), "{command}: {text}");
    }
    for form in OTHERS {
        assert_eq!(run_program(home, &format!("{form} FROM --no-spill-dir --move")).0, 2);
    }
}
