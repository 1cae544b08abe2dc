//! Verifies a snapshot file before it is offered to the same peer again.
//!
//! With `SnapshotData::Aside`, only the application reads the data, and a repeated request is the
//! only sign that this failed. Each request verifies one part, because it runs on the Raft thread.

use std::{
    collections::BTreeMap,
    io::{self, Read, Seek, SeekFrom},
};

use hardlog::{SnapshotMark, SnapshotReader};

/// The bytes that one request verifies.
const STEP_LEN: u64 = 8 << 20;

/// The peers that were offered the current snapshot.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    mark: Option<SnapshotMark>,
    /// For each peer, the bytes verified since its last offer.
    verified_lens: BTreeMap<u64, u64>,
}

impl Offers {
    /// Returns whether `file` may be offered to `peer` now, or an error if it is corrupt.
    pub(crate) fn admit(&mut self, peer: u64, file: &mut SnapshotReader) -> io::Result<bool> {
        if self.mark.replace(file.mark()) != Some(file.mark()) {
            self.verified_lens.clear();
        }
        if let Some(verified_len) = self.verified_lens.get_mut(&peer) {
            file.seek(SeekFrom::Start(*verified_len))?;
            *verified_len += io::copy(&mut file.take(STEP_LEN), &mut io::sink())?;
            if *verified_len < file.len() {
                return Ok(false);
            }
        }
        self.verified_lens.insert(peer, 0);
        Ok(true)
    }
}
