//! Kills a process at random times while eight threads write to 1,000 groups in one directory.
//!
//! For a longer run: `HARDLOG_KILL_SECONDS=600 cargo test -p hardlog-tests ack::groups`.

use std::{
    fs,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use hardlog::fs::sim::Rng;

use super::{Rig, copy_dir, said};

const GROUPS: usize = 1000;

fn start(rig: &Rig, steps: u64, groups: usize) -> Command {
    let mut command = rig.start(steps, 1);
    command.args(["--threads", "8", "--groups", &groups.to_string()]);
    // State takes a third of each segment, so a segment fills after a few hundred steps.
    command.args(["--segment-size", "1048576"]);
    command
}

#[test]
fn nothing_that_was_told_of_a_group_is_lost_by_kills() {
    let seconds = std::env::var("HARDLOG_KILL_SECONDS").ok().map(|text| text.parse().unwrap());
    let killing = Duration::from_secs(seconds.unwrap_or(4));
    let rig = Rig::new("groups");
    let mut rng = Rng::new(0x6A0F_5EED);
    fs::write(&rig.acks, "").unwrap();
    let (begun, mut rounds, mut removed) = (Instant::now(), 0, 0);
    while begun.elapsed() < killing || rounds < 4 || removed == 0 {
        let before = rig.lines();
        let mut child = start(&rig, 1_000_000, GROUPS).spawn().unwrap();
        // One run in three may be killed during its open. The others first make some progress.
        let due = Instant::now() + Duration::from_secs(20);
        while rounds % 3 != 2 && rig.lines() < before + GROUPS + 500 && Instant::now() < due {
            sleep(Duration::from_millis(5));
        }
        sleep(Duration::from_millis(rng.next_u64() % 500));
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code().is_none(), "exited before the kill: {}", said(&output));
        rounds += 1;
        let (code, said) = if before == 0 && rig.lines() == 0 { continue } else { rig.check() };
        assert_eq!(code, 0, "round {rounds}: {said}");
        let lines = fs::read_to_string(&rig.acks).unwrap();
        removed = lines.lines().filter(|line| line.ends_with(" remove")).count();
        println!("round {rounds}: {}, {removed} removed", said.trim_end());
    }
}

#[test]
fn a_group_that_is_lost_or_back_is_found() {
    let rig = Rig::new("groups-lie");
    let run = |steps| {
        let output = start(&rig, steps, 5).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    };
    run(100);
    let copy = rig.dir.with_extension("copy");
    copy_dir(&rig.dir, &copy);
    run(1200);
    let told = fs::read_to_string(&rig.acks).unwrap();
    for kind in ["begin ", "append ", "vote ", "snapshot ", "trim-prefix ", "end", "remove"] {
        let is_told = |line: &str| line.split_once(' ').is_some_and(|(_, of)| of.starts_with(kind));
        assert!(told.lines().any(is_told), "no {kind}");
    }
    assert_eq!(rig.check().0, 0, "{}", rig.check().1);
    for lie in ["g3 append 99999 term 3\n", "g6 begin 999\n", "g2 begin 1\n", "g2 remove\n"] {
        fs::write(&rig.acks, format!("{told}{lie}")).unwrap();
        let (code, said) = rig.check();
        assert!(code == 1 && said.contains(&lie[..2]), "{lie}: {code}, {said}");
    }
    fs::write(&rig.acks, &told).unwrap();
    let (code, said) = rig.check_in(&copy);
    assert!(code == 1 && said.starts_with('g'), "{code}: {said}");
    let other = Rig::new("no-groups");
    other.run(10, 1);
    assert_eq!(start(&other, 10, 5).output().unwrap().status.code(), Some(1));
}
