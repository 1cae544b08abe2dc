//! The command `restore`: turns the backup of one node into the first node of a new cluster.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use hardlog::{
    Mode, Options,
    fs::Dir,
    internal::{
        layout::{Classified, classify},
        location, printable, shell_quote,
    },
};
use hardlog_kv::access::{ALL_SAFEGUARDS, safeguard_settings};
use hardlog_raft::{
    rescue::{Restore, RestoreError},
    types::Safeguards,
};
use serde::Deserialize;

use crate::{
    Failure,
    args::RestoreArgs,
    output::Output,
    print_line,
    settings::{self, KeyFiles},
    warn,
};

/// The largest manifest that is read, in bytes.
const MANIFEST_MAX: u64 = 64 << 20;
const NOT_A_MANIFEST: &str = "not a backup manifest that this version can read";

/// Restores the backup and prints how to start the new cluster.
pub(crate) fn run(args: &RestoreArgs) -> Result<(), Failure> {
    settings::values::directory(&args.dir).map_err(|why| format!("--dir: {why}"))?;
    let key_files = args.key_files.or_environment()?;
    // Shows the log's warnings, for example about a weak key.
    let output = Output::start(args.id, tracing::Level::INFO)?;
    let restored = restore(args, &key_files);
    output.flush();
    let Restored { restore, compression, safeguards_note } =
        restored.map_err(|why| format!("cannot restore {}: {why}", printable(&args.from)))?;
    let source = match restore.source_mode() {
        Mode::Encrypted => "The backup is encrypted, and the key has authenticated its data.",
        _ => "The backup is plain: it is not encrypted, so no key has authenticated its data.",
    };
    let Restore { id, cluster, .. } = restore;
    let program = crate::program();
    let dir = shell_quote(&args.dir);
    let (original, index) = (restore.source_cluster(), restore.index());
    let other = if id == 2 { 1 } else { 2 };
    let mut flags = String::new();
    if let Some(file) = &key_files.current {
        flags = format!(" --encryption-key-file {}", shell_quote(file));
    }
    let application = restore.safeguards.unwrap_or(0);
    let checks = safeguard_settings(Safeguards { encryption: false, application });
    let login =
        if checks.is_empty() { "" } else { "\nGive that client an operator's credentials." };
    for setting in checks {
        flags.push_str(&format!(" --{setting} FILE"));
        if setting == "client-tls-authority" {
            flags.push_str(" --client-tls-certificate FILE --client-tls-key FILE");
        }
    }
    if compression {
        flags.push_str(" --compression");
    }
    print_line(format!(
        "Restored cluster {original:x} as of index {index} into {dir}: node {id} of the new \
         cluster {cluster:x}.\n\
         {source}\n{safeguards_note}\
         Start the node; ADDRESS is its IP:PORT@RAFTPORT:\n  \
         {program} serve --id {id} --dir {dir} --cluster {cluster:x} --peers {id}=ADDRESS{flags}\n\
         Then add each further node, with an empty directory; NEW is its IP:PORT@RAFTPORT:\n  \
         {program} serve --id {other} --dir DIR --create --join --cluster {cluster:x} \
         --peers {id}=ADDRESS,{other}=NEW{flags}\n  \
         {program} client --connect IP:PORT RAFT ADD {other} NEW{login}"
    ));
    Ok(())
}

struct Restored {
    restore: Restore,
    /// Whether the entries of the new log are compressed.
    compression: bool,
    /// A line about unknown safeguards, or nothing.
    safeguards_note: &'static str,
}

/// Decides what the new node needs if the backup records no safeguards, and returns a line about it.
fn assume_safeguards(restore: &mut Restore) -> &'static str {
    match (restore.safeguards, restore.has_owner()) {
        (Some(_), _) => "",
        // The log has lost the record together with its owner, as in a snapshot import.
        (None, false) => {
            restore.safeguards = Some(ALL_SAFEGUARDS);
            "The original's safeguards are unknown, so the node needs all of them. Omit those that \
             it should not have, and name them at its first start, as in --drop-safeguards \
             client-tls-authority.\n"
        }
        (None, true) => {
            "The original's safeguards are unknown, because release 0.2.0 did not record them. Add \
             its --password-file, --admin-password-file and --client-tls-authority to the commands \
             below: without them, the node serves the data to anyone.\n"
        }
    }
}

/// Creates the new log.
fn restore(args: &RestoreArgs, key_files: &KeyFiles) -> Result<Restored, Failure> {
    let dir = printable(&args.dir);
    check_empty(&args.dir)?;
    // The key that reads an encrypted backup also encrypts the new log, so a restore never stores
    // decrypted data.
    let keys = key_files.load(&args.dir)?;
    let source = verified_log(&args.from)?;
    let plan = Restore::plan_with_keys(&source.log, args.index, &keys);
    let mut restore = plan.map_err(|error| match error {
        RestoreError::Log(error) => settings::encryption::explain(error),
        other => other.into(),
    })?;
    if args.require_encrypted && restore.source_mode() != Mode::Encrypted {
        return Err("the backup is not encrypted, which --require-encrypted demands; it may have \
                    been replaced, so use another backup"
            .into());
    }
    if source.is_damaged {
        let why =
            "the log was damaged when the backup was taken, so acknowledged writes may be missing";
        if args.index.is_none() {
            let last = restore.index();
            return Err(format!(
                "{why}; use another backup, or accept the loss with --index {last}"
            )
            .into());
        }
        warn(why);
    }
    let safeguards_note = assume_safeguards(&mut restore);
    restore.id = args.id;
    restore.cluster = args.cluster.unwrap_or(restore.cluster);
    let compression = args.compression.unwrap_or(restore.source_mode() == Mode::Compressed);
    let options = Options::new().segment_size(settings::SEGMENT_BYTES);
    let missing = missing_ancestors(&args.dir);
    match restore.write_to(&args.dir, options.compression(compression).keys(keys)) {
        Ok(()) => Ok(Restored { restore, compression, safeguards_note }),
        Err(error @ RestoreError::Identity) => Err(error.into()),
        // Another process is using the directory, so the files are not ours.
        Err(
            error
            @ RestoreError::Log(hardlog::Error::Locked { .. } | hardlog::Error::Exists { .. }),
        ) => Err(error.into()),
        Err(error) => Err(match discard(&args.dir, &missing) {
            Ok(()) => error.into(),
            Err(_) => {
                format!("{error}; {dir} is not empty now, so check it before you try again").into()
            }
        }),
    }
}

/// Fails unless `dir` is missing or empty.
fn check_empty(dir: &Path) -> Result<(), String> {
    let name = printable(dir);
    // Such a path looks missing, but can name any directory once its parents have been created.
    if missing_ancestors(dir).iter().any(|dir| dir.ends_with("..")) {
        return Err(format!("{name} has .. after a missing directory; give the path without .."));
    }
    let names =
        fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let names: Vec<OsString> = match names {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(|error| format!("cannot list {name}: {error}"))?,
    };
    // A new ext4 file system has lost+found.
    if names.iter().any(|name| name != "lost+found") {
        return Err(format!("{name} is not empty; choose a new directory"));
    }
    Ok(())
}

/// Returns `dir` and its parents up to the first one that exists, innermost first.
fn missing_ancestors(dir: &Path) -> Vec<&Path> {
    dir.ancestors().take_while(|dir| is_missing(dir)).collect()
}

fn is_missing(dir: &Path) -> bool {
    !dir.as_os_str().is_empty() && dir.symlink_metadata().is_err()
}

/// Deletes the unfinished log in `root`, and then the directories that were `missing`. Any other
/// file stays, because it can have appeared since `root` was found empty.
fn discard(root: &Path, missing: &[&Path]) -> io::Result<()> {
    for dir in Dir::ALL {
        for entry in fs::read_dir(root.join(dir.name())).into_iter().flatten() {
            let entry = entry?;
            let kind = classify(dir, &entry.file_name().to_string_lossy());
            if !matches!(
                kind,
                Classified::Foreign | Classified::Directory | Classified::Quarantined
            ) {
                fs::remove_file(entry.path())?;
            }
        }
    }
    let subdirs = Dir::ALL.into_iter().filter(|dir| *dir != Dir::Root);
    let subdirs = subdirs.map(|dir| root.join(dir.name()));
    let dirs = subdirs.chain(missing.iter().map(PathBuf::from)).filter(|dir| !is_missing(dir));
    // A directory that is not empty must not keep the others from being removed.
    let results: Vec<io::Result<()>> = dirs.map(fs::remove_dir).collect();
    results.into_iter().collect()
}

/// The log to restore.
struct Source {
    log: PathBuf,
    /// Whether the manifest says that the original was damaged. The copy may not show that: a log
    /// that has lost data can look like a shorter one.
    is_damaged: bool,
}

/// The log directory of a backup, after its files have been compared with the manifest. The log's
/// own checksums are not enough: a backup that lost its end looks like a shorter log.
fn verified_log(from: &Path) -> Result<Source, Failure> {
    if location::is_unfinished(from) {
        return Err(location::UNFINISHED.into());
    }
    let backup = location::backup_dir(from);
    let log = backup.join(location::FILES);
    let path = backup.join(location::MANIFEST);
    let exists = |path: &Path| match path.try_exists() {
        Err(error) if !shows_loss(&error) => Err(unreadable(path, &error)),
        found => Ok(found.unwrap_or(false)),
    };
    if !exists(&log)? && !exists(&path)? {
        return Ok(Source { log: backup, is_damaged: false });
    }
    let bytes =
        settings::file::bytes(&path, MANIFEST_MAX).map_err(|why| unreadable(&path, &why))?;
    let manifest = parse_manifest(&bytes)
        .map_err(|why| format!("{}: {why}; use another backup", printable(&path)))?;
    for listed in &manifest.files {
        let dir = Dir::ALL.into_iter().find(|dir| listed.dir == dir.name());
        let (dir, name) = dir
            .zip(Path::new(&listed.name).file_name())
            .ok_or_else(|| format!("{}: {NOT_A_MANIFEST}", printable(&path)))?;
        let file = log.join(dir.name()).join(name);
        let why = match matches_manifest(&file, listed) {
            Ok(true) => continue,
            Ok(false) => "its length or checksum differs from the manifest".to_owned(),
            Err(error) => return Err(unreadable(&file, &error)),
        };
        return Err(format!("{}: {why}; use another backup", printable(&file)).into());
    }
    Ok(Source { log, is_damaged: manifest.verdict == "damaged" })
}

/// Whether a file of the backup is lost, or a directory and a file have taken each other's place.
fn shows_loss(error: &io::Error) -> bool {
    use io::ErrorKind::{IsADirectory, NotADirectory};
    hardlog::internal::shows_loss(error) || matches!(error.kind(), IsADirectory | NotADirectory)
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let next =
        if shows_loss(error) { "use another backup" } else { "remove the cause and try again" };
    format!("{}: {error}; {next}", printable(path)).into()
}

/// The fields of `wal-tool.manifest/1` that a restore needs.
#[derive(Deserialize)]
struct Manifest {
    schema: String,
    #[serde(default)]
    verdict: String,
    files: Vec<ListedFile>,
}

#[derive(Deserialize)]
struct ListedFile {
    dir: String,
    name: String,
    len: u64,
    crc: String,
}

fn parse_manifest(bytes: &[u8]) -> Result<Manifest, String> {
    match serde_json::from_str::<Manifest>(&settings::file::decode(bytes, MANIFEST_MAX)?) {
        Ok(manifest) if manifest.schema == "wal-tool.manifest/1" => Ok(manifest),
        Ok(_) => Err(NOT_A_MANIFEST.to_owned()),
        Err(error) => Err(format!("{NOT_A_MANIFEST}: {error}")),
    }
}

fn matches_manifest(path: &Path, listed: &ListedFile) -> io::Result<bool> {
    let len = fs::metadata(path)?.len();
    let mut file = BufReader::with_capacity(1 << 20, File::open(path)?.take(len));
    let mut hasher = crc32fast::Hasher::new();
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let read = chunk.len();
        file.consume(read);
    }
    Ok(listed.len == len && listed.crc == format!("{:08x}", hasher.finalize()))
}
