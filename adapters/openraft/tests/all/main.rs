//! Runs openraft's conformance suites and the adapter's own tests, on a real disk and on a
//! simulated disk with power cuts.

#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod app;
mod cluster_0_10;
mod cluster_0_9;
mod codecs;
mod encryption;
mod groups;
mod idle_recovery_0_9;
mod installs;
mod log;
mod machine;
#[path = "../../../core/tests/tools/matrix.rs"]
mod matrix;
mod migrate;
#[path = "../../../core/tests/power/mod.rs"]
mod power;
mod power_cuts;
mod random_calls;
mod replicas;
mod restarts_0_9;
mod shortages;
mod simulation_0_10;
mod simulation_0_9;
mod single_faults;
mod stalls;
mod stored;
mod suite_0_10;
mod suite_0_9;
#[path = "../../../core/tests/tools/mod.rs"]
mod tools;
mod transfers;
mod workers;

use std::{future::Future, task::Poll};

/// Runs a future that completes on its first poll, as calls on a log without threads do.
fn now<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    match future.as_mut().poll(&mut context) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("a call on a log without threads returned Pending"),
    }
}
