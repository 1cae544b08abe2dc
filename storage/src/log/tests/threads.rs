//! A log does not run without the threads that its options promise, and keeps no others.

use std::{env, process::Command, sync::Arc, thread};

use crate::{Error, Groups, Log, Options, core::wake::OnDemandThread, fs::sim::SimFs};

/// The variable that sets the stack size of new threads, and a size that no system can provide.
const STACK_VARIABLE: &str = "RUST_MIN_STACK";
const IMPOSSIBLE_STACK: &str = "1152921504606846976";

/// Runs the test `name` again in a process of its own, with this stack size. Returns true there.
fn is_in_own_process(name: &str, stack: &str) -> bool {
    if env::var(STACK_VARIABLE).as_deref() == Ok(stack) {
        return true;
    }
    let mut child = Command::new(env::current_exe().unwrap());
    let output = child.arg(name).env(STACK_VARIABLE, stack).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{output:?}");
    false
}

#[cfg(target_os = "linux")]
#[test]
fn an_idle_log_keeps_one_thread_and_starts_the_others_again() {
    use std::{sync::mpsc::channel, time::Duration};

    if !is_in_own_process("an_idle_log_keeps_one_thread", "3000000") {
        return;
    }
    let await_threads = |expected: &[&str]| {
        let names = || {
            let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
            // The name of the main thread is that of the test program.
            let tasks = tasks.filter(|task| task.file_name() != *std::process::id().to_string());
            let names = tasks.flat_map(|task| std::fs::read_to_string(task.path().join("comm")));
            let names = names.filter_map(|it| Some(it.trim().strip_prefix("hardlog-")?.to_owned()));
            let mut names: Vec<_> = names.collect();
            names.sort();
            names
        };
        let is_reached =
            hardlog_effort::holds_within(Duration::from_mins(1), || names() == expected);
        assert!(is_reached, "{:?} instead of {expected:?}", names());
    };
    let options = || Options::new().segment_size(64 << 10);
    let mut logs =
        [1, 2].map(|seed| Log::create_on(Arc::new(SimFs::new(seed)), options()).unwrap());
    for _ in 0..2 {
        let log = &mut logs[0];
        let segment = log.incarnation();
        let mut ticket = log.written();
        // Only another thread can rotate for these writes, and the sealed segment is then scrubbed.
        while log.incarnation() == segment {
            let entry = crate::Entry::new(log.next_log_index(), 1, vec![7; 9000]);
            ticket = log.try_write(crate::Batch::new().append([entry])).unwrap_or(ticket);
        }
        let (sender, synced) = channel();
        log.syncer().notify(ticket, move |result| sender.send(result).unwrap());
        synced.recv().unwrap().unwrap();
        let scrubs = || log.wal().scrub_thread.is_running();
        assert!(hardlog_effort::holds_within(Duration::from_mins(1), scrubs));
        await_threads(&["keeper", "keeper", "monitor"]);
    }
    drop(logs);
    await_threads(&[]);
}

#[test]
fn a_create_or_an_open_that_cannot_start_its_threads_fails_and_changes_nothing() {
    if !is_in_own_process("a_create_or_an_open_that_cannot_start_its_threads", IMPOSSIBLE_STACK) {
        return;
    }
    thread::Builder::new().spawn(|| {}).unwrap_err();
    // The worker takes over from a thread that does not count as running.
    let on_demand = Arc::<OnDemandThread>::default();
    on_demand.assign("unused", &Arc::new(()), |()| {});
    assert!(on_demand.run().is_err() && on_demand.run().is_err() && !on_demand.is_running());

    let fs = SimFs::new(1);
    let options = || Options::new().segment_size(64 << 10);
    let assert_refused = |error: Error| {
        assert!(error.to_string().contains("background thread"), "{error}");
    };
    assert_refused(Log::create_on(Arc::new(fs.clone()), options()).unwrap_err());
    assert_refused(Groups::create_on(Arc::new(fs.clone()), options()).unwrap_err());
    assert_eq!(fs.ops(), 0);

    Log::create_on(Arc::new(fs.clone()), options().background(false)).unwrap().close().unwrap();
    let ops = fs.ops();
    assert_refused(Log::open_on(Arc::new(fs.clone()), options()).unwrap_err());
    assert_refused(Groups::open_on(Arc::new(fs.clone()), options()).unwrap_err());
    assert_eq!(fs.ops(), ops);

    // A verification reads the segments itself, and a comparison fails.
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), options().background(false)).unwrap();
    log.append_commands(1, ["x"]).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    let parallel = crate::inspect::VerifyOptions::new().threads(2);
    let report = crate::inspect::verify(&fs, parallel, &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), crate::inspect::Outcome::Clean);
    assert!(matches!(crate::internal::diff(&[&fs, &fs], None, &[]), Err(Error::Io { .. })));
}
