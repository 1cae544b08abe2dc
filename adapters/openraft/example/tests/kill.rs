//! Runs both demonstrations, which kill nodes with SIGKILL and check every acknowledged write.

use std::process::Command;

#[test]
fn acknowledged_writes_survive_killing_the_nodes() {
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap();
    let demo = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hardlog-openraft-example"));
        let run = command.arg("demo").arg(dir.path()).output().unwrap();
        let stdout = String::from_utf8_lossy(&run.stdout).into_owned();
        assert!(run.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&run.stderr));
        assert_eq!(stdout.matches("killed").count(), 7, "{stdout}");
        let repaired = stdout.lines().last().unwrap();
        assert!(repaired.contains("repaired a corrupt entry from a peer"), "{stdout}");
        let line = stdout.lines().rev().nth(1).unwrap();
        let count = line.split(' ').nth(1).and_then(|word| word.parse::<u64>().ok());
        assert!(line.contains("acknowledged writes survived") && count > Some(200), "{stdout}");
    };
    demo();
    // The demonstration writes enough to cause snapshots and purges on every node.
    let files = |name: &str| {
        let nodes = (1..=3).map(|id| dir.path().join(format!("n{id}")).join(name));
        nodes.map(|dir| std::fs::read_dir(dir).unwrap().count()).collect::<Vec<_>>()
    };
    assert!(files("snapshots").iter().all(|count| *count > 0), "{:?}", files("snapshots"));
}

#[test]
fn acknowledged_writes_survive_a_split_and_killing_the_nodes() {
    let run = Command::new(env!("CARGO_BIN_EXE_hardlog-openraft-shards")).output().unwrap();
    let stdout = String::from_utf8_lossy(&run.stdout).into_owned();
    assert!(run.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&run.stderr));
    assert!(stdout.lines().last().unwrap().ends_with("survived, in four shards"), "{stdout}");
}
