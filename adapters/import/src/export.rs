//! Writes the data of a log through raft-engine, and compares what raft-engine then recovers.

use std::{any::Any, cell::Cell, io, path::Path, sync::LazyLock, thread};

use hardlog_raft_engine::{
    Error, Result,
    convert::{Summary, revert::StoppedLog},
};
use protobuf::{
    Clear, CodedInputStream, CodedOutputStream, Message, ProtobufResult, UnknownFields,
    reflect::MessageDescriptor, well_known_types::Empty,
};
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

/// Fills `dir` with files of about `file_len` bytes.
pub(crate) fn export(log: &StoppedLog, dir: &Path, file_len: u64) -> Result<Summary> {
    let config = Config {
        dir: dir.to_string_lossy().into_owned(),
        target_file_size: ReadableSize(file_len),
        purge_threshold: ReadableSize(file_len),
        enable_log_recycle: false,
        recovery_mode: RecoveryMode::AbsoluteConsistency,
        ..Config::default()
    };
    let open = || Engine::open(config.clone()).map_err(|error| failure(dir, &error));
    let run = || {
        write(log, &open()?)?;
        compare(log, &open()?)
    };
    // raft-engine panics if a sync fails. It also caches a block per thread, across directories.
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|_| {
        let why = "it has panicked; check the disk and its free space";
        Err(failure(dir, &raft_engine::Error::Other(why.into())))
    })
}

fn failure(dir: &Path, error: &raft_engine::Error) -> Error {
    let kind = match error {
        raft_engine::Error::Io(error) if error.kind() != io::ErrorKind::QuotaExceeded => {
            error.kind()
        }
        raft_engine::Error::Io(_) | raft_engine::Error::TryAgain(_) => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    let text = format!("raft-engine cannot build the copy in {}: {error}", dir.display());
    Error::Io(io::Error::new(kind, text))
}

fn write(log: &StoppedLog, engine: &Engine) -> Result<()> {
    let failed = |error| failure(engine.path().as_ref(), &error);
    let mut batch = LogBatch::default();
    let write_if_full = |batch: &mut LogBatch| match batch.approximate_size() {
        // DURABILITY: no sync. The revert syncs all files before anything depends on them.
        StoppedLog::BATCH_LEN.. => engine.write(batch, false).map(drop),
        _ => Ok(()),
    };
    for region in log.engine.raft_groups() {
        // This creates the region even if it is empty.
        batch.add_command(region, Command::Compact { index: 0 });
        write_if_full(&mut batch).map_err(failed)?;
        let mut written = Ok(());
        log.engine.scan_raw_messages(region, None, None, false, |key, value| {
            let put = batch.put(region, key.to_vec(), value.to_vec());
            written = put.and_then(|()| write_if_full(&mut batch));
            written.is_ok()
        })?;
        written.map_err(failed)?;
    }
    log.for_each_entry("copying entries", |region, index, bytes| {
        INDEX.set(index);
        let entry = Encoded { bytes: bytes.to_vec(), ..Encoded::default() };
        batch.add_entries::<Encoded>(region, &[entry]).map_err(failed)?;
        write_if_full(&mut batch).map_err(failed)
    })?;
    // DURABILITY: no sync, as above.
    engine.write(&mut batch, false).map(drop).map_err(failed)
}

/// Compares the regions, their index ranges, and the bytes of every key-value and entry.
fn compare(log: &StoppedLog, copy: &Engine) -> Result<Summary> {
    let failed = |error| failure(copy.path().as_ref(), &error);
    let require = |is_equal, what| match is_equal {
        true => Ok(()),
        false => Err(Error::Corruption(format!(
            "cannot verify the copy in {}: its {what} differ from the log's; check the disk",
            copy.path()
        ))),
    };
    let mut summary = Summary::default();
    let mut regions = copy.raft_groups();
    regions.sort_unstable();
    require(regions == log.engine.raft_groups(), "regions")?;
    for region in regions {
        require(copy.first_index(region) == log.engine.first_index(region), "first indexes")?;
        require(copy.last_index(region) == log.engine.last_index(region), "last indexes")?;
        let mut is_equal = true;
        log.engine.scan_raw_messages(region, None, None, false, |key, value| {
            summary.key_count += 1;
            is_equal &= copy.get(region, key).as_deref() == Some(value);
            is_equal
        })?;
        let is_in_log = |key: &[u8], _: &[u8]| {
            is_equal &= log.engine.get(region, key).is_some();
            is_equal
        };
        copy.scan_raw_messages(region, None, None, false, is_in_log).map_err(failed)?;
        require(is_equal, "key-values")?;
        summary.region_count += 1;
    }
    log.for_each_entry("verifying entries", |region, index, bytes| {
        INDEX.set(index);
        summary.entry_count += 1;
        let entry = copy.get_entry::<Encoded>(region, index).map_err(failed)?;
        require(entry.is_some_and(|entry| entry.bytes == bytes), "entries")
    })?;
    Ok(summary)
}

thread_local! {
    /// The index of the entry that is being written or read. raft-engine asks the entry for it, but
    /// only the application can decode that.
    static INDEX: Cell<u64> = const { Cell::new(0) };
}

/// An entry of any type. raft-engine takes only protobuf messages, so this is one whose encoding is
/// exactly `bytes`.
#[derive(Clone, Debug, Default, PartialEq)]
struct Encoded {
    bytes: Vec<u8>,
    unknown: UnknownFields,
}

impl MessageExt for Encoded {
    type Entry = Self;

    fn index(_: &Self) -> u64 {
        INDEX.get()
    }
}

impl Clear for Encoded {
    fn clear(&mut self) {
        self.bytes.clear();
    }
}

impl Message for Encoded {
    fn merge_from(&mut self, input: &mut CodedInputStream<'_>) -> ProtobufResult<()> {
        io::Read::read_to_end(input, &mut self.bytes)?;
        Ok(())
    }

    fn write_to_with_cached_sizes(&self, output: &mut CodedOutputStream<'_>) -> ProtobufResult<()> {
        output.write_raw_bytes(&self.bytes)
    }

    fn compute_size(&self) -> u32 {
        u32::try_from(self.bytes.len()).unwrap_or(u32::MAX)
    }

    fn get_cached_size(&self) -> u32 {
        self.compute_size()
    }

    fn is_initialized(&self) -> bool {
        true
    }

    fn descriptor(&self) -> &'static MessageDescriptor {
        Empty::descriptor_static()
    }

    fn get_unknown_fields(&self) -> &UnknownFields {
        &self.unknown
    }

    fn mut_unknown_fields(&mut self) -> &mut UnknownFields {
        &mut self.unknown
    }

    fn as_any(&self) -> &dyn Any {
        self
    }

    fn new() -> Self {
        Self::default()
    }

    fn default_instance() -> &'static Self {
        static EMPTY: LazyLock<Encoded> = LazyLock::new(Encoded::default);
        &EMPTY
    }
}
