//! The calls that open an engine. `directory` and `convert` deal with raft-engine's files first.

use std::{marker::PhantomData, path::Path, sync::Arc};

use hardlog::{
    Groups, Options,
    fs::{DiskFs, Fs},
};

use super::Engine;
use crate::{
    Config, Error, Resolution, Result, clean,
    directory::Directories,
    env::FileSystem,
    load::{Operator, load},
    originals::Originals,
    purge::Purger,
};

impl Engine {
    /// Opens the log in `cfg.dir`, or creates one if the parent of that directory exists. With the
    /// Cargo feature `convert`, it first converts any files of raft-engine there.
    ///
    /// # Errors
    /// `Corruption` if a region is damaged. `Other` if the configuration is invalid, the directory
    /// is in use, or it holds files of raft-engine that cannot be converted. `Io`.
    pub fn open(cfg: Config) -> Result<Self> {
        Self::open_with_options(cfg, |options| options)
    }

    /// Like [`Engine::open`], but lets `adjust` change the options derived from `cfg`, for
    /// example to [encrypt](Options::keys) the log.
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_with_options(cfg: Config, adjust: impl FnOnce(Options) -> Options) -> Result<Self> {
        Self::open_directory(cfg, adjust)
    }

    /// Applies an operator's decision to a log that does not open because it is damaged, as the
    /// program `hardlog-resolve` does. It first logs what each region loses, as an error.
    ///
    /// # Errors
    /// `Corruption` if the resolution does not cover all damage; no region is changed then. `Other`
    /// if there is no log, or it is in use. `Io`.
    pub fn resolve(cfg: Config, options: Options, resolution: &Resolution) -> Result<()> {
        let announce = Operator::new(resolution).announce;
        Self::resolve_in_tool(cfg, options, resolution, None, announce)
    }

    /// Like [`Engine::resolve`], but passes the losses to `announce`, and suggests commands with
    /// this `key_file`.
    ///
    /// # Errors
    /// As [`Engine::resolve`].
    #[doc(hidden)]
    pub fn resolve_in_tool(
        cfg: Config,
        options: Options,
        resolution: &Resolution,
        key_file: Option<&Path>,
        announce: &dyn Fn(&str),
    ) -> Result<()> {
        let directories = Directories::only(cfg.dir.as_ref());
        let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(&cfg.dir));
        let opened = Groups::open_on(Arc::clone(&fs), options.create_if_missing(false));
        let (groups, _) = opened.map_err(Error::from_log)?;
        let engine = Self::start(fs, groups, cfg, Operator { resolution, key_file, announce })?;
        // A copy may lack the marker, and some applications would not even try to open it then.
        directories.mark()?;
        engine.close()
    }

    /// Opens a log on any file system, without regard to raft-engine's files. For tests.
    ///
    /// # Errors
    /// As [`Engine::open`].
    #[doc(hidden)]
    pub fn open_on(
        fs: Arc<dyn Fs>,
        cfg: Config,
        options: Options,
        resolution: &Resolution,
    ) -> Result<Self> {
        let (groups, _) = Groups::open_on(Arc::clone(&fs), options).map_err(Error::from_log)?;
        Self::start(fs, groups, cfg, Operator::new(resolution))
    }
}

impl<F: FileSystem> Engine<F> {
    /// The same as [`Engine::open`], because there is only one [`FileSystem`].
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_with_file_system(cfg: Config, _file_system: Arc<F>) -> Result<Self> {
        Self::open_directory(cfg, |options| options)
    }

    fn open_directory(mut cfg: Config, adjust: impl FnOnce(Options) -> Options) -> Result<Self> {
        cfg.sanitize()?;
        let options = adjust(cfg.to_options()).create_if_missing(false);
        let directories = Directories::of(&cfg)?;
        directories.resume(&mut || Ok(()))?;
        #[cfg(feature = "convert")]
        crate::convert::at_open(&cfg, &options)?;
        #[cfg(not(feature = "convert"))]
        if let Some(file) = directories.find_unconverted()? {
            return Err(directories.needs_conversion(&file, !options.master_keys().is_empty()));
        }
        if let Some(spill_dir) = &cfg.spill_dir {
            tracing::warn!(spill_dir, "spill-dir is not used; writes fail while `dir` is full");
        }
        let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(&directories.main));
        let groups = match Groups::open_on(Arc::clone(&fs), options.clone()) {
            Err(hardlog::Error::NotALog { .. }) => {
                directories.prepare_new()?;
                create(Arc::clone(&fs), options)
            }
            opened => opened.map(|(groups, _)| groups),
        };
        let groups = groups.map_err(Error::from_log)?;
        let mut engine = Self::start(fs, groups, cfg, Operator::new(&Resolution::default()))?;
        engine.originals = Some(Originals::of(&directories).share());
        if let Err(error) = directories.remove_leftovers() {
            tracing::warn!(%error, "unused files of raft-engine take space until the next open");
        }
        if let Err(error) = directories.guard() {
            tracing::warn!(%error, "raft-engine could start empty here until the next open");
        }
        Ok(engine)
    }

    fn start(
        fs: Arc<dyn Fs>,
        groups: Groups,
        config: Config,
        operator: Operator<'_>,
    ) -> Result<Self> {
        let store = load(groups, &config, operator)?;
        let purger = Purger::new(fs, &store)?;
        let engine =
            Self { config, store: Some(store), purger, originals: None, file_system: PhantomData };
        // Unless the damaged values are gone, the next open would need the resolution again.
        let failure = clean::replace_damaged(engine.store());
        failure.filter(|_| operator.resolution.accepts_loss).map_or(Ok(()), Err)?;
        engine.store().remove_unused(1);
        Ok(engine)
    }
}

/// Creates a log whose first write needs no new file.
fn create(fs: Arc<dyn Fs>, options: Options) -> hardlog::Result<Groups> {
    let groups = Groups::create_on(fs, options)?;
    // The first group makes the log rotate to the format for groups. The engine removes it again,
    // because it is empty.
    // DURABILITY: no sync, because nothing needs the group.
    groups.add_unsynced([0])?;
    Ok(groups)
}
