//! Replaces `owner` and `obstacles` on systems where a new file inherits the access of its directory.

use std::path::{Path, PathBuf};

use crate::{
    Result,
    directory::{Directories, Step, check_no_originals, create_dir},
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

    pub(super) fn create_dir(&self, dir: &Path, name: &str, step: Step<'_>) -> Result<PathBuf> {
        create_dir(dir, name, step)
    }

    pub(super) fn create_staging(
        &self,
        directories: &Directories,
        step: Step<'_>,
    ) -> Result<PathBuf> {
        directories.create_staging(step)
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

pub(super) fn check(directories: &Directories, _owner: &Owner) -> Result<()> {
    directories.all().try_for_each(check_no_originals)
}
