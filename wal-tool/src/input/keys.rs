//! Master keys on the command line, and the mode of a new log.
//!
//! The list of commands decides which of them get keys. The others never read a key file.

use std::{
    env,
    path::{Path, PathBuf},
};

use clap::ValueEnum;
use hardlog::{
    MasterKey, Mode, Options,
    fs::Fs,
    inspect::{self, Progress, VerifyOptions, VerifyReport},
    internal,
};

use crate::base::{exit::Failure, out::note};

/// The environment variable that names a key file.
const KEY_FILE_VARIABLE: &str = "HARDLOG_KEY_FILE";

/// The files that hold master keys.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyFiles {
    /// A file with the master key of an encrypted log: 32 bytes, raw, in hex or in base64. Repeat
    /// it for logs with different keys. Defaults to the file that HARDLOG_KEY_FILE names.
    #[arg(long = "key-file", value_name = "FILE", global = true, allow_hyphen_values = true)]
    files: Vec<PathBuf>,
}

impl KeyFiles {
    /// Returns the files that the options or else the environment name.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let default = env::var_os(KEY_FILE_VARIABLE).filter(|name| !name.is_empty());
        let default = default.map(PathBuf::from).filter(|_| self.files.is_empty());
        self.files.iter().cloned().chain(default).collect()
    }

    /// Reads the keys.
    pub(crate) fn load(&self) -> Result<Vec<MasterKey>, Failure> {
        // The error may omit the file's name, so say where that came from.
        let source = if self.files.is_empty() { KEY_FILE_VARIABLE } else { "--key-file" };
        let failed = |e: hardlog::Error| match e.is_shortage() {
            true => Failure::Io(format!("{source} {e}")),
            false => Failure::Key(format!("{source} {e}")),
        };
        self.files().into_iter().map(|file| MasterKey::from_file(file).map_err(failed)).collect()
    }
}

/// The mode of a log that an import creates.
#[derive(Debug, clap::Args)]
pub(crate) struct NewLogMode {
    /// The permanent mode of the new log. Defaults to `encrypted` if a key file is given. The first
    /// key becomes the log's master key.
    #[arg(long, value_enum)]
    mode: Option<ModeName>,
    /// Compress the entries, also in an encrypted log. Without a key, the same as `--mode
    /// compressed`.
    #[arg(long)]
    compress: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ModeName {
    Plain,
    Compressed,
    Encrypted,
}

impl NewLogMode {
    /// Returns whether the command line chooses a mode.
    pub(crate) const fn is_given(&self) -> bool {
        self.mode.is_some() || self.compress
    }

    /// Returns the options with which to create the log.
    pub(crate) fn options(&self, keys: &[MasterKey]) -> Result<Options, Failure> {
        let options = Options::new().background(false).compression(self.compress);
        match self.mode {
            Some(ModeName::Plain) if self.compress => {
                Err(Failure::Usage("--compress cannot be combined with --mode plain".to_owned()))
            }
            Some(ModeName::Plain) => Ok(options),
            Some(ModeName::Compressed) => Ok(options.compression(true)),
            Some(ModeName::Encrypted) if keys.is_empty() => Err(Failure::Key(
                "cannot create an encrypted log without a master key; pass --key-file FILE"
                    .to_owned(),
            )),
            // A script that meant to pass a key must not get a plain log.
            None if keys.is_empty() && env::var_os(KEY_FILE_VARIABLE).is_some() => {
                Err(Failure::Key(format!(
                    "cannot create the log: {KEY_FILE_VARIABLE} is set but empty; set it to the name \
                     of a key file, or pass --mode plain or --mode compressed"
                )))
            }
            Some(ModeName::Encrypted) | None => {
                if let Some(weakness) = keys.first().and_then(MasterKey::weakness) {
                    note(&format!("warning: {weakness}"));
                }
                Ok(options.keys(keys.first().cloned()))
            }
        }
    }
}

/// Checks that `keys` can open the log in `fs`, and returns the options with which to open it.
/// They hold only the log's current master key, so that an open does not rotate it. They
/// keep every snapshot, because only the application knows how many it needs.
pub(crate) fn unlock(fs: &dyn Fs, keys: &[MasterKey]) -> Result<Options, Failure> {
    Ok(Options::new()
        .background(false)
        .snapshots_kept(usize::MAX)
        .keys(internal::check_keys(fs, keys)?))
}

/// Like [`unlock`], for an export. Refuses to decrypt unless `--plaintext` was given.
pub(crate) fn unlock_for_export(
    fs: &dyn Fs,
    keys: &[MasterKey],
    allows_plaintext: bool,
) -> Result<Options, Failure> {
    let options = unlock(fs, keys)?;
    if options.mode() == Mode::Encrypted {
        check_plaintext(fs.root(), allows_plaintext)?;
    }
    Ok(options)
}

/// Refuses to export from the encrypted `source` unless `--plaintext` was given.
pub(crate) fn check_plaintext(source: &Path, allows_plaintext: bool) -> Result<(), Failure> {
    if allows_plaintext {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "cannot export from {}: the log is encrypted, but an export is not; pass --plaintext to \
         write the data unencrypted",
        source.display()
    )))
}

/// Verifies a log. Without keys, only the checksums of an encrypted log are checked.
pub(crate) fn verify(
    fs: &dyn Fs,
    options: VerifyOptions,
    keys: &[MasterKey],
    progress: &mut dyn FnMut(Progress<'_>),
) -> hardlog::Result<VerifyReport> {
    match keys {
        [] => inspect::verify(fs, options, progress),
        _ => inspect::verify_with_keys(fs, options, keys, progress),
    }
}
