//! Test suites ported from Raft courses and teaching projects. They keep their original names and
//! run with `Config::classic()`. `docs/testing.md` describes them.
//!
//! Test bodies depend only on [`harness::Servers`], including for time. The same body can therefore
//! run in the simulator, or with real processes, sockets and files.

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
