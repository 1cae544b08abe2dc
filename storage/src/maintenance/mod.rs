//! Maintains the files of an open log. Nothing here writes a batch or creates a segment.
//!
//! | Module | Job |
//! |---|---|
//! | [`delete`] | Deletes obsolete segments and snapshots, and frees unused space |
//! | [`index_files`] | Writes the index files of sealed segments |
//! | [`leftovers`] | Repeats deletions after a shortage |
//! | [`presence`] | Detects segments that another program has removed |
//! | [`quarantine`] | Preserves damaged files |
//! | [`scrub`] | Verifies sealed segments and marked snapshots |

pub(crate) mod delete;
pub(crate) mod index_files;
pub(crate) mod leftovers;
pub(crate) mod presence;
pub(crate) mod quarantine;
pub(crate) mod scrub;
