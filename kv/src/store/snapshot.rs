//! The snapshot format of the store.
//!
//! ```text
//! "HLKVSNP1" · count u64 · count × (key length u32, value length u32, key, value)
//! ```
//! Integers are little-endian. The enclosing snapshot file has checksums, so this module checks
//! only the limits, duplicate keys and the end of the stream.

use std::io::{self, Read, Write};

use super::Keyspace;
use crate::limits::{KEY_MAX, VALUE_MAX};

const MAGIC: &[u8; 8] = b"HLKVSNP1";

/// An immutable copy of the store at one index.
#[derive(Clone, Debug)]
pub struct Frozen {
    keyspace: Keyspace,
}

impl Frozen {
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self { keyspace }
    }

    /// Writes the snapshot. Equal contents produce identical bytes.
    ///
    /// # Errors
    /// Returns the writer's error.
    pub fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        // Buffer the many small writes, because each call to the underlying writer may be
        // expensive.
        let mut to = io::BufWriter::with_capacity(64 << 10, to);
        to.write_all(MAGIC)?;
        to.write_all(&(self.keyspace.len() as u64).to_le_bytes())?;
        for (key, value) in self.keyspace.iter() {
            let len = |bytes: &[u8]| u32::try_from(bytes.len()).map_err(io::Error::other);
            to.write_all(&len(key)?.to_le_bytes())?;
            to.write_all(&len(value)?.to_le_bytes())?;
            to.write_all(key)?;
            to.write_all(value)?;
        }
        to.flush()
    }
}

/// Reads what [`Frozen::write_to`] wrote.
pub(super) fn read(from: &mut dyn Read) -> io::Result<Keyspace> {
    let mut from = io::BufReader::with_capacity(64 << 10, from);
    let mut magic = [0; 8];
    from.read_exact(&mut magic)?;
    if &magic != MAGIC {
        return Err(invalid("not a hardlog-kv snapshot"));
    }
    let mut count = [0; 8];
    from.read_exact(&mut count)?;
    let count = u64::from_le_bytes(count);
    let mut keyspace = Keyspace::default();
    for _ in 0..count {
        let (key_len, value_len) = (read_len(&mut from, KEY_MAX)?, read_len(&mut from, VALUE_MAX)?);
        let key = read_string(&mut from, key_len)?;
        let value = read_string(&mut from, value_len)?;
        if keyspace.contains(&key) {
            return Err(invalid("duplicate key in the snapshot"));
        }
        keyspace.insert(&key, &value);
    }
    if from.read(&mut [0])? != 0 {
        return Err(invalid("trailing bytes after the last key of the snapshot"));
    }
    Ok(keyspace)
}

fn read_len(from: &mut impl Read, max: usize) -> io::Result<usize> {
    let mut len = [0; 4];
    from.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len) as usize;
    if len > max { Err(invalid("key or value too long in the snapshot")) } else { Ok(len) }
}

/// Reads `len` bytes. The buffer grows as data arrives, because the length is untrusted.
fn read_string(from: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.by_ref().take(len as u64).read_to_end(&mut bytes)?;
    if bytes.len() < len { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
