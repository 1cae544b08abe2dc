//! Kills a process at random times while many threads commit through one `Appender`.

use std::{
    fs,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use hardlog::fs::sim::Rng;
use hardlog_effort::budget;

use super::{Harness, stderr_of};

fn start(harness: &Harness, steps: u64) -> Command {
    let mut command = harness.start(steps, 11);
    command.args(["--threads", "8"]);
    command
}

#[test]
fn acknowledged_commits_survive_kills() {
    let harness = Harness::new("threads");
    let mut rng = Rng::new(0x0ADD_5EED);
    fs::write(&harness.acks, "").unwrap();
    let all_have_committed = || {
        let lines = fs::read_to_string(&harness.acks).unwrap();
        (0..8).all(|n| lines.contains(&format!(" thread {n} "))) && lines.contains("committed ")
    };
    let rounds = budget(4, 12);
    for round in 1..=rounds {
        let mut child = start(&harness, 1_000_000).spawn().unwrap();
        // On a busy machine, every earlier run may have been killed during its open.
        let due = Instant::now() + Duration::from_secs(60);
        while round == rounds && !all_have_committed() && Instant::now() < due {
            sleep(Duration::from_millis(5));
        }
        sleep(Duration::from_millis(50 + rng.next_u64() % 250));
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code().is_none(), "exited before the kill: {}", stderr_of(&output));
        if harness.lines() > 0 {
            let (code, printed) = harness.check();
            assert_eq!(code, 0, "round {round}: {printed}");
        }
    }
    println!("{} lines", harness.lines());
    assert!(all_have_committed(), "{} lines", harness.lines());
}

#[test]
fn a_missing_entry_and_a_log_of_another_mode_are_detected() {
    let harness = Harness::new("threads-lie");
    let output = start(&harness, 100).output().unwrap();
    assert!(output.status.success(), "{}", stderr_of(&output));
    let acked_lines = fs::read_to_string(&harness.acks).unwrap();
    assert_eq!(acked_lines.lines().filter(|line| line.starts_with("commit ")).count(), 100);
    assert_eq!(harness.check().0, 0);
    for false_ack in ["commit 101 thread 1 number 99\n", "commit 3 thread 9 number 1\n"] {
        fs::write(&harness.acks, format!("{acked_lines}{false_ack}")).unwrap();
        let (code, printed) = harness.check();
        assert!(code == 1 && printed.contains(false_ack.trim_end()), "{code}: {printed}");
    }
    let other = Harness::new("no-threads");
    other.run(10, 1);
    assert_eq!(start(&other, 10).output().unwrap().status.code(), Some(1));
}
