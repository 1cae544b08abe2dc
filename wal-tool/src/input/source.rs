//! The path argument of a read-only command: a log directory or a single segment file.
//!
//! Files are read through the engine's `Fs`, which opens only regular files and does not follow
//! symlinks to them.

use std::{
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use hardlog::{
    Options, SnapshotStore,
    fs::{DiskFs, Fs},
    inspect::{GroupSummary, LiveEntries, LiveItem, VerifyReport},
    internal::{AllLogs, LogItem, OrderedLogs, SingleSegmentFs},
};

use crate::{base::exit::Failure, input::options::GroupSelector};

/// How long a reader makes the writer defer deletions, so that a stalled one cannot fill the disk.
const PIN_TIME: Duration = Duration::from_secs(10);

/// A file system view of the path argument.
#[derive(Debug)]
pub(crate) enum Source {
    /// A log directory.
    Dir(DiskFs),
    /// A single segment file.
    File(SingleSegmentFs<DiskFs>),
}

/// Returns the name of a single file, which the engine takes only in UTF-8.
pub(crate) fn file_name(path: &Path) -> Result<&str, Failure> {
    let why = || format!("cannot open {}: its name is not UTF-8; rename the file", path.display());
    path.file_name().and_then(|name| name.to_str()).ok_or_else(|| Failure::Usage(why()))
}

impl Source {
    /// Determines whether `path` is a file or a directory. Opens no files in a directory.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        let is_file = fs::symlink_metadata(path).is_ok_and(|found| found.is_file());
        if !is_file {
            return Ok(Self::Dir(DiskFs::new(path)));
        }
        let dir = match path.parent() {
            Some(dir) if dir != Path::new("") => dir.to_path_buf(),
            _ => PathBuf::from("."),
        };
        Ok(Self::File(SingleSegmentFs::new(DiskFs::new(dir), file_name(path)?)?))
    }

    pub(crate) fn fs(&self) -> &dyn Fs {
        match self {
            Self::Dir(fs) => fs,
            Self::File(fs) => fs,
        }
    }
}

/// Asks the writer of a log in use to keep its files for [`PIN_TIME`], or until this process ends.
/// Errors are ignored, because the caller has to notice deleted files anyway.
pub(crate) fn pin_briefly(fs: &dyn Fs) {
    if fs.lock_state().may_be_live()
        && let Ok(pin) = hardlog::internal::pin(fs)
    {
        let _ = thread::Builder::new().spawn(move || {
            thread::sleep(PIN_TIME);
            drop(pin);
        });
    }
}

/// Returns the name of a directory for the heading of a report.
pub(crate) fn title(dir: &Path) -> String {
    let name = dir.file_name().map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|| dir.display().to_string())
}

/// Prepares to read `groups` in turn, with a scratch file in the system's temporary directory. The
/// file has no name, so not even SIGKILL leaves entries there.
pub(crate) fn in_order<'a>(all: &'a AllLogs<'_>, groups: &[&GroupSummary]) -> OrderedLogs<'a> {
    let dir = tempfile::tempdir().ok();
    let scratch = dir.as_ref().map(|dir| DiskFs::new(dir.path()));
    let mut logs = all.in_order(groups, scratch.as_ref().map(|fs| fs as &dyn Fs));
    // The output may be on the same file system, and has the snapshots in base64.
    let snapshots = groups.iter().filter_map(|group| Some(group.log.mark?.size.saturating_mul(2)));
    logs.share_disk(DiskFs::new(std::env::temp_dir()), snapshots.fold(0, u64::saturating_add));
    logs
}

/// Reads one log, with the items of [`OrderedLogs::next_log`].
pub(crate) fn read_log(fs: &dyn Fs, view: &LiveEntries, each: Visitor<'_>) -> hardlog::Result<()> {
    view.entries(fs, 0..=u64::MAX, &mut |item| match item {
        LiveItem::Entry(entry) if entry.sound => each(LogItem::Entry(entry.id, entry.payload)),
        LiveItem::Entry(entry) => each(LogItem::Missing(entry.id.index, entry.id.index)),
        LiveItem::Missing((first, last), _) => each(LogItem::Missing(first, last)),
        _ => ControlFlow::Continue(()),
    })
}

/// Receives the entries of a log, and returns whether to continue.
pub(crate) type Visitor<'a> = &'a mut dyn FnMut(LogItem<'_>) -> ControlFlow<()>;

/// Returns the snapshot store of the selected log, or `None` if the log id is unknown.
pub(crate) fn store(
    dir: &Path,
    selector: GroupSelector,
    report: &VerifyReport,
    options: &Options,
) -> Option<SnapshotStore> {
    let group = report.groups.iter().find(|group| group.key == selector.key);
    let default_log = report.groups.first().map_or(&report.summary, |group| &group.log);
    let store = SnapshotStore::new(Arc::new(DiskFs::new(dir)), default_log.log_id?, options);
    Some(group.map_or(store.clone(), |group| store.of_group(group.number)))
}
