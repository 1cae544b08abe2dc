//! Pins the released names that the documentation hides. cargo-semver-checks does not check hidden
//! items, so this file fails to compile if one is removed.

#![deny(deprecated)]

use hardlog_openraft::{hardlog::Lack, v0_9, v0_10};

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

const _: fn(&v0_9::LogStore<Config09>) -> Vec<Lack> = v0_9::LogStore::lacks;
const _: fn(&v0_10::LogStore<Advanced>) -> Vec<Lack> = v0_10::LogStore::lacks;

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
