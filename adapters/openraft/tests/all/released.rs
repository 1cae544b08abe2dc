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
