//! `backup` and `restore`: copy a log's files together with a manifest of their checksums.
//!
//! ```text
//!   PATH/manifest.json    name, length and CRC-32 of every file
//!   PATH/log/             the files, in their original layout
//! ```
//!
//! An argument that is only read may name either `PATH` or `PATH/log`.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use clap::builder::{PathBufValueParser, TypedValueParser};
use hardlog::{
    MasterKey, Mode,
    backup::{
        Backup, BaseBackup, CopiedFile, backup_since,
        location::{self, FILES, MANIFEST, is_backup},
        restore,
    },
    fs::{Access, Dir, Fs, disk::DiskFs},
    inspect::{self, Outcome, VerifyOptions, VerifyReport},
};
use serde_json::{Value, json};

use crate::{
    exit::{self, CommandResult, DAMAGED, Failure},
    json,
    keys::{self, KeyFiles},
    next, number,
    out::{Out, note},
    staging::StagedDir,
    verify,
};

/// Maximum size of a manifest, in bytes.
const MANIFEST_MAX: u64 = 256 << 20;

/// Arguments of `backup`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = exit::CODES)]
pub(crate) struct BackupArgs {
    /// The log's directory; a process may have it open.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// The backup directory to create; it must be missing or empty.
    pub(crate) to: PathBuf,
    /// An earlier backup of the same log on the same file system. Unchanged files are hard-linked
    /// instead of copied. Each backup is complete and can be deleted independently.
    #[arg(long, value_name = "BACKUP", value_parser = backup_dir())]
    pub(crate) since: Option<PathBuf>,
}

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = exit::CODES)]
pub(crate) struct RestoreArgs {
    /// A directory created by `wal-tool backup`.
    #[arg(value_parser = backup_dir())]
    pub(crate) backup: PathBuf,
    /// The log directory to create; it must be missing or empty.
    pub(crate) dir: PathBuf,
    /// Restore nothing unless the backup is encrypted and a given master key authenticates it.
    #[arg(long)]
    pub(crate) require_encrypted: bool,
}

/// Parses the path of a log that is only read. For a backup, returns its `log` directory.
pub(crate) fn log_dir() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| if is_backup(&path) { path.join(FILES) } else { path })
}

/// Parses the path of a backup. Also accepts its `log` directory.
fn backup_dir() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| location::backup_dir(&path))
}

/// Runs `backup`.
pub(crate) fn run_backup(args: &BackupArgs, out: &mut Out) -> CommandResult {
    crate::staging::outside_snapshots(&args.dir, &args.to)?;
    let staged = StagedDir::new(&args.to)?;
    let to = staged.make_subdir(FILES)?;
    let (from, target) = (DiskFs::new(&args.dir), DiskFs::new(&to));
    let total = inspect::list_files(&from)?.bytes();
    let backup = match &args.since {
        None => with_progress(total, out, |step| backup_since(&from, &target, None, step))?,
        Some(since) => {
            let files = files(&read_manifest(&since.join(MANIFEST))?);
            let old = since.join(FILES);
            let link = |dir: Dir, name: &str| {
                let path_in = |root: &Path| root.join(dir.name()).join(name);
                fs::hard_link(path_in(&old), path_in(&to))
            };
            let fs = DiskFs::new(&old);
            let earlier = BaseBackup { fs: &fs, files: &files, link: &link };
            with_progress(total, out, |step| backup_since(&from, &target, Some(earlier), step))?
        }
    };
    let outcome = backup.report.outcome_as_copy();
    let code = outcome.code();
    let manifest = json!({
        "schema": "wal-tool.manifest/1",
        "log": backup.report.summary.log_id.map(|id| id.to_string()),
        "verdict": outcome.name().to_lowercase(),
        "files": backup.files.iter().map(file).collect::<Vec<_>>(),
    });
    write_manifest(staged.path(), &manifest)?;
    staged.commit()?;
    if out.human() {
        print_summary(&backup, "copied to", &args.to, out)?;
        if backup.shared > 0 {
            let shared = number::count_of(backup.shared as u64, "file", "files");
            out.line(&format!(
                "  {shared} hard-linked to the earlier backup, using no extra space"
            ))?;
        }
        if code == DAMAGED {
            out.line("  The log is damaged, and the backup contains the same damage.")?;
            print_damage(&backup.report, &args.dir, out)?;
        }
        let (to, dir) = (next::shell_quote(&args.to), next::shell_quote(&args.dir));
        let program = next::program();
        out.line(&format!(
            "  to restore: {program} restore {to} NEW-DIRECTORY   (never over {dir})"
        ))?;
    } else {
        let mut object = json::tagged("wal-tool.backup/1", manifest);
        object["schema"] = json!("wal-tool.backup/1");
        object["exit"] = json!(code);
        keys::add_mode(&mut object, &backup.report);
        object["shared"] = json!(backup.shared);
        object["dir"] = json!(args.dir.display().to_string());
        object["to"] = json!(args.to.display().to_string());
        out.object(&object)?;
    }
    Ok(code)
}

/// Prints the losses of the log in `dir`, and suggests a repair if that is the remedy.
fn print_damage(report: &VerifyReport, dir: &Path, out: &mut Out) -> std::io::Result<()> {
    report.losses().try_for_each(|loss| out.line(&format!("  {loss}")))?;
    if report.vote_maybe_lost() {
        out.line(crate::advice::VOTE_WARNING)?;
    }
    let codes: BTreeSet<_> = report.losses().map(|loss| loss.code).collect();
    let mut commands = Vec::new();
    if report.outcome() == Outcome::Damaged {
        commands.push(next::repair_with_note(dir));
    }
    commands.extend(codes.into_iter().map(next::explain));
    out.next(&commands)
}

fn with_progress(
    total: u64,
    out: &mut Out,
    copy: impl FnOnce(&mut dyn FnMut(&CopiedFile)) -> hardlog::Result<Backup>,
) -> Result<Backup, Failure> {
    let mut done = 0;
    out.step(done, total, "");
    let backup = copy(&mut |file| {
        done = total.min(done + file.len);
        out.step(done, total, &file.name);
    });
    out.clear_progress();
    Ok(backup?)
}

fn file(file: &CopiedFile) -> Value {
    json!({
        "dir": file.dir.name(),
        "name": file.name,
        "len": file.len,
        "crc": format!("{:08x}", file.crc),
    })
}

/// Returns the files listed in a manifest, skipping malformed rows.
fn files(manifest: &Value) -> Vec<CopiedFile> {
    let file = |row: &Value| {
        let dir = Dir::ALL.into_iter().find(|dir| row["dir"] == dir.name())?;
        let crc = u32::from_str_radix(row["crc"].as_str()?, 16).ok()?;
        Some(CopiedFile::new(dir, row["name"].as_str()?, row["len"].as_u64()?, crc))
    };
    manifest["files"].as_array().into_iter().flatten().filter_map(file).collect()
}

fn write_manifest(dir: &Path, manifest: &Value) -> Result<(), Failure> {
    let path = &dir.join(MANIFEST);
    let text = format!("{manifest:#}\n");
    let failed = |e| Failure::Io(format!("write {}: {e}", path.display()));
    // The engine gives the file the owner of its directory.
    let to = DiskFs::new(dir).create(Dir::Root, MANIFEST).map_err(failed)?;
    let mut done = 0;
    while done < text.len() {
        match to.write_at(&text.as_bytes()[done..], done as u64).map_err(failed)? {
            0 => return Err(failed(std::io::ErrorKind::WriteZero.into())),
            count => done += count,
        }
    }
    // DURABILITY: sync the manifest before the backup is renamed into place, because a backup
    // cannot be restored without it.
    to.sync().map_err(failed)?;
    if text.len() as u64 > MANIFEST_MAX {
        return Err(failed(std::io::Error::other("the log has too many files for one manifest")));
    }
    let written = DiskFs::new(dir).open(Dir::Root, MANIFEST, Access::Read).map_err(failed)?;
    written.bypass_cache();
    let mut found = vec![0; text.len()];
    written.read_at(&mut found, 0).map_err(failed)?;
    if found != text.as_bytes() {
        return Err(failed(std::io::Error::other("the data read back differs; check the disk")));
    }
    Ok(())
}

fn print_summary(backup: &Backup, how: &str, path: &Path, out: &mut Out) -> std::io::Result<()> {
    let files = number::count(backup.files.len() as u64, "file");
    let size = number::size(backup.bytes());
    out.line(&format!("{files}, {size} {how} {}", path.display()))?;
    verify::print_cached(&backup.report, out)?;
    keys::print_unchecked(&backup.report, out)
}

/// Runs `restore`.
pub(crate) fn run_restore(args: &RestoreArgs, keys: &KeyFiles, out: &mut Out) -> CommandResult {
    let keys = &load_keys(args, keys)?;
    let path = args.backup.join(MANIFEST);
    let listed = read_manifest(&path)?;
    let staged = StagedDir::new(&args.dir)?;
    let from = DiskFs::new(args.backup.join(FILES));
    let total = listed["files"].as_array().into_iter().flatten();
    let total = total.filter_map(|file| file["len"].as_u64()).fold(0, u64::saturating_add);
    let mut backup =
        with_progress(total, out, |step| restore(&from, &DiskFs::new(staged.path()), step))?;
    let identity = |file: CopiedFile| (file.name, file.dir, file.len, file.crc);
    let copied: BTreeSet<_> = backup.files.iter().cloned().map(identity).collect();
    let wanted: BTreeSet<_> = files(&listed).into_iter().map(identity).collect();
    if let Some((name, ..)) = copied.symmetric_difference(&wanted).next() {
        return Err(Failure::Damaged(format!(
            "the backup has changed since it was made: {name} does not match {}; nothing was \
             restored; use another backup, or copy this one's `log` directory and repair the copy",
            path.display()
        )));
    }
    let is_authenticated = authenticate(args, &mut backup, staged.path(), keys)?;
    staged.commit()?;
    for finding in &mut backup.report.findings {
        let name = finding.file.strip_prefix(&backup.report.path).unwrap_or(&finding.file);
        finding.file = args.dir.join(name);
    }
    let report = &backup.report;
    // An earlier release could leave the evidence of damage out of the copy.
    let was_damaged = listed["verdict"] == Outcome::Damaged.name().to_lowercase();
    let outcome = match report.outcome_as_copy() {
        Outcome::Clean | Outcome::Heals if was_damaged => Outcome::Damaged,
        outcome => outcome,
    };
    let code = outcome.code();
    if out.human() {
        print_summary(&backup, "restored to", &args.dir, out)?;
        if is_authenticated && let Some(id) = report.key_id {
            out.line(&format!("  authenticated with master key {id}"))?;
        } else if report.mode != Mode::Encrypted && !keys.is_empty() {
            out.line("  not authenticated: the backup is not encrypted, so the key was not used")?;
        }
        out.line(&format!("  {}", outcome.name().to_lowercase()))?;
        if outcome != report.outcome_as_copy() {
            out.line("  The log was damaged when it was backed up, so this copy may lack data.")?;
        } else if code == DAMAGED {
            print_damage(report, &args.dir, out)?;
        }
        out.line("  This copy lacks all votes and entries written since the backup. While the")?;
        out.line("  cluster runs, do not start it under its old id: add a new node instead.")?;
        out.line("  If the log is from hardlog-kv, `hardlog-kv restore` starts a new cluster.")?;
    } else {
        let mut object = json!({
            "schema": "wal-tool.restore/1",
            "exit": code,
            "dir": args.dir.display().to_string(),
            "verdict": outcome.name().to_lowercase(),
            "authenticated": is_authenticated,
            "files": backup.files.len(),
            "bytes": backup.bytes(),
        });
        keys::add_mode(&mut object, report);
        out.object(&object)?;
    }
    Ok(code)
}

/// Reads the keys for a restore. Only `--require-encrypted` needs one, and a replacement machine
/// may not have its key file yet.
fn load_keys(args: &RestoreArgs, files: &KeyFiles) -> Result<Vec<MasterKey>, Failure> {
    match files.load() {
        Err(Failure::Key(why)) if !args.require_encrypted => {
            note(&format!("warning: {why}; the backup will not be authenticated"));
            Ok(Vec::new())
        }
        other => other,
    }
}

/// Verifies the staged `copy` again if one of `keys` is its master key, and returns whether it
/// passed. Enforces `--require-encrypted`.
fn authenticate(
    args: &RestoreArgs,
    backup: &mut Backup,
    copy: &Path,
    keys: &[MasterKey],
) -> Result<bool, Failure> {
    let has_key = keys.iter().any(|key| Some(key.id()) == backup.report.key_id);
    if has_key {
        backup.report = keys::verify(&DiskFs::new(copy), VerifyOptions::new(), keys, &mut |_| {})?;
    }
    let passed = has_key && matches!(backup.report.outcome(), Outcome::Clean | Outcome::Heals);
    if passed || !args.require_encrypted {
        return Ok(passed);
    }
    let text = |why: &str| format!("cannot restore {}: {why}", args.backup.display());
    Err(match backup.report.key_id {
        None => Failure::Refused(text("it is not encrypted, but --require-encrypted was given")),
        Some(id) if !has_key => {
            Failure::Key(text(&format!("pass master key {id} with --key-file")))
        }
        Some(_) => {
            let next = next::verify(&args.backup.join(FILES));
            Failure::Damaged(text(&format!("it fails the check with its key; run {next}")))
        }
    })
}

fn read_manifest(path: &Path) -> Result<Value, Failure> {
    let failed = |e: &dyn std::fmt::Display| Failure::Io(format!("read {}: {e}", path.display()));
    let found = fs::symlink_metadata(path).map_err(|e| failed(&e))?;
    if !found.is_file() || found.len() > MANIFEST_MAX {
        return Err(failed(&"not a backup manifest"));
    }
    let text = fs::read(path).map_err(|e| failed(&e))?;
    let manifest: Value = serde_json::from_slice(&text).map_err(|e| failed(&e))?;
    if manifest["schema"] != "wal-tool.manifest/1" {
        return Err(failed(&"not a backup manifest, or an unsupported version of one"));
    }
    Ok(manifest)
}
