//! The length and checksum with which a receiver verifies a snapshot transfer.

use hardlog::SnapshotReader;
use serde::{Deserialize, Serialize};

/// The length and checksum of a snapshot's data. Send it with the snapshot's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotDigest {
    /// The length in bytes.
    pub len: u64,
    /// The CRC-32.
    pub crc: u32,
}

impl SnapshotDigest {
    /// The digest recorded in a snapshot file. Does not read the data.
    #[must_use]
    pub fn of(snapshot: &SnapshotReader) -> Self {
        let crc = snapshot.offer().crc.expect("every snapshot file records its checksum");
        Self { len: snapshot.len(), crc }
    }
}
