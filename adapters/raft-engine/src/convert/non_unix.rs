//! Replaces `owner` on systems where a new file inherits the access of its directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{
    Result,
    directory::{Directories, Step, create_dir},
};

#[derive(Clone, Copy)]
pub(super) enum Caller {
    Service,
    Tool,
}

pub(super) struct Owner;

impl Owner {
    pub(super) fn of(_model: &Path, _dir: &Path, _caller: Caller) -> Result<Self> {
        Ok(Self)
    }

    pub(super) fn of_source(_directories: &Directories, _caller: Caller) -> Result<Self> {
        Ok(Self)
    }

    pub(super) fn check_access(&self, _path: &Path, _is_written: bool) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn create_dir(&self, dir: &Path, name: &str, step: Step<'_>) -> Result<PathBuf> {
        create_dir(dir, name, step)
    }

    pub(super) fn give_log(&self, _root: &Path) -> Result<()> {
        Ok(())
    }

    pub(super) fn give(&self, _path: &Path) -> Result<()> {
        Ok(())
    }

    pub(super) fn give_like_model(&self, _path: &Path) -> Result<()> {
        Ok(())
    }
}

pub(super) fn take_back_on_error(_dir: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    work()
}
