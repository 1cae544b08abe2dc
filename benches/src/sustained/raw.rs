//! The raw baseline: the payloads of each batch, written through a [`Queue`].

use std::path::Path;

use bytes::Bytes;

use super::{Kind, Ready, Store, settings::Settings};
use crate::{
    queue::Queue,
    raw::RawFile,
    store::{Result, Sync},
};

pub(super) const BASELINE: Kind = Kind { name: "raw", has_single_pass: false, open };

struct Raw(Queue);

fn open(dir: &Path, _: &Settings) -> Result<Box<dyn Store>> {
    Ok(Box::new(Raw(Queue::new(RawFile::prepared_until(dir, &|| false)?))))
}

impl Store for Raw {
    fn write(&self, readys: &[Ready<'_>], sync: Sync) -> Result<()> {
        let bytes = readys.iter().map(|ready| ready.payload).collect::<Vec<_>>().concat();
        match sync {
            Sync::Yes => self.0.commit(&bytes)?,
            Sync::No => self.0.file().append(&bytes)?,
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(self.0.file().sync()?)
    }

    fn replay(&self, _: u64, _: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        Err("the raw baseline keeps no logs".into())
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.sync()
    }
}
