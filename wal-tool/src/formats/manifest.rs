//! The manifest of a backup.
//!
//! ```text
//!   PATH/manifest.json    name, length and CRC-32 of every file
//!   PATH/log/             the files, in their original layout
//! ```
//!
//! An argument that is only read may name either `PATH` or `PATH/log`.

use std::{collections::BTreeSet, fs, io, path::Path};

use hardlog::internal::describe_files;
use hardlog::{
    backup::{Backup, CopiedFile},
    fs::{Access, Dir, DiskFs, Fs},
    inspect::{Outcome, VerifyReport},
    internal::location::{self, MANIFEST},
};
use serde::{Deserialize, Serialize};

use super::{abridged, check_strings, decoded};
use crate::{
    base::{
        exit::{DAMAGED, Failure},
        json_value::to_json,
    },
    report::json::{self, Crc, Tagged},
};

/// Maximum size of a manifest, in bytes. That is enough for half a million files.
const MANIFEST_MAX: u64 = 64 << 20;

const SCHEMA: &str = "wal-tool.manifest/1";
const ENCODING: &str = "a manifest is JSON in UTF-8, or in UTF-16 with a byte order mark";

/// The contents of a manifest.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The id of the log.
    log: Option<String>,
    /// The state of the log when it was copied.
    #[serde(default)]
    verdict: String,
    #[serde(default)]
    files: Vec<FileRow>,
}

#[derive(Serialize, Deserialize)]
struct FileRow {
    dir: String,
    name: String,
    len: u64,
    crc: Crc,
}

/// The part of a manifest that every version has.
#[derive(Deserialize)]
struct Version {
    schema: Option<String>,
}

impl Manifest {
    pub(crate) fn new(backup: &Backup) -> Self {
        let row = |file: &CopiedFile| FileRow {
            dir: file.dir.name().to_owned(),
            name: file.name.clone(),
            len: file.len,
            crc: Crc(file.crc),
        };
        Self {
            log: backup.report.summary.log_id.map(|id| id.to_string()),
            verdict: json::verdict_of(&backup.report),
            files: backup.files.iter().map(row).collect(),
        }
    }

    pub(crate) fn files(&self) -> Vec<CopiedFile> {
        let file = |row: &FileRow| {
            let dir = Dir::ALL.into_iter().find(|dir| row.dir == dir.name())?;
            Some(CopiedFile::new(dir, &row.name, row.len, row.crc.0))
        };
        self.files.iter().filter_map(file).collect()
    }

    /// Fails unless this manifest, which was read from `path`, lists exactly the files `found`.
    /// If `is_quick`, their checksums are ignored.
    pub(crate) fn compare(
        &self,
        path: &Path,
        found: &[CopiedFile],
        is_quick: bool,
    ) -> Result<(), Failure> {
        let identities = |files: &[CopiedFile]| -> BTreeSet<_> {
            let crc = |file: &CopiedFile| (!is_quick).then_some(file.crc);
            files.iter().map(|file| (file.name.clone(), file.dir, file.len, crc(file))).collect()
        };
        match identities(found).symmetric_difference(&identities(&self.files())).next() {
            None => Ok(()),
            Some((name, ..)) => Err(Failure::Damaged(format!(
                "the backup has changed since it was made: {} does not match {}, so it cannot \
                 be restored; use another backup, or copy this one's `log` directory and repair \
                 the copy",
                abridged(name),
                path.display()
            ))),
        }
    }

    /// Returns whether the log was damaged when it was copied, although the verification of the
    /// `copy` finds nothing. An earlier release could leave the evidence out of a backup.
    pub(crate) fn hides_damage(&self, copy: &VerifyReport) -> bool {
        self.verdict == json::verdict(Outcome::Damaged) && copy.outcome_as_copy().code() < DAMAGED
    }
}

/// Fails as a restore would if `dir` is the log of a backup, and only the manifest shows that this
/// is incomplete.
pub(crate) fn check_backup(dir: &Path, report: &VerifyReport) -> Result<(), Failure> {
    let backup = location::backup_dir(dir);
    if backup == dir || !matches!(report.outcome(), Outcome::Clean | Outcome::Heals) {
        return Ok(());
    }
    let path = backup.join(MANIFEST);
    let listed = read(&path)?;
    listed.compare(&path, &describe_files(&DiskFs::new(dir), report.quick)?, report.quick)?;
    // A quick check may only have missed the damage.
    if !report.quick && listed.hides_damage(report) {
        return Err(Failure::Damaged(format!(
            "the backup may lack data: {} records that the log was damaged when it was copied; use \
             another backup",
            path.display()
        )));
    }
    Ok(())
}

/// Writes the manifest of the backup in `dir`, and reads it back.
pub(crate) fn write(dir: &Path, manifest: &Manifest) -> Result<(), Failure> {
    let path = &dir.join(MANIFEST);
    let text = format!("{:#}\n", to_json(&Tagged { schema: SCHEMA, fields: manifest }));
    let failed = |e| Failure::Io(format!("write {}: {e}", path.display()));
    // The engine gives the file the owner of its directory.
    let to = DiskFs::new(dir).create(Dir::Root, MANIFEST).map_err(failed)?;
    let mut done = 0;
    while done < text.len() {
        match to.write_at(&text.as_bytes()[done..], done as u64).map_err(failed)? {
            0 => return Err(failed(io::ErrorKind::WriteZero.into())),
            count => done += count,
        }
    }
    // DURABILITY: sync the manifest before the backup is renamed into place, because a backup
    // cannot be restored without it.
    to.sync().map_err(failed)?;
    if text.len() as u64 > MANIFEST_MAX {
        return Err(failed(io::Error::other("the log has too many files for one manifest")));
    }
    let written = DiskFs::new(dir).open(Dir::Root, MANIFEST, Access::Read).map_err(failed)?;
    written.bypass_cache();
    let mut found = vec![0; text.len()];
    written.read_at(&mut found, 0).map_err(failed)?;
    if found != text.as_bytes() {
        return Err(failed(io::Error::other("the data read back differs; check the disk")));
    }
    Ok(())
}

pub(crate) fn read(path: &Path) -> Result<Manifest, Failure> {
    let failed = |e: &dyn std::fmt::Display| Failure::Io(format!("read {}: {e}", path.display()));
    let inaccessible = |e: io::Error| match e.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => failed(&format!(
            "{e}; name a directory that wal-tool backup has created. To restore a backup that the \
             library has made, copy the whole directory"
        )),
        io::ErrorKind::PermissionDenied => failed(&format!("{e}; run wal-tool as its owner")),
        _ => failed(&e),
    };
    let found = fs::symlink_metadata(path).map_err(inaccessible)?;
    if !found.is_file() {
        return Err(failed(&"not a backup manifest"));
    }
    if found.len() > MANIFEST_MAX {
        let limit = MANIFEST_MAX >> 20;
        return Err(failed(&format!("a manifest has at most {limit} MiB; use another backup")));
    }
    let file = fs::File::open(path).map_err(inaccessible)?;
    let text =
        io::read_to_string(decoded(file)).map_err(|e| failed(&format!("{e}; {ENCODING}")))?;
    let changed = |why: String| {
        let path = path.display();
        Failure::Damaged(format!("{path} has changed since it was made: {why}; use another backup"))
    };
    check_strings(&text, &[]).map_err(changed)?;
    let version: Version = serde_json::from_str(&text)
        .map_err(|e| failed(&format!("{}; {ENCODING}", abridged(&e))))?;
    if version.schema.as_deref() != Some(SCHEMA) {
        return Err(failed(&"not a backup manifest, or an unsupported version of one"));
    }
    // Not through `Value`, which can take a hundred times the memory of its text.
    serde_json::from_str(&text).map_err(|e| changed(abridged(&e)))
}
