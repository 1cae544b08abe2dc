//! raft-engine's configuration, and its translation into the options of the log.

use std::{fmt, path};

use hardlog::{
    Options,
    options::{SEGMENT_SIZE_MAX, SEGMENT_SIZE_MIN},
};
use serde::{Deserialize, Serialize};

use crate::{Error, ReadableSize, Result, batch::BATCH_LEN_MAX};

/// The configuration of an [`Engine`](crate::Engine). It has raft-engine's fields, defaults and
/// serialized form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Config {
    /// The log's directory, which is created if it is missing.
    pub dir: String,
    /// raft-engine's second directory. A conversion reads it, but no new data is stored there.
    pub spill_dir: Option<String>,
    /// Whether an open accepts a torn write at the end of the log.
    pub recovery_mode: RecoveryMode,
    /// No effect.
    pub recovery_read_block_size: ReadableSize,
    /// No effect.
    pub recovery_threads: usize,
    /// Any value but 0 turns on [`Options::compression`], whose threshold is always 512 bytes.
    pub batch_compression_threshold: ReadableSize,
    /// No effect.
    pub compression_level: Option<usize>,
    /// No effect, as in raft-engine.
    pub bytes_per_sync: Option<ReadableSize>,
    /// No effect.
    pub format_version: Version,
    /// The size of a segment; 128 MiB by default. It is raised to 32 KiB, and lowered to 1 GiB or
    /// to suit a small `purge_threshold` or volume.
    pub target_file_size: ReadableSize,
    /// The size of the directory above which [a purge](crate::Engine::purge_expired_files) names
    /// regions; 10 GiB by default. While the volume has room, the log rewrites no entries until its
    /// segments reach this size.
    pub purge_threshold: ReadableSize,
    /// No effect.
    pub purge_rewrite_threshold: Option<ReadableSize>,
    /// No effect.
    pub purge_rewrite_garbage_ratio: f64,
    /// No effect.
    pub memory_limit: Option<ReadableSize>,
    /// Whether obsolete files are reused instead of deleted; true by default.
    pub enable_log_recycle: bool,
    /// No effect.
    pub prefill_for_recycle: bool,
    /// No effect.
    pub prefill_limit: Option<ReadableSize>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            dir: String::new(),
            spill_dir: None,
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            recovery_read_block_size: ReadableSize::kb(16),
            recovery_threads: 4,
            batch_compression_threshold: ReadableSize::kb(8),
            compression_level: None,
            bytes_per_sync: None,
            format_version: Version::V2,
            target_file_size: ReadableSize::mb(128),
            purge_threshold: ReadableSize::gb(10),
            purge_rewrite_threshold: None,
            purge_rewrite_garbage_ratio: 0.6,
            memory_limit: None,
            enable_log_recycle: true,
            prefill_for_recycle: false,
            prefill_limit: None,
        }
    }
}

impl Config {
    /// Checks the fields and fills in derived ones, with the same results as raft-engine.
    ///
    /// # Errors
    /// `Other` if two fields contradict each other.
    pub fn sanitize(&mut self) -> Result<()> {
        let invalid = |why| Err(Error::other(format!("invalid configuration: {why}")));
        if self.purge_threshold < self.target_file_size {
            return invalid("purge-threshold < target-file-size; raise purge-threshold");
        }
        if self.enable_log_recycle && self.format_version == Version::V1 {
            return invalid("enable-log-recycle needs format-version 2; change one of them");
        }
        if self.prefill_for_recycle && !self.enable_log_recycle {
            return invalid("prefill-for-recycle needs enable-log-recycle; change one of them");
        }
        let rewrite_threshold = self.target_file_size.0.max(self.purge_threshold.0 / 10);
        self.purge_rewrite_threshold.get_or_insert(ReadableSize(rewrite_threshold));
        self.recovery_read_block_size.0 = self.recovery_read_block_size.0.max(512);
        self.recovery_threads = self.recovery_threads.max(1);
        let prefill_limit = self.prefill_limit.unwrap_or(self.purge_threshold);
        self.prefill_limit = self.prefill_for_recycle.then_some(prefill_limit);
        Ok(())
    }

    /// The log options that correspond to this configuration, and to the size of the volume that
    /// holds `dir` or would hold it.
    #[must_use]
    pub fn to_options(&self) -> Options {
        let segment_size = self.segment_size(self.volume_len());
        let options = Options::new()
            .segment_size(segment_size)
            // A rewrite starts with the segment that exceeds the budget.
            .space_budget(self.purge_threshold.0.saturating_sub(segment_size))
            .compression(self.batch_compression_threshold.0 > 0)
            // raft-engine compresses each batch as a whole.
            .long_blocks(true)
            .batch_max(BATCH_LEN_MAX as u64)
            .unsynced_max(UNSYNCED_LEN_MAX)
            // DURABILITY: applications rely on unsynced writes to survive a crash of the process.
            .write_through(true);
        if self.enable_log_recycle { options } else { options.reuse_files(0) }
    }

    /// The size of the volume that holds `dir` or would hold it, if its file system reports one.
    pub(crate) fn volume_len(&self) -> Option<u64> {
        let dir = path::absolute(&self.dir).ok()?;
        dir.ancestors().find_map(|dir| fs2::total_space(dir).ok()).filter(|len| *len > 0)
    }

    /// The bytes of obsolete key-values that are kept, however few the current ones are.
    pub(crate) fn garbage_len_max(&self) -> u64 {
        GARBAGE_LEN_MAX.min(GARBAGE_SEGMENTS_MAX * self.segment_size(self.volume_len()))
    }

    /// The size of a segment on a volume with `volume_len` bytes in all. That does not change while
    /// the disk fills, as its free space would.
    pub(crate) fn segment_size(&self, volume_len: Option<u64>) -> u64 {
        let by_volume = volume_len.unwrap_or(u64::MAX) / SEGMENTS_PER_VOLUME_MIN;
        let affordable = (self.purge_threshold.0 / SEGMENTS_PER_THRESHOLD_MIN).min(by_volume);
        let size_max = affordable.clamp(SHORTENED_SEGMENT_MIN, SEGMENT_SIZE_MAX);
        self.target_file_size.0.clamp(SEGMENT_SIZE_MIN, size_max)
    }
}

/// Unsynced batches also hold what undoes each put. They would reach the default limit before the
/// log has synced them in the background.
const UNSYNCED_LEN_MAX: u64 = 64 << 20;
/// The log's reserve, its spare files and its newest segment take about five segments. They count
/// towards the purge threshold, and must leave room for the entries.
const SEGMENTS_PER_THRESHOLD_MIN: u64 = 8;
/// Obsolete key-values may fill this many segments, which is at most half of the purge threshold.
const GARBAGE_SEGMENTS_MAX: u64 = 4;
/// Each open reads them, and the log's index takes memory for them.
const GARBAGE_LEN_MAX: u64 = 128 << 20;
/// Shorter segments would have less room for votes on a full disk.
const SHORTENED_SEGMENT_MIN: u64 = 8 << 20;
/// The reserve for a full disk grows with the segments. On a small volume, speed is not worth that.
const SEGMENTS_PER_VOLUME_MIN: u64 = 32;

/// What an open does if the log is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryMode {
    /// The open fails even after a torn write, which any power cut can leave.
    #[serde(rename = "absolute-consistency")]
    AbsoluteConsistency,
    /// The open drops a torn write at the end of the log, and fails if synced data is lost.
    #[serde(rename = "tolerate-corrupted-tail-records", alias = "tolerate-tail-corruption")]
    TolerateTailCorruption,
    /// The same as `TolerateTailCorruption`. To accept a loss of synced data, use a
    /// [`Resolution`](crate::Resolution).
    #[serde(rename = "tolerate-any-corruption")]
    TolerateAnyCorruption,
}

/// A version of raft-engine's file format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
#[repr(u64)]
pub enum Version {
    /// Format 1.
    #[default]
    V1 = 1,
    /// Format 2, whose files can be recycled.
    V2 = 2,
}

impl Version {
    /// The version with this number, if there is one.
    #[must_use]
    pub fn from_u64(number: u64) -> Option<Self> {
        number.try_into().ok()
    }

    /// Whether the checksums of this format depend on the file's number.
    #[must_use]
    pub fn has_log_signing(&self) -> bool {
        *self == Self::V2
    }
}

impl From<Version> for u64 {
    fn from(version: Version) -> Self {
        version as Self
    }
}

impl TryFrom<u64> for Version {
    type Error = String;

    fn try_from(number: u64) -> std::result::Result<Self, String> {
        match number {
            1 => Ok(Self::V1),
            2 => Ok(Self::V2),
            _ => Err(format!("unknown format version {number}: use 1 or 2")),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        u64::from(*self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_suit_the_purge_threshold_and_the_volume() {
        let size = |threshold, volume: Option<u64>| {
            let config =
                Config { purge_threshold: ReadableSize::mb(threshold), ..Config::default() };
            config.segment_size(volume.map(|mib| mib << 20)) >> 20
        };
        let volumes = [None, Some(100_000), Some(2048), Some(128)];
        assert_eq!(volumes.map(|volume| size(8192, volume)), [128, 128, 64, 8]);
        assert_eq!(volumes.map(|volume| size(256, volume)), [32, 32, 32, 8]);
    }
}
