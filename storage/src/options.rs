//! The values and limits of [`Options`], and the keys for encryption at rest.

pub(crate) mod builder;
mod internal;
#[cfg(feature = "sim")]
mod test_switches;

pub(crate) use self::{builder::Options, internal::OmittedSync};
#[doc(inline)]
pub use crate::{
    envelope::{MasterKey, Mode},
    error::key::KeyId,
};

/// How an open handles damaged payloads of durable entries.
///
/// An open checks the payloads of the newest segment, but normally not those of older ones. Damage
/// there is found by the background scrubber or by a read, which then fails.
///
/// An unreadable sector that the open needs is tried three times, one second apart. After that,
/// `Faulty` treats it as damaged, and `Refuse` fails with [`Error::Io`](crate::Error::Io), which
/// names the file and the offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDamage {
    /// Open fails with [`Error::Corrupt`](crate::Error::Corrupt); nothing is changed on disk.
    #[default]
    Refuse,
    /// If the batch header is intact, the damaged entries are marked faulty and all others stay
    /// readable. `Log::refill` restores a faulty entry from a peer's copy.
    Faulty,
}

/// How sealed segments are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadMode {
    /// Memory-maps a segment at its first read after the scrubber has verified it, and uses
    /// positioned reads until then. This saves a system call per [`Log::at`](crate::Log::at) and a
    /// copy per scan. All logs of a process together map at most 16,384 files, and a quarter of its
    /// limit on address space. They read any further segments with positioned reads.
    ///
    /// **This can kill the process.** Reading an entry raises SIGBUS if the kernel cannot reload an
    /// evicted page, because of a bad sector or a lost disk, or if another program has truncated
    /// the file.
    ///
    /// On 32-bit systems this is the same as `Positioned`, because a log can exceed the address
    /// space.
    Mapped,
    /// Always uses positioned reads (`pread`), so a read failure is returned as an error.
    #[default]
    Positioned,
}

/// Smallest segment: the two headers and a few pages of batches.
pub const SEGMENT_SIZE_MIN: u64 = 32 * 1024;
/// Largest segment: offsets inside a batch are 32 bits wide.
pub const SEGMENT_SIZE_MAX: u64 = 1 << 30;
/// The upper bound of `Options::batch_max`.
pub(crate) const BATCH_MAX_LIMIT: u64 = 512 << 20;

/// The segment reserve of a segment of `len` bytes; see `Options::reserve`.
pub(crate) fn reserve_of(len: u64) -> u64 {
    (len / 8).min(1 << 20)
}

/// The bytes that must follow entries that end at offset `end` of a segment of `segment_len` bytes.
///
/// Recovery computes the reserve from the length of the file (`segment::length`), so entries that
/// make their segment longer need a larger one.
#[inline(always)]
pub(crate) fn reserve_after(end: u64, segment_len: u64) -> u64 {
    reserve_of(segment_len.max(end + end / 7 + 8))
}
