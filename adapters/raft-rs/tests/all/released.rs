//! Pins the released names that the documentation hides. cargo-semver-checks does not check hidden
//! items, so this file fails to compile if one is removed.

#![deny(deprecated)]

use hardlog_raft_rs::{LogStorage, Migration, hardlog::Lack};

const _: fn(&LogStorage) -> Vec<Lack> = LogStorage::lacks;
const _: fn(&mut Migration) -> bool = |migration| migration.start_log(None).is_ok();
