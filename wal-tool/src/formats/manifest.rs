//! The manifest of a backup.
//!
//! ```text
//!   PATH/manifest.json    name, length and CRC-32 of every file
//!   PATH/log/             the files, in their original layout
//! ```
//!
//! An argument that is only read may name either `PATH` or `PATH/log`.

use std::{fs, path::Path};

use hardlog::{
    backup::{CopiedFile, location::MANIFEST},
    fs::{Access, Dir, Fs, disk::DiskFs},
};
use serde_json::{Value, json};

use crate::base::exit::Failure;

/// Maximum size of a manifest, in bytes.
const MANIFEST_MAX: u64 = 256 << 20;

pub(crate) fn file(file: &CopiedFile) -> Value {
    json!({
        "dir": file.dir.name(),
        "name": file.name,
        "len": file.len,
        "crc": format!("{:08x}", file.crc),
    })
}

/// Returns the files listed in a manifest, skipping malformed rows.
pub(crate) fn files(manifest: &Value) -> Vec<CopiedFile> {
    let file = |row: &Value| {
        let dir = Dir::ALL.into_iter().find(|dir| row["dir"] == dir.name())?;
        let crc = u32::from_str_radix(row["crc"].as_str()?, 16).ok()?;
        Some(CopiedFile::new(dir, row["name"].as_str()?, row["len"].as_u64()?, crc))
    };
    manifest["files"].as_array().into_iter().flatten().filter_map(file).collect()
}

pub(crate) fn write(dir: &Path, manifest: &Value) -> Result<(), Failure> {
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

pub(crate) fn read(path: &Path) -> Result<Value, Failure> {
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
