//! The integration tests of the engine and the checks of the source tree. They share one binary, so
//! that they link once and run in parallel. See `docs/testing.md`.
//!
//! | Module | Checks |
//! |---|---|
//! | `accepted_calls` | `verify` finds no error in what the library has accepted |
//! | `ack` | Acknowledged writes survive SIGKILL and torn writes |
//! | `combined` | The engine matches a model when all features and faults are combined |
//! | `compat` | The engine and an independent reader can read every released format |
//! | `conventions` | The source follows the conventions that no lint covers |
//! | `crash` | The guarantees hold after a power cut, SIGKILL or corrupt sector, and the engine agrees with the model |
//! | `damage` | No flipped bit, truncation, or lost block or file returns wrong data |
//! | `data_loss` | The record of a loss lasts until it is acknowledged |
//! | `disks` | A log recovers from a full disk on real file systems |
//! | `dropped_logs` | Dropping a log records what is durable, without a sync |
//! | `encryption` | An encrypted directory reveals no data, and a wrong key changes nothing |
//! | `faulty` | No payload that may be intact is destroyed, and a refill lasts |
//! | `fuzz` | No input causes a panic or exceeds a limit |
//! | `group_crashes` | Groups recover to a common batch, and each reports its own loss |
//! | `housekeeping` | A log survives or reports changes by other programs to its directory |
//! | `interactions` | The faults that randomized tests found stay fixed |
//! | `interrupted_copies` | An interrupted backup or recovery never opens as a shorter log |
//! | `io_faults` | A log and groups survive a fault at any file system call, and a log a full disk |
//! | `last_writes` | A cut, a flipped bit or a lost page at the end of the log is not taken for a torn write |
//! | `lost_votes` | A truncated or restored log gives no vote until its loss is acknowledged |
//! | `lost_writes` | A batch that fails only its digest is reported, and never copied |
//! | `model` | The format model loses no data, and needs each of its rules |
//! | `persister` | The persister of the API reference runs a cluster through power cuts |
//! | `read_routes` | Every way to read checks digests, and takes no shortage for damage |
//! | `readme` | The README's example runs, and the manual's links are valid |
//! | `repair` | A repair drops exactly what its plan names, and can be interrupted |
//! | `single_faults` | No procedure returns wrong data or hides a loss after one fault |
//! | `snapshot_marks` | No order of marks and trims, and no lost snapshot, needlessly costs the state |
//! | `space` | Appends resume on a volume that has the space which the formula asks for |
//! | `truncated_files` | Real files that are cut at any offset of their last writes lose only what they report |
//!
//! Shared code is in the `hardlog_tests` library.

#[cfg(test)]
mod accepted_calls;
#[cfg(test)]
mod ack;
#[cfg(test)]
mod combined;
#[cfg(test)]
mod compat;
#[cfg(test)]
mod confirmed_copies;
#[cfg(test)]
mod conventions;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod damage;
#[cfg(test)]
mod data_loss;
#[cfg(test)]
mod disks;
#[cfg(test)]
mod dropped_logs;
#[cfg(test)]
mod encryption;
#[cfg(test)]
mod faulty;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod group_crashes;
#[cfg(test)]
mod held_readers;
mod housekeeping;
#[cfg(test)]
mod interactions;
#[cfg(test)]
mod interrupted_copies;
#[cfg(test)]
mod io_faults;
#[cfg(test)]
mod last_writes;
#[cfg(test)]
mod lost_votes;
#[cfg(test)]
mod lost_writes;
#[cfg(test)]
mod model;
#[cfg(test)]
mod persister;
#[cfg(test)]
mod read_routes;
#[cfg(test)]
mod readme;
#[cfg(test)]
mod repair;
#[cfg(test)]
mod single_faults;
#[cfg(test)]
mod snapshot_joins;
#[cfg(test)]
mod snapshot_marks;
#[cfg(test)]
mod space;
#[cfg(test)]
mod truncated_files;
