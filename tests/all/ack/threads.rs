//! Kills a process at random times while many threads commit through one `Appender`.

use std::{fs, process::Command, thread::sleep, time::Duration};

use hardlog::fs::sim::Rng;

use super::{Rig, said};

fn start(rig: &Rig, steps: u64) -> Command {
    let mut command = rig.start(steps, 11);
    command.args(["--threads", "8"]);
    command
}

#[test]
fn nothing_that_a_thread_was_told_is_lost_by_kills() {
    let rig = Rig::new("threads");
    let mut rng = Rng::new(0x0ADD_5EED);
    fs::write(&rig.acks, "").unwrap();
    for round in 1..=12 {
        let mut child = start(&rig, 1_000_000).spawn().unwrap();
        sleep(Duration::from_millis(50 + rng.next_u64() % 250));
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code().is_none(), "exited before the kill: {}", said(&output));
        if rig.lines() > 0 {
            let (code, said) = rig.check();
            assert_eq!(code, 0, "round {round}: {said}");
        }
    }
    let lines = fs::read_to_string(&rig.acks).unwrap();
    let threads = (0..8).filter(|n| lines.contains(&format!(" thread {n} "))).count();
    println!("{} lines", rig.lines());
    assert!(threads == 8 && lines.contains("committed "), "{} lines", rig.lines());
}

#[test]
fn a_line_without_its_entry_is_found_and_the_two_kinds_of_log_are_told_apart() {
    let rig = Rig::new("threads-lie");
    let output = start(&rig, 100).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    let told = fs::read_to_string(&rig.acks).unwrap();
    assert_eq!(told.lines().filter(|line| line.starts_with("commit ")).count(), 100);
    assert_eq!(rig.check().0, 0);
    for lie in ["commit 101 thread 1 number 99\n", "commit 3 thread 9 number 1\n"] {
        fs::write(&rig.acks, format!("{told}{lie}")).unwrap();
        let (code, said) = rig.check();
        assert!(code == 1 && said.contains(lie.trim_end()), "{code}: {said}");
    }
    let other = Rig::new("no-threads");
    other.run(10, 1);
    assert_eq!(start(&other, 10).output().unwrap().status.code(), Some(1));
}
