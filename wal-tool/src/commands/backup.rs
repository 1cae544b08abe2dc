//! `backup`: copies a log's files, and writes a manifest of their checksums.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::{
    backup::{BaseBackup, backup_since},
    fs::{Dir, DiskFs},
    inspect,
    internal::location::{FILES, MANIFEST},
};
use serde::Serialize;

use crate::{
    base::{
        exit::{CommandResult, DAMAGED, HEALS},
        number,
        out::Out,
        staging::{self, StagedDir},
    },
    formats::manifest::{self, Manifest},
    input::log_path::{backup_dir, log_dir},
    report::{
        advice,
        copy::{print_damage, print_summary, with_progress},
        json::ModeFields,
        next,
    },
};

/// Copy a log, which may be open, and write a manifest of checksums.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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

/// The JSON output.
#[derive(Serialize)]
struct Written {
    schema: &'static str,
    exit: u8,
    dir: String,
    to: String,
    shared: usize,
    #[serde(flatten)]
    manifest: Manifest,
    #[serde(flatten)]
    mode: ModeFields,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    staging::outside_snapshots(&args.dir, &args.to)?;
    let staged = StagedDir::new(&args.to)?;
    let to = staged.make_subdir(FILES)?;
    let (from, target) = (DiskFs::new(&args.dir), DiskFs::new(&to));
    let total = inspect::list_files(&from)?.bytes();
    let backup = match &args.since {
        None => with_progress(total, out, |step| backup_since(&from, &target, None, step))?,
        Some(since) => {
            let files = manifest::read(&since.join(MANIFEST))?.files();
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
    let code = backup.report.outcome_as_copy().code();
    let manifest = Manifest::new(&backup);
    manifest::write(staged.path(), &manifest)?;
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
            let verdict = advice::verdict(&backup.report);
            out.line(&format!("  {verdict}: this holds for the log, and for its backup."))?;
            print_damage(&backup.report, &args.dir, out)?;
        }
        if code == HEALS {
            let verdict = advice::verdict(&backup.report);
            out.line(&format!("  {verdict}; for the warnings, run {}", next::verify(&args.to)))?;
        }
        let (to, dir) = (next::shell_quote(&args.to), next::shell_quote(&args.dir));
        let program = next::program();
        out.line(&format!(
            "  to restore: {program} restore {to} NEW-DIRECTORY   (never over {dir})"
        ))?;
    } else {
        out.object(&Written {
            schema: "wal-tool.backup/1",
            exit: code,
            dir: args.dir.display().to_string(),
            to: args.to.display().to_string(),
            shared: backup.shared,
            manifest,
            mode: ModeFields::new(&backup.report),
        })?;
    }
    Ok(code)
}
