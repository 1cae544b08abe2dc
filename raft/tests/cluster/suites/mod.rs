//! Test suites ported from Raft courses and teaching projects. They keep their original names and
//! run with `Config::classic()`.
//!
//! Test bodies depend only on [`harness::Servers`], including for time. The same body can therefore
//! run in the simulator, or with real processes, sockets and files.
//!
//! # Names
//!
//! The MIT course has renumbered its labs, so these labels do not form one sequence.
//!
//! | Suite | Subject | Source of the label |
//! |---|---|---|
//! | MIT 2A to 2D | Elections, replication, persistence and snapshots | 6.824 |
//! | MIT 3A, 3B | A key-value service, without and with snapshots | 6.824; later lab 4 |
//! | MIT 4A, 4C | The layer between Raft and a service, without and with snapshots | 6.5840 |
//! | eliben 4, 5 | A key-value service | Parts 4 and 5 of eliben/raft |
//!
//! Three of eliben's tests check the vote of one server, and are in `src/core/tests/elections.rs`.
//!
//! # Differences from the originals
//!
//! This list omits tests and checks that were only added.
//!
//! - A crash is a power cut or a kill, and the server restarts from the data on its disk.
//! - With `Config::classic`, a new leader appends no no-op entry, so it commits entries of older
//!   terms only together with a new command. Tests that wait for such a commit submit one.
//! - After a reconnection, two servers with different terms may both act as leader. The
//!   raft-consensus and eliben tests then retry up to eight times, as the originals do. At any
//!   other time this is a failure.
//! - Real-time runs are three times as fast by default. Messages on one connection stay in order,
//!   as in TCP, and only replies are reordered.
//! - `ElectionFollowerDisconnectReconnectAfterLong` requires the reconnected follower to win only
//!   if it was the first to request votes, because that order depends on random timeouts.
//! - `ServerClient` sends each number as a command, and all five servers must compute the same
//!   results. In the original one server calls another's service, which hardlog cannot do.
//! - `CommitAfterCallDrops` allows 260 ms instead of 60 ms, because the leader needs two heartbeats
//!   to detect the lost request, and one more to announce the commit.
//! - `SnapshotBasic` retains 20 entries that the snapshot covers, so that a slightly lagging
//!   follower needs no snapshot.
//! - The workloads of MIT 3A and 3B run three rounds of one second instead of five, or of three
//!   seconds with message loss or partitions. Each history is checked for linearizability.
//! - eliben 4 and 5 use simulated messages instead of HTTP. A retry of an applied command gets the
//!   first result, and the test checks that it was recognized as a duplicate.

mod eliben;
mod harness;
mod kv;
mod membership;
mod mit_2a;
mod mit_2b;
mod mit_2c;
mod mit_2d;
mod raft_consensus;
mod real;
mod seeds;
mod simulated;
