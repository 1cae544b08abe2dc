//! `restore`: copies a backup into a new directory, and checks it against its manifest.

use std::path::{Path, PathBuf};

use hardlog::{
    MasterKey, Mode,
    backup::{Backup, restore},
    fs::DiskFs,
    inspect::{Outcome, VerifyOptions},
    internal::location::{FILES, MANIFEST},
};
use serde::Serialize;

use crate::{
    base::{
        exit::{CommandResult, DAMAGED, Failure},
        out::{Out, note},
        staging::StagedDir,
    },
    formats::manifest,
    input::{
        keys::{self, KeyFiles},
        log_path::backup_dir,
    },
    report::{
        advice,
        copy::{print_damage, print_summary, with_progress},
        json::{self, ModeFields},
        next,
    },
};

/// Restore a backup into a new directory and verify it.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A directory created by `wal-tool backup`.
    #[arg(value_parser = backup_dir())]
    pub(crate) backup: PathBuf,
    /// The log directory to create; it must be missing or empty.
    pub(crate) dir: PathBuf,
    /// Restore nothing unless the backup is encrypted and a given master key authenticates it.
    #[arg(long)]
    pub(crate) require_encrypted: bool,
}

/// The JSON output.
#[derive(Serialize)]
struct Restored {
    schema: &'static str,
    exit: u8,
    dir: String,
    verdict: String,
    authenticated: bool,
    files: usize,
    bytes: u64,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, keys: &KeyFiles, out: &mut Out) -> CommandResult {
    let keys = &load_keys(args, keys)?;
    let path = args.backup.join(MANIFEST);
    let listed = manifest::read(&path)?;
    let staged = StagedDir::new(&args.dir)?;
    let from = DiskFs::new(args.backup.join(FILES));
    let total = listed.files().iter().map(|file| file.len).fold(0, u64::saturating_add);
    let mut backup =
        with_progress(total, out, |step| restore(&from, &DiskFs::new(staged.path()), step))?;
    listed.compare(&path, &backup.files, false)?;
    let is_authenticated = authenticate(args, &mut backup, staged.path(), keys)?;
    staged.commit()?;
    for finding in &mut backup.report.findings {
        let name = finding.file.strip_prefix(&backup.report.path).unwrap_or(&finding.file);
        finding.file = args.dir.join(name);
    }
    let report = &backup.report;
    let hides_damage = listed.hides_damage(report);
    let (code, verdict) = match hides_damage {
        true => (DAMAGED, json::verdict(Outcome::Damaged)),
        false => (report.outcome_as_copy().code(), json::verdict_of(report)),
    };
    if out.human() {
        print_summary(&backup, "restored to", &args.dir, out)?;
        if is_authenticated && let Some(id) = report.key_id {
            out.line(&format!("  authenticated with master key {id}"))?;
        } else if report.mode != Mode::Encrypted && !keys.is_empty() {
            out.line("  not authenticated: the backup is not encrypted, so the key was not used")?;
        }
        out.line(&format!("  {verdict}"))?;
        if hides_damage {
            out.line("  The log was damaged when it was backed up, so this copy may lack data.")?;
        } else if code == DAMAGED {
            print_damage(report, &args.dir, out)?;
        }
        advice::print(report.advice(), report, &args.dir, out)?;
    } else {
        out.object(&Restored {
            schema: "wal-tool.restore/1",
            exit: code,
            dir: args.dir.display().to_string(),
            verdict,
            authenticated: is_authenticated,
            files: backup.files.len(),
            bytes: backup.bytes(),
            mode: ModeFields::new(report),
        })?;
    }
    Ok(code)
}

/// Reads the keys for a restore. Only `--require-encrypted` needs one, and a replacement machine
/// may not have its key file yet.
fn load_keys(args: &Args, files: &KeyFiles) -> Result<Vec<MasterKey>, Failure> {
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
    args: &Args,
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
