//! A log that is written, rotated and trimmed during inspection is never reported as damaged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use hardlog::{HardState, Log, Options};

use crate::{code, directories::entries, text, tool};

#[test]
fn a_live_log_is_never_reported_as_damaged() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    let options = Options::new().segment_size(128 << 10);
    let mut log = Log::create(&dir, options).expect("create the log");
    log.save_hard_state(HardState { term: 3, vote: Some(1), commit: 0 })
        .expect("save the hard state");
    let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writer = thread::spawn({
        let (stop, rounds) = (Arc::clone(&stop), Arc::clone(&rounds));
        move || {
            while !stop.load(Ordering::Relaxed) {
                let next = log.next_log_index();
                log.append(&entries(next..next + 7, 3)).expect("append the entries");
                let round = rounds.fetch_add(1, Ordering::Relaxed);
                if round.is_multiple_of(3) {
                    log.sync().expect("sync the log");
                }
                if round % 50 == 49 {
                    log.trim_tail(next + 2).expect("truncate the log");
                }
                if round % 200 == 199 {
                    log.trim_prefix(next - 400).expect("trim the log");
                }
            }
            log
        }
    });
    let mut live_reports = 0;
    // One slow sync of the writer can outlast all of the first 40 commands.
    let is_writer_behind = || rounds.load(Ordering::Relaxed) <= 10 && !writer.is_finished();
    for at in (0..).take_while(|at| *at < 40 || is_writer_behind()) {
        let command = ["verify n1", "status n1", "dump n1 --tail 20", "verify n1 --quick"][at % 4];
        let output = tool(home.path(), command);
        let stdout = text(&output.stdout);
        assert!(code(&output) <= 1, "{command}: {stdout}{}", text(&output.stderr));
        live_reports += u64::from(stdout.contains("live"));
    }
    assert!(live_reports > 10, "the log was reported as live only {live_reports} times");
    stop.store(true, Ordering::Relaxed);
    let log = writer.join().expect("the writer ends");
    assert!(rounds.load(Ordering::Relaxed) > 10, "the writer made no progress");
    drop(log);
    let output = tool(home.path(), "status n1");
    assert!(text(&output.stdout).contains("free: no process has the log open"), "{output:?}");
}

#[test]
fn a_reader_says_that_the_log_changed_underneath() {
    use std::{io::Read, process::Stdio};

    for command in ["export n1", "dump n1 --format ndjson --value hex"] {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let dir = home.path().join("n1");
        let options = || Options::new().segment_size(256 << 10).background(false);
        let mut log = Log::create(&dir, options()).expect("create the log");
        for index in 1..=100 {
            log.append(&[hardlog::Entry::new(index, 1, vec![7; 30_000])]).expect("append");
        }
        // The reader pins only a log that is open, so this has the effect of an expired pin.
        log.close().expect("close the log");
        let mut reader = crate::installed();
        reader.args(command.split(' ')).current_dir(home.path());
        let reader = reader.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut reader = reader.spawn().expect("start the tool");
        reader.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("read the output");
        let (mut log, _) = Log::open(&dir, options()).expect("open the log");
        log.trim_prefix(100).expect("trim the log");
        log.reclaim().expect("delete the segments");
        let output = reader.wait_with_output().expect("wait for the tool");
        assert_eq!(code(&output), 4, "{command}");
        assert!(text(&output.stderr).contains("the log changed"), "{}", text(&output.stderr));
    }
}
