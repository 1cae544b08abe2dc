//! A process that has closed its standard streams prints nothing into the log.

use std::{
    env,
    io::{stderr, stdin, stdout},
    os::fd::AsFd,
    process::Command,
};

use rustix::fs::{FileType, fstat};

use super::*;

/// Is set in the process that closes its streams.
const CHILD_VARIABLE: &str = "HARDLOG_TEST_CLOSES_STREAMS";

#[expect(unsafe_code, reason = "std cannot close the standard streams; see the SAFETY comment")]
fn close_streams() {
    for fd in 0..3 {
        // SAFETY: no handle owns these descriptors, unless the code under test is wrong.
        unsafe { libc::close(fd) };
    }
}

/// Returns whether a standard stream is a file or a directory.
fn has_file_as_stream() -> bool {
    [stdin().as_fd(), stdout().as_fd(), stderr().as_fd()].into_iter().any(|fd| {
        let kind = fstat(fd).map(|stat| FileType::from_raw_mode(stat.st_mode));
        matches!(kind, Ok(FileType::RegularFile | FileType::Directory))
    })
}

#[test]
fn no_file_gets_the_descriptor_of_a_closed_standard_stream() {
    /// The child cannot print, so it exits with this code plus the number of the failed step.
    const STEP_CODE: i32 = 10;
    if env::var_os(CHILD_VARIABLE).is_none() {
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg("no_file_gets_the_descriptor_of_a_closed").env(CHILD_VARIABLE, "1");
        let code = child.output().unwrap().status.code();
        return assert_eq!(code, Some(STEP_CODE), "1: root, 2: lock, 3: create, 4: open");
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = DiskFs::new(dir.path().join("log"));
    let steps: [&dyn Fn() -> Box<dyn Any>; 4] = [
        &|| Box::new(disk.make_dirs().map(|()| disk.block()).unwrap()),
        &|| disk.lock().unwrap(),
        &|| Box::new(disk.create(Dir::Snapshots, "file").unwrap()),
        &|| Box::new(disk.open(Dir::Snapshots, "file", Access::ReadWrite).unwrap()),
    ];
    let failed = steps.into_iter().zip(1..).find_map(|(step, number)| {
        close_streams();
        let _handle = step();
        has_file_as_stream().then_some(number)
    });
    drop(dir);
    std::process::exit(STEP_CODE + failed.unwrap_or(0));
}
