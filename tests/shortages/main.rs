//! Starts a shortage at every call of a workload (`hardlog_tests::combined::shortage`): once at the
//! `Fs` trait, and once below `DiskFs`, at the C library. The second replaces functions of that
//! library, so these tests have their own binary.

#![cfg(test)]
#![cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]

mod interpose;
mod threads;

use std::{io, sync::Arc};

use hardlog::fs::{DiskFs, Fs, sim::SimFs};
use hardlog_tests::{
    combined::shortage::{Setup, injected_error, search},
    intercept::{CallKind, Intercepted},
};
use libc::{EDQUOT, EMFILE, ENOMEM, ENOSPC};

/// The errors of a call that needs memory, disk space, a descriptor, or all of these.
const MEMORY: &[i32] = &[ENOMEM];
const SPACE: &[i32] = &[ENOMEM, ENOSPC, EDQUOT];
const DESCRIPTOR: &[i32] = &[ENOMEM, EMFILE];
const ANY: &[i32] = &[ENOMEM, ENOSPC, EDQUOT, EMFILE];

fn search_all(has_groups: bool, new_fs: &dyn Fn() -> Arc<dyn Fs>) {
    let stride = hardlog_effort::setting("HARDLOG_SHORTAGE_STRIDE", hardlog_effort::budget(61, 1));
    let mut total = 0;
    let mut failures = Vec::new();
    for has_worker in [true, false] {
        for &errno in ANY {
            match search(Setup { has_groups, has_worker }, errno, stride, new_fs) {
                Ok(count) => total += count,
                Err(why) => failures.push(why),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{total} runs");
}

fn simulated_disk() -> Arc<dyn Fs> {
    Arc::new(Intercepted::new(SimFs::new(1), |kind| {
        let possible = match kind {
            CallKind::Read | CallKind::Query => DESCRIPTOR,
            CallKind::Write | CallKind::Sync => SPACE,
            CallKind::Modify => ANY,
            CallKind::Unlock => &[],
        };
        injected_error(possible).map(io::Error::from_raw_os_error).map_or(Ok(()), Err)
    }))
}

fn search_real_disk(has_groups: bool) {
    // The search makes millions of syncs, and none of them has to reach a device.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let path = dir.path().join("log");
    search_all(has_groups, &|| {
        if path.exists() {
            std::fs::remove_dir_all(&path).unwrap();
        }
        Arc::new(DiskFs::new(&path))
    });
}

#[test]
fn a_single_log_resumes_after_a_shortage_at_any_call_of_the_backend() {
    search_all(false, &simulated_disk);
}

#[test]
fn groups_resume_after_a_shortage_at_any_call_of_the_backend() {
    search_all(true, &simulated_disk);
}

#[test]
fn a_single_log_resumes_after_a_shortage_at_any_system_call() {
    search_real_disk(false);
}

#[test]
fn groups_resume_after_a_shortage_at_any_system_call() {
    search_real_disk(true);
}
