//! Tests of entire clusters, mostly in simulated time.
//!
//! | Module | Checks that |
//! |---|---|
//! | `campaign` | thousands of clusters under random faults preserve every invariant |
//! | `suites` | the tests ported from Raft courses and teaching projects pass |
//! | `linear` | client histories are linearizable, and a stale read is detected |
//! | `replicas` | `diff` accepts the directories of a cluster, and detects a forged entry |
//! | `bugs` | the simulator detects each injected bug |
//! | `trace` | the trace of a run is accurate |
//! | `misuse` | misuse of the core is detected: clock drift, reused identities and unsafe retries |

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "only the core must be free of clocks, threads and hash maps"
)]

mod bugs;
mod campaign;
mod linear;
mod misuse;
mod replicas;
mod suites;
#[expect(clippy::unwrap_used, reason = "tests report failures by panicking")]
#[path = "../../../adapters/core/tests/tools/mod.rs"]
mod tools;
mod trace;
