//! The MIT key-value labs (3A and 3B, or 4A to 4C in later years) and parts 4 and 5 of eliben/raft.
//! They run the real log in simulated time.
//!
//! | Module | Contents |
//! |---|---|
//! | `rsm` | tests of a replicated counter |
//! | `mit` | key-value tests with message loss, crashes, partitions and snapshots |
//! | `eliben` | tests of clients that search for the leader and retry |
//! | `cluster` | the servers, the clients and the network between them |
//! | `store` | the state machine: a string map, wrapped in [`hardlog_raft::sessions`] |
//! | `history` | the linearizability check |

mod cluster;
mod eliben;
mod history;
mod mit;
mod rsm;
mod store;
