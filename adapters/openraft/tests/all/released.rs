//! Pins the released names that the documentation hides. cargo-semver-checks does not check hidden
//! items, so this file fails to compile if one is removed.

#![deny(deprecated)]

use hardlog_openraft::{Bincode, hardlog::Lack, v0_9, v0_10};

use crate::app::{Advanced, Config09};

#[expect(unused_imports, reason = "the imports are the test")]
mod paths {
    use hardlog_openraft::{
        What::Vote,
        app::App,
        codec::{Bincode, BoxError, Codec, LeaderTag, MessagePack},
        error::{Error, What},
    };
}

const _: fn(&v0_9::LogStore<Config09, Bincode>) -> Vec<Lack> = v0_9::LogStore::lacks;
const _: fn(&v0_10::LogStore<Advanced, Bincode>) -> Vec<Lack> = v0_10::LogStore::lacks;

/// Applications can implement the traits through their released paths.
mod traits {
    use std::io::{self, Read, Write};

    use hardlog_openraft::{
        app::App,
        codec::{BoxError, Codec, LeaderTag},
    };

    #[derive(Clone)]
    struct Unit;

    impl App<(), ()> for Unit {
        fn apply(&mut self, (): &()) {}

        fn write_to(&self, _: &mut dyn Write) -> io::Result<()> {
            Ok(())
        }

        fn read_from(_: &mut dyn Read) -> io::Result<Self> {
            Ok(Self)
        }
    }

    impl Codec<()> for Unit {
        fn encode((): &()) -> Result<Vec<u8>, BoxError> {
            Ok(Vec::new())
        }

        fn decode(_: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }
    }

    impl LeaderTag for Unit {
        fn to_header(&self) -> Option<(u64, u64)> {
            None
        }

        fn from_header(_: u64, _: u64) -> Option<Self> {
            None
        }
    }

    const _: Unit = Unit;
}

/// The auto traits of the released types.
mod auto_traits {
    use std::panic::{RefUnwindSafe, UnwindSafe};

    use hardlog_openraft::{
        Bincode, Error, MessagePack, SharedLog, SnapshotDigest, ValueKind, v0_9, v0_10,
    };

    use crate::app::{Advanced, Config09, Lines};

    type Machine = v0_10::StateMachine<Advanced, Lines, Bincode>;

    const fn is_sync<T: Send + Sync + Unpin>() {}
    const fn has_all<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}

    const _: () = {
        has_all::<(Bincode, MessagePack, SnapshotDigest, ValueKind)>();
        is_sync::<(Error, SharedLog)>();
        is_sync::<(
            v0_9::LogStore<Config09, Bincode>,
            v0_9::LogReader<Config09, Bincode>,
            v0_9::Node<Config09>,
        )>();
        is_sync::<(
            v0_9::StateMachine<Config09, Lines, Bincode>,
            v0_9::SnapshotBuilder<Config09, Lines, Bincode>,
        )>();
        is_sync::<(v0_10::LogStore<Advanced, Bincode>, v0_10::LogReader<Advanced, Bincode>)>();
        is_sync::<(Machine, v0_10::SnapshotBuilder<Advanced, Lines, Bincode>)>();
        is_sync::<v0_10::Node<Advanced, Machine>>();
    };
}
