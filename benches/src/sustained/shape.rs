//! How the threads of a turn write, and its notation on the command line.

use std::{fmt, time::Duration};

use crate::store::Sync;

/// The most threads of a shape.
const THREADS_MAX: u32 = 1024;
/// The most Readys per batch. Their payloads fit in the file of the raw baseline.
const READYS_MAX: u32 = 4096;

/// How the threads of a turn write. The notation is `THREADS,READYS,noise|json,PAUSE_US,sync|nosync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The number of threads. Each has its own share of the groups.
    pub threads: u32,
    /// The number of Readys in each batch.
    pub readys: u32,
    /// What the entries contain.
    pub payload: Payload,
    /// The mean of a thread's random pause after each batch.
    pub pause: Duration,
    /// Whether a thread waits until its batch is durable.
    pub sync: Sync,
}

/// What the entries contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Incompressible bytes.
    Noise,
    /// Pieces of JSON records.
    Json,
}

impl Shape {
    /// Returns a shape with incompressible payloads, no pause, and a sync per batch.
    pub(super) const fn synced(threads: u32, readys: u32) -> Self {
        Self { threads, readys, payload: Payload::Noise, pause: Duration::ZERO, sync: Sync::Yes }
    }

    /// Returns the shape that warms up a store with that many groups.
    pub(super) fn warm_up(groups: u32) -> Self {
        Self::synced(1, (groups / 2).clamp(1, 256))
    }

    /// Returns `None` if `text` is not in the notation, or a number is out of range.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split(',').collect();
        let [threads, readys, payload, pause, sync] = words[..] else { return None };
        let count = |word: &str, max| word.parse().ok().filter(|count| (1..=max).contains(count));
        Some(Self {
            threads: count(threads, THREADS_MAX)?,
            readys: count(readys, READYS_MAX)?,
            payload: match payload {
                "noise" => Payload::Noise,
                "json" => Payload::Json,
                _ => return None,
            },
            pause: Duration::from_micros(pause.parse::<u32>().ok()?.into()),
            sync: match sync {
                "sync" => Sync::Yes,
                "nosync" => Sync::No,
                _ => return None,
            },
        })
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let payload = match self.payload {
            Payload::Noise => "noise",
            Payload::Json => "json",
        };
        let sync = match self.sync {
            Sync::Yes => "sync",
            Sync::No => "nosync",
        };
        write!(f, "{},{},{payload},{},{sync}", self.threads, self.readys, self.pause.as_micros())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shape_is_printed_as_it_is_parsed() {
        for text in ["1,64,noise,0,sync", "4,8,json,2500,nosync"] {
            assert_eq!(Shape::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "0,1,json,0,sync", "1,4097,json,0,sync", "1,1,xml,0,sync", "1,1,json,0"] {
            assert_eq!(Shape::parse(text), None, "{text}");
        }
    }
}
