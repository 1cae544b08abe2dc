//! Everything that the combined test accepts in place of the model's answer.
//!
//! No tolerance covers wrong data; see `History::check_written`. Those for damage apply only to
//! what `damage` has recorded, and end with its repair. A search counts each use, and one that is
//! never used must be deleted.
//!
//! The test also avoids some situations. It does not fill a failing disk, corrupt a segment twice, or
//! let a failed writeback destroy a sector. It counts the votes that fit on a full disk only in an
//! undamaged store, and measures memory only without memory maps.

/// The statement in the manual that justifies a [`Tolerance`].
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// A file in `docs/`.
    pub page: &'static str,
    /// Words from that page. A test checks that they are still there.
    pub quote: &'static str,
}

macro_rules! tolerances {
    ($($(#[$doc:meta])+ $name:ident: $page:literal, $quote:literal;)+) => {
        /// A reason to accept an error or a loss, or to skip a check.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Tolerance {
            $($(#[$doc])+ $name,)+
        }

        impl Tolerance {
            /// All tolerances.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The event under which its uses are counted.
            #[must_use]
            pub const fn event(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("tolerated: ", stringify!($name)),)+
                }
            }

            /// Where the manual allows it.
            #[must_use]
            pub const fn limit(self) -> Limit {
                match self {
                    $(Self::$name => Limit { page: $page, quote: $quote },)+
                }
            }
        }
    };
}

tolerances! {
    /// While the test injects I/O errors, calls may fail, and time and space are not bounded.
    FailingDisk: "durability.md", "Unsynced writes, including the failed one, may or may not";
    /// While the test limits the disk, calls may return `Full`, and the same bounds are off.
    FullDisk: "disk-space.md", "On a full disk, appends and refills fail with `Full`";
    /// `try_write` may return the error of an earlier attempt, once.
    EarlierError: "library.md", "Its API reference describes errors";
    /// A hold or a backup keeps obsolete snapshots, and a link in `quarantine/` a segment's space.
    Hold: "disk-space.md", "or a second hard link to the file, delays this";
    /// The snapshots of a group whose creation was lost may stay.
    OrphanedSnapshot: "disk-space.md", "Snapshots of a group whose creation a crash has undone";
    /// A backup may give up if the writer ignores its lock, or cannot see it.
    BackupGaveUp: "backup.md", "the backup starts over, and after a few attempts fails";
    /// The entries in the damaged bytes may be unreadable, and a single log may refuse to open.
    FaultyEntry: "durability.md", "an open that finds a damaged payload fails with `Corrupt`";
    /// A refill is refused if `batch_max` was lowered below its length.
    OversizedRefill: "durability.md", "A refill must fit in `batch_max`";
    /// Without terms, a refill is refused if the header or the other payloads of its batch are lost.
    UnconfirmedRefill: "recovery.md", "`Log::refill` refuses a copy that the digest";
    /// The groups of a damaged batch or a lost segment may be corrupt.
    Gap: "library.md", "`get` returns `Corrupt` for the affected groups";
    /// A damaged snapshot may be unreadable, stop its group, and keep the older ones on disk.
    DamagedSnapshot: "durability.md", "An open fails if a segment or the current snapshot is";
    /// A damaged batch that nothing proves durable may be dropped, with all later ones.
    UnprovenTail: "durability.md", "The last acknowledged batches are corrupted";
    /// The batches after the cut are lost, with their votes and their changes to the set of groups.
    TruncatedSegment: "durability.md", "a directory whose newest segment was cut short";
    /// A repair may lose what its plan names, in the groups that the damage has touched, and the trim,
    /// commit index and snapshot mark of a lost batch. With a replica, it may lose entries only beside
    /// a hidden vote, a lost trim, a lost State, a term of 0 or a snapshot beyond the replica's end.
    PlannedLoss: "recovery.md", "the plan has to drop the damaged entry and all later ones";
    /// With several unrepaired faults, an open or a repair may refuse any group.
    SeveralFaults: "durability.md", "It may refuse to open or to be repaired";
}
