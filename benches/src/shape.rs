//! Batch shapes: the number of entries per write and their payload size.

use std::{fmt, str::FromStr};

use bytes::Bytes;

use crate::data::Rng;

/// A batch of `count` entries with payloads of `len` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The number of entries.
    pub count: usize,
    /// The size of each payload in bytes.
    pub len: usize,
}

/// The largest payload of a batch.
pub const BYTES_MAX: usize = 4 << 20;
const UNITS: [(&str, usize); 3] = [("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// The shapes that the benchmarks measure by default.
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

    /// Returns whether the total payload is between one byte and [`BYTES_MAX`].
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.count.checked_mul(self.len).is_some_and(|bytes| (1..=BYTES_MAX).contains(&bytes))
    }

    /// Returns distinct, incompressible payloads for one batch.
    #[must_use]
    pub fn payloads(self) -> Vec<Bytes> {
        Rng::new(7).payloads(self.count, self.len)
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.count > 1 {
            write!(f, "{} × ", self.count)?;
        }
        let exact = UNITS.into_iter().find(|(_, unit)| self.len.is_multiple_of(*unit));
        let (name, unit) = exact.unwrap_or(("B", 1));
        write!(f, "{} {name}", self.len / unit)
    }
}

/// Parses the [command-line name](Shape::word) of a [valid](Shape::is_valid) shape.
impl FromStr for Shape {
    type Err = ();

    fn from_str(word: &str) -> Result<Self, ()> {
        let (count, len) = word.split_once('x').unwrap_or(("1", word));
        let in_unit = |(name, unit): (&str, usize)| {
            len.strip_suffix(name)?.parse::<usize>().ok()?.checked_mul(unit)
        };
        let len = UNITS.into_iter().find_map(in_unit).ok_or(())?;
        let shape = Self { count: count.parse().map_err(drop)?, len };
        shape.is_valid().then_some(shape).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shapes_parse_from_their_command_line_names() {
        let words = ["128B", "4KiB", "16KiB", "64KiB", "1MiB", "64x256B"];
        assert_eq!(words.map(|word| word.parse::<Shape>().unwrap()), SHAPES);
        for word in ["1KiB", "1500B", "3x2KiB"] {
            assert_eq!(word.parse::<Shape>().unwrap().word(), word);
        }
        for word in ["64", "0B", "0x1B", "5MiB", "x1B"] {
            assert!(word.parse::<Shape>().is_err(), "{word}");
        }
    }
}
