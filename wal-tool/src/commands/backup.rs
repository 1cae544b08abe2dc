//! `backup`: copies a log's files, and writes a manifest of their checksums.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::{
    backup::{
        BaseBackup, backup_since,
        location::{FILES, MANIFEST},
    },
    fs::{Dir, disk::DiskFs},
    inspect,
};
use serde_json::json;

use crate::{
    base::{
        exit::{CommandResult, DAMAGED},
        number,
        out::Out,
        staging::{self, StagedDir},
    },
    formats::manifest,
    input::log_path::{backup_dir, log_dir},
    report::{
        copy::{print_damage, print_summary, with_progress},
        json, mode, next,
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

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    staging::outside_snapshots(&args.dir, &args.to)?;
    let staged = StagedDir::new(&args.to)?;
    let to = staged.make_subdir(FILES)?;
    let (from, target) = (DiskFs::new(&args.dir), DiskFs::new(&to));
    let total = inspect::list_files(&from)?.bytes();
    let backup = match &args.since {
        None => with_progress(total, out, |step| backup_since(&from, &target, None, step))?,
        Some(since) => {
            let files = manifest::files(&manifest::read(&since.join(MANIFEST))?);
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
        "files": backup.files.iter().map(manifest::file).collect::<Vec<_>>(),
    });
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
        mode::add_mode(&mut object, &backup.report);
        object["shared"] = json!(backup.shared);
        object["dir"] = json!(args.dir.display().to_string());
        object["to"] = json!(args.to.display().to_string());
        out.object(&object)?;
    }
    Ok(code)
}
