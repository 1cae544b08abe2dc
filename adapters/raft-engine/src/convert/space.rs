//! Estimates the disk space of a conversion, and explains a lack of it.

use std::{
    fmt::Write,
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{Mode, Options, StoreSize};

use super::{
    copy::{BATCH_LEN, Summary, check_entry, check_value},
    error::SourceError,
    progress::Progress,
    source::Source,
};
use crate::{
    Config, Error, Result,
    directory::{Directories, PADDING, names, staged_name, sync_file},
    originals::{Originals, file_len, mib},
    volume::{is_layered, volume_of},
};

const ADVICE: &str = "add space and try again, or go back to raft-engine, which still opens this \
    directory; for each directory that the node has already converted, first run \
    `hardlog-import --revert DIR`";

/// Entries are compressed in blocks of this length. The log's are longer, so it does no worse.
const BLOCK_LEN: usize = 4 << 10;
/// What a segment and its index add to an entry or a key-value, and to a run of one region's entries.
const ITEM_OVERHEAD: u64 = 16;
const RUN_OVERHEAD: u64 = 80;
/// A region's slot takes about this much at most. More key-values need a second group.
const SLOT_LEN: u64 = 256;
/// The unused ends of the segments take at most the data divided by a number in this range.
const SLACK_DIVISOR_MIN: u64 = 2;
const SLACK_DIVISOR_MAX: u64 = 8;
/// The formula assumes short batches. The rewrite pool holds a long one twice, and both it and the
/// segment have margins.
const LONG_BATCH_COPIES: u64 = 4;
/// The pool also holds the start of each segment into which a rewrite may split long batches.
const POOL_PER_SEGMENT: u64 = 32 << 10;
/// A padding has room for some new directories, and for the names of the files that replace each
/// file, or each [`PADDED_PART_LEN`] bytes of a long one.
const PADDING_LEN_MIN: u64 = 32 << 10;
const PADDING_PER_PART: u64 = 256;
const PADDED_PART_LEN: u64 = 8 << 20;

/// By how much the directories themselves may grow while files move between them.
pub(super) fn padding_len(directories: &Directories) -> Result<u64> {
    let mut len = PADDING_LEN_MIN;
    for dir in directories.all() {
        for name in names(dir)? {
            len += PADDING_PER_PART * (1 + file_len(&dir.join(name)) / PADDED_PART_LEN);
        }
    }
    Ok(len)
}

/// The space for the padding of one directory, and for what is staged beside it.
pub(super) fn install_len(directories: &Directories) -> Result<u64> {
    Ok(2 * padding_len(directories)?)
}

/// Creates a file in `dir` that only holds space. Returns its path.
pub(super) fn pad(dir: &Path, len: u64) -> Result<PathBuf> {
    let path = dir.join(staged_name(PADDING));
    let fill = |mut file| io::copy(&mut io::Read::take(io::repeat(0), len), &mut file);
    fs::File::create_new(&path).and_then(fill).map_err(Error::io("write", &path))?;
    // DURABILITY: it must still hold the space after a power cut.
    sync_file(&path).map(|()| path)
}

/// The bytes that `files` take on the volume of `dir`.
pub(super) fn len_on_volume<'a>(files: impl Iterator<Item = &'a PathBuf>, dir: &Path) -> u64 {
    let volume = volume_of(dir);
    let is_on_volume = |file: &&PathBuf| file.parent().and_then(volume_of) == volume;
    files.filter(is_on_volume).map(|file| file_len(file)).sum()
}

/// The files of raft-engine that may be in a lower layer of overlayfs. Nothing shows which are.
fn layered_files(directories: &Directories) -> Result<Vec<PathBuf>> {
    let layered: Vec<_> = directories.all().filter(|dir| is_layered(dir)).collect();
    let mut files = directories.data_files()?;
    files.retain(|file| file.parent().is_some_and(|dir| layered.contains(&dir)));
    Ok(files)
}

/// Makes overlayfs copy raft-engine's files to its upper layer now, and not when they move.
pub(super) fn copy_up(directories: &Directories) -> Result<()> {
    for path in layered_files(directories)? {
        let opened = fs::File::options().write(true).open(&path);
        opened.map_err(Error::io("copy up", &path))?;
    }
    Ok(())
}

/// The most space that [`copy_up`] takes on the volume of `dir`.
fn copy_up_len(directories: &Directories, dir: &Path) -> Result<u64> {
    Ok(len_on_volume(layered_files(directories)?.iter(), dir))
}

/// Fails if the `spill-dir` has a volume of its own, and that is too full.
pub(super) fn check_spill(directories: &Directories, source: &Source) -> Result<()> {
    let main = &directories.main;
    for spill in directories.all().filter(|dir| volume_of(dir) != volume_of(main)) {
        let taken_len = install_len(directories)? + copy_up_len(directories, spill)?;
        let needed_len = taken_len.saturating_sub(len_on_volume(source.obsolete(), spill));
        if free_len(spill).is_some_and(|len| len < needed_len) {
            return Err(disk_full(format!(
                "cannot convert {}: the spill-dir {} is full, and needs about {} MiB; {ADVICE}",
                main.display(),
                spill.display(),
                mib(needed_len)
            )));
        }
    }
    Ok(())
}

/// The space for the log of `source`, with its reserve. This reads and checks every entry.
pub(super) fn needed_len(source: &Source, config: &Config, options: &Options) -> Result<u64> {
    let mut size = StoreSize::default();
    let (mut live, mut longest) = entries_len(source, options.mode())?;
    for region in source.regions() {
        let mut len = 0;
        for (key, value) in source.values(region) {
            check_value(region, key.len() + value.len())?;
            longest = longest.max(key.len() + value.len());
            len += (key.len() + value.len()) as u64 + ITEM_OVERHEAD;
            live += options.mode().entry_overhead();
        }
        live += len;
        size.group_count += 1 + u64::from(len > SLOT_LEN);
        size.slot_bytes += len.min(SLOT_LEN) + RUN_OVERHEAD;
    }
    // The formula allows for garbage, which a new copy lacks. Only the first segment's data counts
    // for the reserve.
    let volume_len = fs2::total_space(&config.dir).ok().filter(|len| *len > 0);
    let segment_size = config.segment_size(volume_len);
    size.live_bytes = live.min(segment_size);
    let rest = live - size.live_bytes;
    let directories = Directories::of(config)?;
    let staged_len = install_len(&directories)? * directories.all().count() as u64
        + copy_up_len(&directories, &directories.main)?;
    let batch_len = live.min((BATCH_LEN + longest) as u64);
    // A batch that does not fit leaves the end of a segment unused.
    let divisor = (segment_size / batch_len.max(1)).clamp(SLACK_DIVISOR_MIN, SLACK_DIVISOR_MAX);
    let pool_len = LONG_BATCH_COPIES * batch_len + rest / segment_size * POOL_PER_SEGMENT;
    Ok(options.space_needed(size) + rest + rest / divisor + pool_len + staged_len)
}

/// Returns the space for all entries, and the length of the longest one.
fn entries_len(source: &Source, mode: Mode) -> Result<(u64, usize)> {
    let stored_len = |block: &[u8]| match mode {
        Mode::Compressed => lz4_flex::block::compress(block).len().min(block.len()) as u64,
        _ => block.len() as u64,
    };
    let mut progress = Progress::start("measuring entries", Summary::of(source).entry_count);
    let mut len = 0;
    let mut block = Vec::new();
    let mut previous = None;
    let mut longest = 0;
    for (region, index) in source.entries_by_block() {
        let entry = source.entry(region, index).map_err(SourceError::into_error)?;
        check_entry(region, index, entry.len())?;
        longest = longest.max(entry.len());
        if block.len() + entry.len() > BLOCK_LEN {
            len += stored_len(&block);
            block.clear();
        }
        block.extend_from_slice(&entry);
        len += ITEM_OVERHEAD + mode.entry_overhead();
        if previous.replace(region) != Some(region) {
            len += RUN_OVERHEAD;
        }
        progress.advance(1);
    }
    Ok((len + stored_len(&block), longest))
}

/// The free bytes on the volume of `dir`, unless it reports no size.
pub(super) fn free_len(dir: &Path) -> Option<u64> {
    let stats = fs2::statvfs(dir).ok().filter(|stats| stats.total_space() > 0)?;
    Some(stats.available_space())
}

/// The clause of an error that compares a need with the free space.
pub(super) fn shortage(free_len: Option<u64>, needed_len: u64) -> String {
    let free = free_len.map(|len| format!(", and has {} MiB", len >> 20)).unwrap_or_default();
    format!("the disk is full; the copy needs about {} MiB of free space{free}", mib(needed_len))
}

pub(super) fn disk_full(text: String) -> Error {
    Error::Io(io::Error::new(io::ErrorKind::StorageFull, text))
}

/// Replaces the error of a full disk, because the log's own advice is for a running node.
pub(super) fn explain(
    source: &Source,
    config: &Config,
    options: &Options,
    free_len: Option<u64>,
) -> Error {
    let describe = || {
        let mut text = format!(
            "cannot convert {}: {}; {ADVICE}",
            config.dir,
            shortage(free_len, needed_len(source, config, options)?)
        );
        if let Some(gap) = &source.gap {
            let _ = write!(text, "; {gap}");
        }
        text.push_str(&Originals::of(&Directories::of(config)?).advice());
        Result::Ok(text)
    };
    describe().map_or_else(|error| error, disk_full)
}
