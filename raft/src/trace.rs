//! Structured tracing of Raft activity: typed events, written as one line of JSON each.
//!
//! ```text
//!   core ─▶ driver ────────┐
//!   transport, applier ────┼─▶ NodeTracer ─▶ Tracer ─▶ file, memory, or `tracing`
//!   simulator, service ────┘                             │
//!                                                        └─▶ Reader ─▶ tools
//! ```
//! `lab/README.md` specifies the format, and the first line of a trace contains its version. The
//! simulator, real nodes and the test suites emit the same events, so the same tools read them all.
//!
//! A disabled tracer costs one branch per event, because events are built in a closure that it does
//! not call. The core has no clock and does no I/O, so it buffers events for the driver to collect.
//!
//! INVARIANT: events appear in a file in order of their numbers, and timestamps never decrease.
//! INVARIANT: each event is one line, written in a single call, so a killed process leaves only
//! complete lines. Readers ignore a last line that was torn by a power cut.
//!
//! A trace never contains entry payloads, and is not durable. If its file cannot be written,
//! tracing stops and the node continues.

#[cfg(feature = "tracing")]
mod bridge;
mod event;
mod messages;
mod reader;
#[cfg(test)]
mod tests;
mod tracer;

pub(crate) use self::messages::{received, sent};
pub use self::{
    event::{Event, EventKind, Header, Role, Sent, Text, Time},
    messages::message_id,
    reader::{LINE_MAX, ReadError, Reader},
    tracer::{NodeTracer, Recording, Tracer},
};

/// The version that this crate writes, and the newest that it reads.
pub const VERSION: u32 = 1;

/// The format name, which precedes the version in a trace's header.
const NAME: &str = "hardlog.trace/";
