//! The adapter under openraft's own suites and under ours, on a real disk and on a simulated one
//! whose power is cut.

#![expect(clippy::unwrap_used, reason = "in a test a panic is the message")]

mod cluster_0_10;
mod cluster_0_9;
mod codecs;
mod cuts;
mod groups;
mod installs;
mod log;
mod machine;
mod migrate;
mod notes;
#[path = "../../../core/tests/power/mod.rs"]
mod power;
mod suite_0_10;
mod suite_0_9;
mod transfers;
mod walk;
mod workers;

use std::{future::Future, task::Poll};

/// Runs what never waits for anything but this thread: logs without threads.
fn now<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    match future.as_mut().poll(&mut context) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("a log without threads made its caller wait"),
    }
}
