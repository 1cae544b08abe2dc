//! Batch shapes: the number of entries per write and their payload size.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use hardlog::Entry;

use crate::data::Rng;

/// A batch of `count` entries with payloads of `len` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The number of entries.
    pub count: usize,
    /// The size of each payload in bytes.
    pub len: usize,
}

/// The shapes that the benchmarks measure.
pub const SHAPES: [Shape; 6] = [
    Shape { count: 1, len: 128 },
    Shape { count: 1, len: 4 << 10 },
    Shape { count: 1, len: 16 << 10 },
    Shape { count: 1, len: 64 << 10 },
    Shape { count: 1, len: 1 << 20 },
    Shape { count: 64, len: 256 },
];

impl Shape {
    /// Returns the name used on the command line, such as `64KiB` or `64x256B`.
    #[must_use]
    pub fn word(self) -> String {
        self.to_string().replace(' ', "").replace('×', "x")
    }

    /// Returns the total payload size in bytes.
    #[must_use]
    pub const fn bytes(self) -> usize {
        self.count * self.len
    }

    /// Returns distinct, incompressible payloads for one batch.
    #[must_use]
    pub fn payloads(self) -> Vec<Bytes> {
        Rng(7).payloads(self.count, self.len)
    }

    /// Returns the payloads as entries with index 0. The caller must assign the indexes.
    #[must_use]
    pub fn batch(self) -> Vec<Entry> {
        self.payloads().into_iter().map(|payload| Entry::new(0, 1, payload)).collect()
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.count > 1 {
            write!(f, "{} × ", self.count)?;
        }
        match self.len {
            len if len < 1 << 10 => write!(f, "{len} B"),
            len if len < 1 << 20 => write!(f, "{} KiB", len >> 10),
            len => write!(f, "{} MiB", len >> 20),
        }
    }
}

/// Parses the [command-line name](Shape::word) of one of the [`SHAPES`].
impl FromStr for Shape {
    type Err = ();

    fn from_str(word: &str) -> Result<Self, ()> {
        SHAPES.into_iter().find(|shape| shape.word() == word).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shapes_parse_from_their_command_line_names() {
        let words = ["128B", "4KiB", "16KiB", "64KiB", "1MiB", "64x256B"];
        assert_eq!(words.map(|word| word.parse::<Shape>().unwrap()), SHAPES);
        assert!("64".parse::<Shape>().is_err());
    }
}
