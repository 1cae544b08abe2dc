//! Every test that is larger than one package, in one binary: linked once, run in parallel.
//!
//! | module | asks |
//! |---|---|
//! | `ack` | is nothing acknowledged lost by kills and torn writes, as a rig outside sees it? |
//! | `compat` | is every format that was ever written still read, by a second reader too? |
//! | `calls` | what does a log do when any one call of the file system fails, or all do from then on? |
//! | `copies` | is a backup or a recovery that is cut off never taken for a shorter log, and is each sync of theirs missed? |
//! | `crash` | what may a power cut, kill -9 or a rotten sector leave, and does the log keep its promises then? |
//! | `disks` | does a log go on after its disk was full, on file systems of their own? |
//! | `fuzz` | does anything that can stand on a disk make a panic, or more than its limits? |
//! | `damage` | what comes of every flipped bit, every length, every lost block and file? |
//! | `group_crashes` | what may a power cut or a rotten sector leave of many groups, and is each told of its loss? |
//! | `group_calls` | Do groups keep their durable data if any one call fails? |
//! | `house` | are the house rules kept that no lint knows? |
//! | `housekeeping` | does a log survive what other programs remove, add or restore in its directory, or refuse by name? |
//! | `combined` | Does the engine match a model when all features and faults are combined? |
//! | `interactions` | Do the faults that randomized tests found stay fixed? |
//! | `model` | does the executable model of the format hold, and does each of its rules matter? |
//! | `released` | does a program that was written against the first release still compile and run? |
//! | `repair` | does a repair drop exactly what its plan names, and can it be cut off anywhere? |
//! | `replay` | do the model's histories hold on the engine, and do the two agree? |
//!
//! A module per campaign; what they share is in the library beside it.

#[cfg(test)]
mod ack;
#[cfg(test)]
mod calls;
#[cfg(test)]
mod combined;
#[cfg(test)]
mod compat;
#[cfg(test)]
mod copies;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod damage;
#[cfg(test)]
mod disks;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod group_calls;
#[cfg(test)]
mod group_crashes;
#[cfg(test)]
mod house;
#[cfg(test)]
mod housekeeping;
#[cfg(test)]
mod interactions;
#[cfg(test)]
mod model;
#[cfg(test)]
mod readme;
#[cfg(test)]
mod released;
#[cfg(test)]
mod repair;
#[cfg(test)]
mod replay;
