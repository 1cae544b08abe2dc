//! A log does not run without the threads that its options promise.

use std::{env, process::Command, sync::Arc, thread};

use crate::{Error, Groups, Log, Options, fs::sim::SimFs};

/// The variable that sets the stack size of new threads, and a size that no system can provide.
const STACK_VARIABLE: &str = "RUST_MIN_STACK";
const IMPOSSIBLE_STACK: &str = "1152921504606846976";

#[test]
fn a_create_or_an_open_that_cannot_start_its_threads_fails_and_changes_nothing() {
    if env::var(STACK_VARIABLE).as_deref() != Ok(IMPOSSIBLE_STACK) {
        // The setting affects a whole process, so run this test again in a process of its own.
        let name = "a_create_or_an_open_that_cannot_start_its_threads";
        let mut child = Command::new(env::current_exe().unwrap());
        let output = child.arg(name).env(STACK_VARIABLE, IMPOSSIBLE_STACK).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains(" 1 passed"), "{output:?}");
        return;
    }
    thread::Builder::new().spawn(|| {}).unwrap_err();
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
