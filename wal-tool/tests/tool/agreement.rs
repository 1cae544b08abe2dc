//! All commands say the same of one directory.

use std::{fs, ops::ControlFlow, path::Path};

use hardlog::{
    Class, Groups, Log,
    fs::DiskFs,
    inspect::{LiveEntries, LiveItem},
    internal::{
        self, DumpOptions, DumpRow,
        layout::segment_name,
        slots::{FIRST_MEMBERS_SLOT, NODE_SLOT, ORIGIN_SLOT},
    },
};

use crate::{
    code, codes,
    copies::record_lost_votes,
    directories as logs,
    drills::{apply, output_of, set_up},
    keys::succeed,
    salvage::{Fault, append, damage, options, payload},
    text, tool,
};

/// Returns the rest of the first line of `printed` with `label`.
fn after<'a>(label: &str, printed: &'a str) -> &'a str {
    let (_, rest) = printed.split_once(label).unwrap_or_else(|| panic!("no {label}: {printed}"));
    rest.lines().next().unwrap_or_default()
}

#[test]
fn a_repaired_directory_with_a_shortened_segment_passes_every_check() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let groups = Groups::create(&dir, options()).expect("create the log");
    let mut logs = groups.add_all([1, 2]).expect("add the groups");
    let sealed = logs[0].incarnation();
    append(&mut logs[0], 1, 10);
    append(&mut logs[1], 1, 20);
    logs[1].append_commands(1, vec![payload(0); 200]).expect("append the entries");
    logs[1].rotate_now().expect("start a segment");
    drop(logs);
    groups.close().expect("close cleanly");
    succeed(home, "backup n1 replica");
    let path = dir.join(segment_name(sealed));
    let bytes = fs::read(&path).expect("read the segment");
    let end = bytes.windows(4).rposition(|part| part == b"..0>").expect("find the last payload");
    fs::write(path, &bytes[..end - 30_000]).expect("shorten the segment");

    apply(home, "repair n1 --from-replica replica");
    for command in ["verify n1", "status n1"] {
        assert_eq!(after("ADVICE  ", &text(&tool(home, command).stdout)), "start the node");
    }
    for command in ["backup n1 copy", "restore copy n2", "export n1 --all-groups"] {
        assert!(code(&tool(home, command)) <= 1, "{command}");
    }
}

#[test]
fn a_verification_remembers_that_the_start_of_the_log_is_lost() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    for (term, last) in [(1, 3), (2, 100)] {
        let options = options().create_if_missing(true);
        let (mut log, _) = Log::open(&dir, options).expect("open the log");
        log.save_vote(term, 1).expect("save the vote");
        append(&mut log, term, last);
        log.close().expect("close cleanly");
    }
    damage(&dir, &payload(1), Fault::ZeroedPage);
    let repaired = apply(home, "repair n1");
    assert!(repaired.contains("ADVICE replace the node"), "{repaired}");
    for command in ["verify n1", "status n1"] {
        let printed = text(&tool(home, command).stdout);
        assert_eq!(after("ADVICE  ", &printed), "replace the node");
        assert!(printed.contains("No snapshot covers"), "{printed}");
    }
}

#[test]
fn a_plan_has_the_verdict_of_a_verification() {
    let home = set_up(&[]);
    let home = home.path();
    record_lost_votes(home);
    assert!(text(&tool(home, "verify n1").stdout).contains("RESULT  OPENS WITH A LOSS"));
    assert_eq!(after("found ", &text(&tool(home, "repair n1").stdout)), "OPENS WITH A LOSS");
    assert_eq!(common_verdict(home), ("opens with a loss".to_owned(), 3));
}

/// Asserts that all commands give `n1` one verdict, and returns that with the exit code of a backup.
fn common_verdict(home: &Path) -> (String, i32) {
    let ask = |command: &str| {
        let output = tool(home, &format!("{command} --json"));
        let object: serde_json::Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
        (object["verdict"].as_str().expect("a verdict").to_owned(), code(&output))
    };
    let verified = ask("verify n1");
    let copied = ask("backup n1 saved");
    let restored = ask("restore saved new");
    let checks = ["status n1", "groups n1", "repair n1", "verify saved", "verify new"].map(ask);
    // A quick check and a copy can both miss damage to data that nothing needs.
    let sound = |verdict: &str| verdict.replace("heals on open", "clean");
    for (verdict, _) in checks.iter().chain([&copied, &restored]) {
        assert_eq!(sound(verdict), sound(&verified.0), "{checks:?}, {copied:?}, {restored:?}");
    }
    assert!(checks.iter().all(|it| it.1.max(1) == verified.1.max(1)), "{checks:?}, {verified:?}");
    assert_eq!(copied.1.max(1), restored.1.max(1));
    let exported = code(&tool(home, "export n1 --all-groups"));
    assert!(exported == 0 && verified.1 < 3 || exported == 3 && copied.1 == 3, "{verified:?}");
    for copy in ["saved", "new"] {
        fs::remove_dir_all(home.join(copy)).expect("remove the copy");
    }
    (verified.0, copied.1.max(verified.1))
}

#[test]
fn all_commands_give_one_verdict_before_and_after_a_repair() {
    let cases = [
        (logs::healthy(), ("clean", 0)),
        (logs::torn(), ("heals on open", 1)),
        (logs::gap(), ("damaged", 3)),
        (logs::many_corrupt(), ("corrupt groups", 3)),
        (codes::truncated(), ("opens with a loss", 3)),
    ];
    for (disk, expected) in cases {
        let home = set_up(&[("n1", disk)]);
        let home = home.path();
        let (verdict, exit) = common_verdict(home);
        assert_eq!((verdict.as_str(), exit), expected);
        let repaired = apply(home, "repair n1");
        let (verdict, exit) = common_verdict(home);
        let result = format!("RESULT {}", verdict.to_uppercase());
        assert!(expected.1 < 3 || repaired.contains(&result), "{repaired}");
        assert_eq!(exit == 3, repaired.contains("vote may be lost"), "{repaired}");
        apply(home, "acknowledge-loss n1");
        assert!(common_verdict(home).1 <= 1, "{expected:?}");
    }
}

#[test]
fn the_advice_says_how_a_node_gets_its_lost_identity_back() {
    for (has_lost_entries, advice) in [(false, "pass --abstain"), (true, "once with --abstain")] {
        let home = set_up(&[]);
        let (home, dir) = (home.path(), home.path().join("n1"));
        let (mut log, _) = Log::open(&dir, options().create_if_missing(true)).expect("create");
        let mark = hardlog::internal::Client::Node.mark(false);
        log.save_meta(u64::MAX, Class::Ordered, &mark).expect("mark the log");
        log.save_meta(NODE_SLOT, Class::Ordered, &[1; 17]).expect("save the identity");
        log.save_meta(FIRST_MEMBERS_SLOT, Class::Ordered, b"founders").expect("save the members");
        log.sync().expect("sync the log");
        log.save_vote(1, 1).and_then(|_| log.sync()).expect("save the vote");
        log.save_meta(ORIGIN_SLOT, Class::Promise, &[0; 4]).expect("save the origin");
        append(&mut log, 1, 100);
        log.close().expect("close cleanly");
        damage(&dir, "founders", Fault::ZeroedPage);
        if has_lost_entries {
            damage(&dir, &payload(80), Fault::FlippedBit);
        }
        assert!(apply(home, "repair n1").contains(advice));
        let commands = ["verify n1", "status n1", "acknowledge-loss n1"];
        for command in &commands[..2 + usize::from(has_lost_entries)] {
            let printed = output_of(home, command);
            assert!(printed.contains(advice) && printed.contains("identity"), "{printed}");
        }
    }
}

#[test]
fn a_check_rejects_a_backup_that_a_restore_rejects() {
    let spoilers: [fn(&Path); 3] = [
        |at| fs::write(at.join("manifest.json"), "{").expect("cut the manifest"),
        |at| {
            fs::remove_file(at.join("log").join(hardlog::internal::layout::index_name(2)))
                .expect("delete")
        },
        |at| fs::write(at.join("log/hardlog.raftlog"), "").expect("add a file"),
    ];
    for spoil in spoilers {
        let home = set_up(&[("n1", logs::healthy())]);
        let home = home.path();
        succeed(home, "backup n1 saved");
        succeed(home, "verify saved");
        spoil(&home.join("saved"));
        let refused = code(&tool(home, "restore saved new"));
        assert!(refused >= 3);
        for command in ["verify saved", "verify saved/log --quick", "status saved"] {
            let checked = tool(home, command);
            assert_eq!(code(&checked), refused, "{command}");
            assert!(text(&checked.stderr).contains("manifest.json"), "{checked:?}");
        }
    }
}

/// Deletes a segment as the writer does, so that a reader that has it open sees it shrink.
fn delete(dir: &Path, id: u64) {
    let path = dir.join(segment_name(id));
    let Ok(file) = fs::File::options().write(true).open(&path) else { return };
    fs::remove_file(path).and_then(|()| file.set_len(0)).expect("delete the segment");
}

/// Creates `n1`, whose first segments are too long for one read.
fn long_segments() -> (tempfile::TempDir, Log) {
    let home = set_up(&[]);
    let mut log = Log::create(home.path().join("n1"), options()).expect("create the log");
    for _ in 0..100 {
        log.append_commands(1, [vec![7; 100_000]]).expect("append the entry");
    }
    log.sync().expect("sync the log");
    (home, log)
}

#[test]
fn a_segment_that_is_deleted_while_it_is_read_is_no_damage() {
    let (home, _log) = long_segments();
    let dir = home.path().join("n1");
    let disk = DiskFs::new(&dir);
    let view = LiveEntries::new(&disk).expect("read the log");
    let read = view.entries(&disk, 0..=u64::MAX, &mut |item| {
        assert!(matches!(item, LiveItem::Entry(entry) if entry.sound), "{item:?}");
        (1..=2).for_each(|id| delete(&dir, id));
        ControlFlow::Continue(())
    });
    assert!(read.expect_err("entries are missing").to_string().contains("the log changed"));
}

#[test]
fn following_continues_if_all_listed_segments_are_deleted() {
    let (home, mut log) = long_segments();
    let dir = home.path().join("n1");
    let mut last = 0;
    let each = &mut |row: DumpRow<'_>| {
        assert!(!matches!(row, DumpRow::Damage(_)), "{row:?}");
        let DumpRow::Entry(entry) = row else { return ControlFlow::Continue(()) };
        if last == 0 {
            let newest = log.incarnation().max(3);
            log.rotate_now().expect("start a segment");
            log.append_commands(1, ["later"]).and_then(|_| log.sync()).expect("append the entry");
            (1..=newest).for_each(|id| delete(&dir, id));
        }
        last = entry.id.index;
        ControlFlow::Continue(())
    };
    let wait = &mut |_: &[_]| ControlFlow::Break(());
    let report = internal::follow(&DiskFs::new(&dir), &DumpOptions::default(), each, wait);
    assert_eq!(report.expect("follow the log").outcome().code(), 4);
    assert_eq!(last, 101);
}

#[test]
fn stats_names_a_file_that_it_could_not_read() {
    let home = set_up(&[("n1", logs::healthy())]);
    fs::create_dir(home.path().join("n1").join(segment_name(0))).expect("create the directory");
    let counted = tool(home.path(), "stats n1");
    assert!(code(&counted) == 4 && text(&counted.stderr).contains(&segment_name(0)), "{counted:?}");
}

#[test]
fn commit_index_zero_does_not_commit_entry_zero() {
    let home = set_up(&[]);
    let (home, dir) = (home.path(), home.path().join("n1"));
    let mut log = Log::create(&dir, options().first_index(0)).expect("create the log");
    append(&mut log, 0, 20);
    log.close().expect("close cleanly");
    assert!(succeed(home, "trim n1 --before 10").contains("none known to be committed"));
    assert_eq!(crate::keys::json(home, "get n1 0")["committed"], false);
    damage(&dir, &payload(0), Fault::FlippedBit);
    assert!(!text(&tool(home, "verify n1").stdout).contains("acknowledged"));
}

#[test]
fn a_repair_that_cannot_write_its_backup_names_the_option() {
    let home = set_up(&[("n1", logs::bad_payload()), ("n2", logs::healthy())]);
    let home = home.path();
    let plan = text(&tool(home, "repair n1 --from-replica n2").stdout);
    let digest = &after("  plan ", &plan)[..16];
    fs::write(home.join(format!("n1.backup-{}", &digest[..8])), "").expect("take the name");
    let failed = tool(home, &format!("repair n1 --from-replica n2 --apply --plan-digest {digest}"));
    assert!(text(&failed.stderr).contains("--backup"), "{failed:?}");
}
