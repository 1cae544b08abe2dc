//! Settings for the master keys of an encrypted log.
//!
//! As with passwords, every setting names a file, and none takes a key itself.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use clap::Args;
use hardlog::{MasterKey, internal::printable};

use super::{environment, values};
use crate::Failure;

/// The key files given by one source, or merged from all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct KeyFiles {
    /// File with the master key: 32 bytes, raw, in hexadecimal or in base64. A new log is encrypted
    /// with it; an existing log must already be encrypted [default: no encryption]
    #[arg(long = "encryption-key-file", value_name = "FILE")]
    pub(crate) current: Option<PathBuf>,
    /// Files with earlier master keys, separated by commas, to read a log that was written under
    /// one of them
    #[arg(long = "previous-encryption-key-file", value_name = "FILE", value_delimiter = ',')]
    previous: Option<Vec<OsString>>,
}

impl KeyFiles {
    /// Fills unset fields from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        Self { current: self.current.or(other.current), previous: self.previous.or(other.previous) }
    }

    /// Fills unset fields from the variables that `serve` reads, for the other subcommands.
    pub(crate) fn or_environment(&self) -> Result<Self, String> {
        Ok(self.clone().or(environment::key_files(std::env::vars_os())?))
    }

    /// Reads the keys for the log in `dir`, the current one first.
    pub(crate) fn load(&self, dir: &Path) -> Result<Vec<MasterKey>, Failure> {
        // An empty list, as in `previous-encryption-key-file = []`, arrives as one empty name.
        let previous = self.previous.iter().flatten().map(|name| values::bare_path(name));
        let previous: Vec<_> = previous.filter(|name| !name.is_empty()).map(Path::new).collect();
        if self.current.is_none() && !previous.is_empty() {
            return Err("previous-encryption-key-file needs encryption-key-file".into());
        }
        self.current.as_deref().into_iter().chain(previous).map(|file| read(file, dir)).collect()
    }
}

fn read(file: &Path, dir: &Path) -> Result<MasterKey, Failure> {
    environment::check_file(file)?;
    if let (Ok(real_file), Ok(real_dir)) = (file.canonicalize(), dir.canonicalize())
        && real_file.starts_with(real_dir)
    {
        let (file, dir) = (printable(file), printable(dir));
        return Err(format!(
            "the key file {file} is inside the log directory {dir}, so every copy of the directory \
             would include the key; store the key elsewhere"
        )
        .into());
    }
    Ok(MasterKey::from_file(file)?)
}

/// Adds the settings to check to an error about a missing or wrong key.
pub(crate) fn explain(error: hardlog::Error) -> Failure {
    match error {
        hardlog::Error::Key { .. } => {
            format!("{error} (see --encryption-key-file and --previous-encryption-key-file)").into()
        }
        other => other.into(),
    }
}
