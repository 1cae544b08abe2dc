//! `corrupt`: deliberately damages a log for recovery drills.
//!
//! The command refuses directories that have no `.lab` file. It locates its target with `inspect`
//! and modifies the files directly, because the engine has no API for overwriting data. The same
//! directory, kind and seed always produce the same damage.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use hardlog::{
    Error,
    fs::{Dir, DiskFs, Fs},
    inspect::{self, Inventory, VerifyOptions},
    internal::{
        self, DumpOptions, DumpRow, Rng,
        layout::{index_name, segment_name, snapshot_name},
    },
};
use serde_json::json;

use crate::{
    base::{
        exit::{CLEAN, CommandResult, Failure},
        out::{Format, Out},
    },
    input::{log_path::finished_path, options::number},
    report::next,
};

/// The file that allows a directory to be damaged.
const LAB: &str = ".lab";
/// Size of the block that [`DamageKind::Block`] zeroes, in bytes.
const BLOCK: u64 = 512;

/// DAMAGE a log for a recovery drill. Requires a file named `.lab` in its directory.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory; it must contain a file named `.lab`.
    #[arg(value_parser = finished_path())]
    pub(crate) dir: PathBuf,
    /// Kind of damage.
    #[arg(long, value_enum)]
    pub(crate) kind: DamageKind,
    /// Random seed that selects the location of the damage.
    #[arg(long, value_parser = number, default_value = "0", value_name = "N")]
    pub(crate) seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DamageKind {
    /// Flip one bit in a segment.
    Bit,
    /// Zero a 512-byte block in a segment.
    Block,
    /// Flip one bit in a batch header.
    Head,
    /// Flip one bit in an entry's payload.
    Payload,
    /// Zero both copies of a segment header.
    Header,
    /// Shorten a segment, as an interrupted copy does, but no crash.
    Cut,
    /// Delete a segment.
    Missing,
    /// Flip one bit in an index file.
    Index,
    /// Flip one bit in a snapshot file.
    Snapshot,
    /// Leave an unfinished write after the last batch, as a power cut does.
    Torn,
}

/// The location and description of the injected damage. `what` is also a JSON value.
struct InjectedDamage {
    file: PathBuf,
    offset: u64,
    len: u64,
    what: &'static str,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    if !fs::symlink_metadata(args.dir.join(LAB)).is_ok_and(|meta| meta.is_file()) {
        let text = format!(
            "refusing to damage {}: create a file named {LAB} in it to allow drills",
            args.dir.display()
        );
        return Err(Failure::Refused(text));
    }
    let disk = DiskFs::new(&args.dir);
    let found = inspect::list_files(&disk)?;
    let _lock = disk.lock().map_err(|e| match e.kind() {
        io::ErrorKind::WouldBlock => {
            Error::Locked { path: args.dir.clone(), holder: disk.lock_holder() }
        }
        _ => failed("lock", &args.dir, e),
    })?;
    let injected = damage(args, &disk, &found)?;
    let name =
        injected.file.strip_prefix(&args.dir).unwrap_or(&injected.file).display().to_string();
    if out.format == Format::Human {
        let location = if injected.len > 0 {
            format!(" at offset {:#x}, {} bytes", injected.offset, injected.len)
        } else {
            String::new()
        };
        out.line(&format!("{name}: {}{location}", injected.what))?;
        out.line(&format!("  next: {}", next::verify(&args.dir)))?;
    } else {
        out.object(&json!({
            "schema": "wal-tool.corrupt/1",
            "exit": CLEAN,
            "file": name,
            "offset": injected.offset,
            "bytes": injected.len,
            "what": injected.what,
        }))?;
    }
    Ok(CLEAN)
}

fn failed(op: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Io { op, path: path.to_path_buf(), source }
}

fn below(random: &mut Rng, limit: u64) -> u64 {
    random.next_u64() % limit.max(1)
}

fn pick<T: Clone>(random: &mut Rng, all: &[T]) -> Option<T> {
    all.get(random.below(all.len().max(1))).cloned()
}

fn damage(args: &Args, disk: &DiskFs, found: &Inventory) -> Result<InjectedDamage, Failure> {
    let random = &mut Rng::new(args.seed);
    let no_target = || Failure::Usage("the log has no target for this kind of damage".to_owned());
    let segments: Vec<(String, u64)> =
        found.segments.iter().map(|(&id, &len)| (segment_name(id), len)).collect();
    let root = &args.dir;
    match args.kind {
        DamageKind::Bit
        | DamageKind::Block
        | DamageKind::Cut
        | DamageKind::Missing
        | DamageKind::Header => {
            let (name, len) = pick(random, &segments).ok_or_else(no_target)?;
            let at = below(random, len);
            let file = root.join(name);
            damage_segment(args.kind, file, at, len)
        }
        DamageKind::Index => {
            let names: Vec<String> = found.indexes.keys().map(|&id| index_name(id)).collect();
            let file = root.join(pick(random, &names).ok_or_else(no_target)?);
            let len = length(&file)?;
            flip(file, below(random, len), "one bit of an index file is flipped")
        }
        DamageKind::Snapshot => {
            let all = found.snapshots.keys();
            let names: Vec<String> = all.map(|&(index, term)| snapshot_name(index, term)).collect();
            let name = pick(random, &names).ok_or_else(no_target)?;
            let file = root.join(Dir::Snapshots.name()).join(name);
            let len = length(&file)?;
            flip(file, below(random, len), "one bit of a snapshot is flipped")
        }
        DamageKind::Torn => tear(disk, random)?.ok_or_else(no_target),
        DamageKind::Head => {
            let places = batches(disk)?;
            let (segment, offset) = pick(random, &places).ok_or_else(no_target)?;
            // Target the sequence number, which the header checksum always covers.
            let at = offset + 16 + below(random, 8);
            flip(root.join(segment_name(segment)), at, "one bit of the head of a batch is flipped")
        }
        DamageKind::Payload => {
            let places = payloads(disk)?;
            let (segment, (offset, len)) = pick(random, &places).ok_or_else(no_target)?;
            let at = offset + below(random, len);
            flip(root.join(segment_name(segment)), at, "one bit of a payload is flipped")
        }
    }
}

/// Writes bytes that are no batch after the valid data, unless the newest segment is full. To tear
/// an existing batch would destroy synced data, which a power cut does not.
fn tear(disk: &DiskFs, random: &mut Rng) -> Result<Option<InjectedDamage>, Failure> {
    let mut report = inspect::verify(disk, VerifyOptions::new().quick(true), &mut |_| {})?;
    let Some(newest) = report.segments.pop().filter(|it| it.end < it.len) else { return Ok(None) };
    let offset = newest.end;
    let len = (BLOCK + below(random, BLOCK)).min(newest.len - offset);
    let bytes: Vec<u8> = (0..len).map(|_| below(random, 256).to_le_bytes()[0] | 1).collect();
    write(&newest.file, offset, &bytes)?;
    Ok(Some(InjectedDamage { file: newest.file, offset, len, what: "a write is torn" }))
}

/// Injects the kinds of damage that do not require parsing the segment.
fn damage_segment(
    kind: DamageKind,
    file: PathBuf,
    at: u64,
    len: u64,
) -> Result<InjectedDamage, Failure> {
    let (offset, bytes, what) = match kind {
        DamageKind::Missing => {
            fs::remove_file(&file).map_err(|e| failed("remove", &file, e))?;
            (0, 0, "the file is removed")
        }
        DamageKind::Cut => {
            let open = OpenOptions::new().write(true).open(&file);
            open.and_then(|open| open.set_len(at)).map_err(|e| failed("truncate", &file, e))?;
            (at, len - at, "the file is cut")
        }
        DamageKind::Header => {
            // The two copies of the header start the first two pages of the segment.
            for copy in [0, 4096] {
                write(&file, copy, &[0; 136])?;
            }
            (0, 4096 + 136, "both copies of the header are zeros")
        }
        DamageKind::Block => {
            let from = at / BLOCK * BLOCK;
            let bytes = BLOCK.min(len - from);
            write(&file, from, &vec![0; usize::try_from(bytes).unwrap_or(0)])?;
            (from, bytes, "a block is zeros")
        }
        _ => return flip(file, at, "one bit is flipped"),
    };
    Ok(InjectedDamage { file, offset, len: bytes, what })
}

fn write(file: &Path, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
    let open = OpenOptions::new().write(true).open(file);
    let written = open.and_then(|mut open| {
        open.seek(SeekFrom::Start(offset))?;
        open.write_all(bytes)
    });
    Ok(written.map_err(|e| failed("write to", file, e))?)
}

fn flip(file: PathBuf, offset: u64, what: &'static str) -> Result<InjectedDamage, Failure> {
    let mut byte = [0];
    let open = fs::File::open(&file);
    open.and_then(|mut open| {
        open.seek(SeekFrom::Start(offset))?;
        open.read_exact(&mut byte)
    })
    .map_err(|e| failed("read", &file, e))?;
    write(&file, offset, &[byte[0] ^ 0x10])?;
    Ok(InjectedDamage { file, offset, len: 1, what })
}

fn length(file: &Path) -> Result<u64, Failure> {
    Ok(fs::metadata(file).map_err(|e| failed("stat", file, e))?.len())
}

/// Selects all rows, with the payloads as they are in the files.
fn stored_rows() -> DumpOptions {
    let mut options = DumpOptions::default();
    options.stored = true;
    options
}

/// Returns the segment and offset of each batch.
fn batches(disk: &DiskFs) -> Result<Vec<(u64, u64)>, Failure> {
    let mut places = Vec::new();
    internal::dump(disk, &stored_rows(), &mut |row| {
        if let DumpRow::Batch(batch) = row {
            places.push((batch.segment, batch.offset));
        }
        stop_if_enough(places.len())
    })?;
    Ok(places)
}

/// A segment, and an offset and a length in it.
type StoredBytes = (u64, (u64, u64));

/// Returns where each entry with 8 to 4095 payload bytes is stored.
fn payloads(disk: &DiskFs) -> Result<Vec<StoredBytes>, Failure> {
    let mut places = Vec::new();
    internal::dump(disk, &stored_rows(), &mut |row| {
        if let DumpRow::Entry(entry) = row
            && (8..4096).contains(&entry.payload.len())
        {
            places.push((entry.segment, entry.stored_at));
        }
        stop_if_enough(places.len())
    })?;
    Ok(places)
}

/// Stops the scan once there are enough candidates, to bound time and memory.
fn stop_if_enough(places: usize) -> ControlFlow<()> {
    if places < 10_000 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}
