//! Tests through the public API. The comparison with raft-engine itself, and the tests of the
//! conversion, are in `adapters/import`.

#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod calls;
mod config;
mod crashes;
mod damage;
mod directories;
mod empty_regions;
#[path = "../../../../tests/all/single_faults/faults.rs"]
#[expect(dead_code, reason = "the engine's own matrix uses the rest")]
mod faults;
mod full_disk;
mod many_regions;
#[path = "../../../core/tests/tools/matrix.rs"]
mod matrix;
mod model;
mod only_copy;
mod single_faults;
mod space;
mod stored;
#[path = "../../../core/tests/tools/mod.rs"]
mod tools;
mod values;
mod visibility;
