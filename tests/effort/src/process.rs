//! The programs that tests start.

use std::{
    env,
    io::{self, Write},
    process::Child,
};

/// A child process that does not outlive a failed test. On Unix it gets SIGKILL, and so has no chance
/// to write or sync anything.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Reports that a test is skipped for a missing program.
///
/// # Panics
/// If `HARDLOG_REQUIRE_PROGRAMS` is set.
pub fn skipped(wanted: &str) {
    assert!(env::var_os("HARDLOG_REQUIRE_PROGRAMS").is_none(), "missing: {wanted}");
    report_skipped(&format!("not installed: {wanted}"));
}

/// Reports why a test is skipped, bypassing the capture of its output.
pub fn report_skipped(why: &str) {
    // A closed standard error is no reason to fail the test.
    let _ = writeln!(io::stderr(), "SKIPPED: {why}");
}
