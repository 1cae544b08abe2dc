//! The API of [raft-engine](https://docs.rs/raft-engine/0.4.2) on hardlog.
//!
//! An application switches by renaming this package to `raft-engine` in its `Cargo.toml`. The
//! crate's `README.md` describes the conversion of existing data, the meaning of each [`Config`]
//! field, and every difference from raft-engine.
//!
//! ```
//! use hardlog_raft_engine::{Config, Engine, LogBatch, MessageExt};
//! use protobuf::well_known_types::UInt64Value;
//!
//! struct Numbers;
//!
//! impl MessageExt for Numbers {
//!     type Entry = UInt64Value;
//!
//!     fn index(entry: &UInt64Value) -> u64 {
//!         entry.value
//!     }
//! }
//!
//! # let temp_dir = tempfile::tempdir()?;
//! # let dir = temp_dir.path().to_string_lossy().into_owned();
//! let engine = Engine::open(Config { dir, ..Config::default() })?;
//! let mut batch = LogBatch::default();
//! batch.add_entries::<Numbers>(7, &[UInt64Value { value: 1, ..Default::default() }])?;
//! batch.put(7, b"vote".to_vec(), b"node 2".to_vec())?;
//! engine.write(&mut batch, true)?;
//! assert_eq!(engine.last_index(7), Some(1));
//! assert_eq!(engine.get(7, b"vote"), Some(b"node 2".to_vec()));
//! # Ok::<(), hardlog_raft_engine::Error>(())
//! ```

mod batch;
mod clean;
mod codec;
mod command;
mod companion;
mod config;
#[cfg(feature = "convert")]
pub mod convert;
mod directory;
mod encode;
mod engine;
pub mod env;
mod error;
mod garbage;
mod load;
mod originals;
mod pending;
mod perf;
mod purge;
mod realign;
mod region;
mod scan;
mod size;
mod store;
mod volume;
mod write;

pub use hardlog;

#[cfg(feature = "serde-bincode")]
pub use self::codec::BincodeCodec;
#[cfg(feature = "serde-json")]
pub use self::codec::JsonCodec;
#[cfg(feature = "prost-codec")]
pub use self::codec::ProstCodec;
pub use self::{
    batch::{Command, LogBatch},
    codec::{EncodedBy, MessageExt, ProtobufCodec, ValueCodec},
    config::{Config, RecoveryMode, Version},
    engine::Engine,
    error::{CodecError, Error, Result},
    load::Resolution,
    perf::{PerfContext, get_perf_context, set_perf_context, take_perf_context},
    size::ReadableSize,
};
