//! Finds and opens a snapshot without the help of its log, whose segments may be lost.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::{
    Error, MasterKey, SnapshotReader,
    fs::{Dir, DiskFs},
    inspect::{self, VerifyOptions},
    internal::{
        SingleSegmentFs,
        layout::{Classified, classify, snapshot_name},
    },
};

use crate::{
    base::{exit::Failure, out::note},
    input::options::GroupSelector,
};

/// Returns whether the arguments name a file in place of a log.
pub(crate) fn is_selected(
    path: &Path,
    index: Option<u64>,
    selector: GroupSelector,
) -> Result<bool, Failure> {
    if path.is_file() && (index.is_some() || selector.key.is_some()) {
        let why = "an index or --group cannot be combined with a snapshot file";
        return Err(Failure::Usage(why.to_owned()));
    }
    Ok(path.is_file())
}

/// Returns `path` if it is a file. If it is a directory with snapshots but no readable segment,
/// returns the default log's snapshot at `index`, or its newest one. Otherwise returns `None`.
pub(crate) fn find(
    path: &Path,
    index: Option<u64>,
    selector: GroupSelector,
) -> Result<Option<PathBuf>, Failure> {
    if is_selected(path, index, selector)? {
        return Ok(Some(path.to_path_buf()));
    }
    match inspect::verify(&DiskFs::new(path), VerifyOptions::new().quick(true), &mut |_| {}) {
        Ok(report) if report.summary.log_id.is_none() && report.troubles.is_empty() => {}
        Err(Error::NotALog { .. }) => {}
        _ => return Ok(None),
    }
    let subdir = path.join(Dir::Snapshots.name());
    let dir = if subdir.is_dir() { &subdir } else { path };
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Classified::Snapshot { index, term } = classify(Dir::Snapshots, &name) {
            files.push((index, term, name));
        }
    }
    if files.is_empty() {
        return Ok(None);
    }
    // Only the segments record which group has which key.
    files.retain(|(at, term, name)| {
        selector.key.is_none()
            && *name == snapshot_name(*at, *term)
            && index.is_none_or(|i| i == *at)
    });
    let Some((.., name)) = files.into_iter().max() else {
        return Err(Failure::Damaged(format!(
            "cannot select the snapshot: {} has no readable segment; name one of the files in {} \
             in place of the directory",
            path.display(),
            dir.display()
        )));
    };
    note(&format!("no readable segment shows which snapshot is current; exporting {name}"));
    Ok(Some(dir.join(name)))
}

/// Opens a snapshot file.
pub(crate) fn open(file: &Path, keys: &[MasterKey]) -> Result<SnapshotReader, Failure> {
    let dir = file.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let name = super::source::file_name(file)?;
    SnapshotReader::open_file(&DiskFs::new(dir), name, keys).map_err(|error| {
        let is_index = matches!(classify(Dir::Root, name), Classified::Index(_));
        if is_index || SingleSegmentFs::new(DiskFs::new(dir), name).is_ok() {
            return Failure::Usage(format!(
                "cannot read {} as a snapshot: it is a segment or its index; name the log's \
                 directory or a snapshot file",
                file.display()
            ));
        }
        failure(error)
    })
}

/// Converts an error about a single file, without the advice that applies to a log's directory.
pub(crate) fn failure(error: Error) -> Failure {
    match error {
        Error::Corrupt(damage) => Failure::Damaged(format!("{damage:#}")),
        other => Failure::Log(other),
    }
}

/// Returns whether the name or the contents of `path` are those of a snapshot file.
pub(crate) fn is_snapshot_file(path: &Path) -> bool {
    path.is_file()
        && (path.extension().is_some_and(|extension| extension == "snap")
            || matches!(open(path, &[]), Ok(_) | Err(Failure::Log(Error::Key { .. }))))
}
