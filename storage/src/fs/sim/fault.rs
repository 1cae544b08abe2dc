//! Fault injection: which call of the simulated disk fails, and how.
//!
//! Tests schedule faults with [`super::SimFs::inject`]. Calls are numbered from 0 over the lifetime
//! of a [`super::SimFs`]. A test can therefore run a workload once to count its calls, and then
//! rerun it with a fault at each.

use std::{fmt, io};

use crate::fs::{Dir, Errno};

/// The disk failed.
pub const EIO: i32 = Errno::IO.raw_os_error();
/// The disk is full.
pub const ENOSPC: i32 = Errno::NOSPC.raw_os_error();
/// The user's quota is used up.
pub const EDQUOT: i32 = Errno::DQUOT.raw_os_error();
/// Too many open files.
pub const EMFILE: i32 = Errno::MFILE.raw_os_error();
/// The file system went read-only, as some do after an error.
pub const EROFS: i32 = Errno::ROFS.raw_os_error();

/// The calls of [`crate::fs::Fs`] and [`crate::fs::File`] that are counted and can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "each variant is named after its method")]
pub enum Call {
    MakeDirs,
    List,
    Open,
    Create,
    Rename,
    Unlink,
    SyncDir,
    Lock,
    FreeSpace,
    Random,
    Read,
    Write,
    Sync,
    Len,
    Allocate,
    Map,
}

impl Call {
    /// All of them.
    pub const ALL: [Self; 16] = [
        Self::MakeDirs,
        Self::List,
        Self::Open,
        Self::Create,
        Self::Rename,
        Self::Unlink,
        Self::SyncDir,
        Self::Lock,
        Self::FreeSpace,
        Self::Random,
        Self::Read,
        Self::Write,
        Self::Sync,
        Self::Len,
        Self::Allocate,
        Self::Map,
    ];

    /// Returns whether the call changes the possible crash states, which makes it a useful crash
    /// point.
    #[must_use]
    pub const fn mutates(self) -> bool {
        match self {
            Self::Create
            | Self::Rename
            | Self::Unlink
            | Self::SyncDir
            | Self::Write
            | Self::Sync
            | Self::Allocate => true,
            Self::MakeDirs
            | Self::List
            | Self::Open
            | Self::Lock
            | Self::FreeSpace
            | Self::Random
            | Self::Read
            | Self::Len
            | Self::Map => false,
        }
    }
}

/// Selects the call at which a fault triggers. Calls are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// At the nth call of any kind.
    Any(u64),
    /// At the nth call that [mutates](Call::mutates).
    Mutating(u64),
    /// At the nth call of one kind.
    Kind(Call, u64),
}

/// What a fault does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The call has no effect and fails with this errno. A sync that fails this way marks its pages
    /// clean without persisting them, and they may be corrupt after a crash.
    Fail(i32),
    /// The call takes full effect but still fails with this errno.
    DoneButFail(i32),
    /// A write stores at most this many bytes and returns the count. Other calls are unaffected.
    Short(usize),
    /// A write stores at most this many bytes and fails with this errno. Like `Fail` for other
    /// calls.
    Torn(usize, i32),
    /// A write, sync or directory sync has no effect but reports success. Other calls are
    /// unaffected.
    Lie,
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// When it triggers.
    pub when: When,
    /// What it does.
    pub effect: Effect,
    /// Whether it also triggers for every later call of the kind that `when` selects.
    pub lasting: bool,
}

impl Fault {
    /// Creates a fault that triggers once.
    #[must_use]
    pub const fn once(when: When, effect: Effect) -> Self {
        Self { when, effect, lasting: false }
    }

    /// Creates a fault that triggers at `when` and at every later matching call.
    #[must_use]
    pub const fn from_then_on(when: When, effect: Effect) -> Self {
        Self { when, effect, lasting: true }
    }
}

/// How often each call was made.
#[derive(Clone, Debug, Default)]
pub(super) struct Counts {
    pub(super) all: u64,
    pub(super) mutating: u64,
    /// The bytes that ordinary reads have asked for.
    pub(super) read_len: u64,
    by_kind: [u64; Call::ALL.len()],
}

impl Counts {
    pub(super) const fn of(&self, call: Call) -> u64 {
        self.by_kind[call as usize]
    }

    /// Counts a call and returns the effect of the first fault that matches it.
    pub(super) fn count(&mut self, call: Call, faults: &[Fault]) -> Option<Effect> {
        let triggers = |fault: &&Fault| {
            let (at, now) = match fault.when {
                When::Any(n) => (n, self.all),
                When::Mutating(n) if call.mutates() => (n, self.mutating),
                When::Kind(kind, n) if kind == call => (n, self.of(call)),
                When::Mutating(_) | When::Kind(..) => return false,
            };
            now == at || fault.lasting && now > at
        };
        let effect = faults.iter().find(triggers).map(|fault| fault.effect);
        self.all += 1;
        self.mutating += u64::from(call.mutates());
        self.by_kind[call as usize] += 1;
        effect
    }
}

/// A completed mutating call, as passed to the step hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Its number among the mutating calls, starting at 0.
    pub number: u64,
    /// The kind of call.
    pub call: Call,
    /// The directory concerned.
    pub dir: Dir,
    /// The most recent name of the file. Empty for a directory sync.
    pub name: String,
    /// The offset of a write.
    pub offset: u64,
    /// The length of a write or an allocation.
    pub len: u64,
    /// Whether the call returned an error or was a short write.
    pub failed: bool,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, call, dir, name, offset, len, failed } = self;
        write!(f, "{number}: {call:?} {}/{name}", dir.name())?;
        match call {
            Call::Write => write!(f, " {offset}+{len}")?,
            Call::Allocate => write!(f, " {len}")?,
            _ => {}
        }
        f.write_str(if *failed { " failed" } else { "" })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the power is off")]
struct PowerOff;

pub(super) fn power_off() -> io::Error {
    io::Error::other(PowerOff)
}

/// Returns whether an error was caused by a simulated power failure ([`super::SimFs::cut_at`]).
#[must_use]
pub fn is_power_off(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<PowerOff>())
}
