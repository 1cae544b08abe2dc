//! The command `restore`: turns the backup of one node into the first node of a new cluster.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use hardlog::{Mode, Options, fs::Dir};
use hardlog_raft::rescue::{Restore, RestoreError};
use serde_json::Value;

use crate::{
    Failure,
    args::RestoreArgs,
    print_line,
    settings::{self, KeyFiles},
    shell,
};

/// The largest manifest that is read, in bytes.
const MANIFEST_MAX: u64 = 64 << 20;

/// Restores the backup and prints how to start the new cluster.
pub(crate) fn run(args: &RestoreArgs) -> Result<(), Failure> {
    settings::values::directory(&args.dir).map_err(|why| format!("--dir: {why}"))?;
    let key_files = args.key_files.or_environment()?;
    let (restore, compression) = restore(args, &key_files)
        .map_err(|why| format!("cannot restore {}: {why}", args.from.display()))?;
    let Restore { id, cluster, .. } = restore;
    let (program, dir) = (shell::program(), shell::quoted(&args.dir.display().to_string()));
    let (original, index) = (restore.source_cluster(), restore.index());
    let other = if id == 2 { 1 } else { 2 };
    let mut flags = String::new();
    if let Some(file) = &key_files.current {
        flags = format!(" --encryption-key-file {}", shell::quoted(&file.display().to_string()));
    }
    if compression {
        flags.push_str(" --compression");
    }
    print_line(format!(
        "Restored cluster {original:x} as of index {index} into {dir}: node {id} of the new \
         cluster {cluster:x}.\n\
         Start it; ADDRESS is its IP:PORT@RAFTPORT:\n  \
         {program} serve --id {id} --dir {dir} --cluster {cluster:x} --peers {id}=ADDRESS{flags}\n\
         Then add each further node, with an empty directory; NEW is its IP:PORT@RAFTPORT:\n  \
         {program} serve --id {other} --dir DIR --create --join --cluster {cluster:x} \
         --peers {id}=ADDRESS,{other}=NEW{flags}\n  \
         {program} client --connect IP:PORT RAFT ADD {other} NEW"
    ));
    Ok(())
}

/// Creates the new log. Also returns whether its entries are compressed.
fn restore(args: &RestoreArgs, key_files: &KeyFiles) -> Result<(Restore, bool), Failure> {
    let dir = args.dir.display();
    // A new ext4 file system has lost+found. Errors are reported when the log is created.
    let mut entries = fs::read_dir(&args.dir).into_iter().flatten().flatten();
    if entries.any(|entry| entry.file_name() != "lost+found") {
        return Err(format!("{dir} is not empty; choose a new directory").into());
    }
    // The key that reads an encrypted backup also encrypts the new log, so a restore never stores
    // decrypted data.
    let keys = key_files.load(&args.dir)?;
    let plan = Restore::plan_with_keys(verified_log(&args.from)?, args.index, &keys);
    let mut restore = plan.map_err(|error| match error {
        RestoreError::Log(error) => settings::encryption::explain(error),
        other => other.into(),
    })?;
    restore.id = args.id;
    restore.cluster = args.cluster.unwrap_or(restore.cluster);
    let compression = args.compression.unwrap_or(restore.source_mode() == Mode::Compressed);
    let options = Options::new().segment_size(settings::SEGMENT_BYTES);
    match restore.write_to(&args.dir, options.compression(compression).keys(keys)) {
        Ok(()) => Ok((restore, compression)),
        Err(error @ RestoreError::Identity) => Err(error.into()),
        Err(error) => Err(format!("{error}; empty {dir} before you try again").into()),
    }
}

/// The log directory of a backup, after its files have been compared with the manifest. The log's
/// own checksums are not enough: a backup that lost its end looks like a shorter log.
fn verified_log(backup: &Path) -> Result<PathBuf, Failure> {
    let (log, path) = (backup.join("log"), backup.join("manifest.json"));
    if !log.exists() && !path.exists() {
        return Ok(backup.to_owned());
    }
    let unreadable = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let file = File::open(&path).map_err(|why| unreadable(&why))?;
    let manifest: Value = serde_json::from_reader(BufReader::new(file.take(MANIFEST_MAX)))
        .map_err(|why| unreadable(&why))?;
    let malformed = || unreadable(&"not a backup manifest that this version can read");
    let files =
        manifest["files"].as_array().filter(|_| manifest["schema"] == "wal-tool.manifest/1");
    for listed in files.ok_or_else(malformed)? {
        let dir = Dir::ALL.into_iter().find(|dir| listed["dir"] == dir.name());
        let name = listed["name"].as_str().and_then(|name| Path::new(name).file_name());
        let (dir, name) = dir.zip(name).ok_or_else(malformed)?;
        let file = log.join(dir.name()).join(name);
        let why = match matches_manifest(&file, listed) {
            Ok(true) => continue,
            Ok(false) => "its length or checksum differs from the manifest".to_owned(),
            Err(error) => error.to_string(),
        };
        return Err(format!("{}: {why}; use another backup", file.display()).into());
    }
    Ok(log)
}

fn matches_manifest(path: &Path, listed: &Value) -> io::Result<bool> {
    let len = fs::metadata(path)?.len();
    let mut file = BufReader::with_capacity(1 << 20, File::open(path)?.take(len));
    let mut hasher = crc32fast::Hasher::new();
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let read = chunk.len();
        file.consume(read);
    }
    Ok(listed["len"] == len && listed["crc"] == format!("{:08x}", hasher.finalize()))
}
