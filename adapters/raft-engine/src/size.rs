//! Sizes such as `"128MB"` in configuration files.

use std::{
    fmt,
    ops::{Div, Mul},
    str::FromStr,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Each prefix multiplies by 1,024.
const PREFIXES: [&str; 5] = ["K", "M", "G", "T", "P"];

/// A number of bytes. `KB` and `KiB` both mean 1,024 bytes, and likewise up to `PB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
pub struct ReadableSize(pub u64);

impl ReadableSize {
    /// `count` KiB.
    #[must_use]
    pub const fn kb(count: u64) -> Self {
        Self(count * (1 << 10))
    }

    /// `count` MiB.
    #[must_use]
    pub const fn mb(count: u64) -> Self {
        Self(count * (1 << 20))
    }

    /// `count` GiB.
    #[must_use]
    pub const fn gb(count: u64) -> Self {
        Self(count * (1 << 30))
    }

    /// The size in MiB, rounded down.
    #[must_use]
    pub const fn as_mb(self) -> u64 {
        self.0 >> 20
    }
}

impl Div<u64> for ReadableSize {
    type Output = Self;

    fn div(self, divisor: u64) -> Self {
        Self(self.0 / divisor)
    }
}

impl Div for ReadableSize {
    type Output = u64;

    fn div(self, divisor: Self) -> u64 {
        self.0 / divisor.0
    }
}

impl Mul<u64> for ReadableSize {
    type Output = Self;

    fn mul(self, factor: u64) -> Self {
        Self(self.0 * factor)
    }
}

impl fmt::Display for ReadableSize {
    /// Uses the largest unit that divides the size.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let power = if self.0 == 0 { 1 } else { self.0.trailing_zeros() as usize / 10 };
        match power.min(PREFIXES.len()) {
            0 => write!(f, "{}B", self.0),
            power => write!(f, "{}{}iB", self.0 >> (10 * power), PREFIXES[power - 1]),
        }
    }
}

impl FromStr for ReadableSize {
    type Err = String;

    #[expect(clippy::cast_possible_truncation, reason = "fractions of a byte are dropped")]
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("cannot parse the size {text:?}: write it like 512B, 8KB or 1.5GB");
        let trimmed = text.trim();
        let unit = trimmed.trim_start_matches(|c: char| c.is_ascii_digit() || ".eE+-".contains(c));
        let number: f64 = trimmed[..trimmed.len() - unit.len()].parse().map_err(|_| invalid())?;
        let unit = unit.trim_start();
        let is_unit = |prefix: &&str| matches!(unit.strip_prefix(prefix), Some("" | "B" | "iB"));
        let power = match unit {
            "" | "B" => 0,
            _ => PREFIXES.iter().position(is_unit).ok_or_else(invalid)? + 1,
        };
        Ok(Self((number * (1u64 << (10 * power)) as f64) as u64))
    }
}

impl Serialize for ReadableSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ReadableSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a number of bytes, or a size such as \"8KB\"")]
        enum Written {
            Bytes(u64),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Bytes(len) => Ok(Self(len)),
            Written::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}
