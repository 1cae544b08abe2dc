//! Writes trace events to a file, to memory or to `tracing`, and provides their clock.
//!
//! An event's timestamp is taken under the lock that orders events, so timestamps never decrease
//! within a file. A disabled tracer also has a clock, because callers use it to measure durations.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, UNIX_EPOCH},
};

use super::{Event, EventKind, Header, Time};
use crate::message::NodeId;

/// A destination for events, which may be disabled. Cheap to clone; clones share one trace.
#[derive(Clone, Debug)]
pub struct Tracer {
    clock: Clock,
    shared: Option<Arc<Mutex<Shared>>>,
}

/// A [`Tracer`] that is bound to one node id.
#[derive(Clone, Debug)]
pub struct NodeTracer {
    tracer: Tracer,
    node: NodeId,
}

/// A trace in memory.
#[derive(Clone, Debug, Default)]
pub struct Recording(Arc<Mutex<Vec<u8>>>);

#[derive(Clone, Debug)]
enum Clock {
    /// Real time since this instant.
    Real(Instant),
    /// The time that the simulator last set.
    Virtual(Arc<AtomicU64>),
}

/// The state that clones of an enabled tracer share: the event counter and the destination.
struct Shared {
    number: u64,
    line: Vec<u8>,
    to: Destination,
}

enum Destination {
    Writer(Box<dyn Write + Send>),
    #[cfg(feature = "tracing")]
    Tracing,
    /// A write failed, so further events are discarded.
    Nowhere,
}

impl Default for Tracer {
    fn default() -> Self {
        Self::off()
    }
}

impl Tracer {
    /// Creates a disabled tracer.
    #[must_use]
    pub fn off() -> Self {
        Self { clock: Clock::Real(Instant::now()), shared: None }
    }

    /// Creates a disabled tracer whose clock is set with [`Tracer::set_time`].
    #[must_use]
    pub fn off_in_virtual_time() -> Self {
        Self { clock: Clock::Virtual(Arc::default()), shared: None }
    }

    /// Creates a tracer that writes to `path`, replacing any existing file.
    ///
    /// # Errors
    /// Fails if the file cannot be created or the header cannot be written.
    pub fn to_file(path: impl AsRef<Path>, header: &Header) -> io::Result<Self> {
        // Unbuffered, so that recorded events survive a crash of the process.
        Self::to_writer(File::create(path)?, header)
    }

    /// Creates a tracer that writes to the first of `path`, `path.2`, `path.3` and so on that does
    /// not exist, which preserves the traces of earlier runs. Also returns the chosen path.
    ///
    /// # Errors
    /// Fails if the file cannot be created or the header cannot be written.
    pub fn to_new_file(path: impl AsRef<Path>, header: &Header) -> io::Result<(Self, PathBuf)> {
        let mut at = path.as_ref().to_owned();
        for number in 2.. {
            match File::create_new(&at) {
                Ok(file) => return Ok((Self::to_writer(file, header)?, at)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && at.file_name().is_some() => {
                    at = path.as_ref().with_added_extension(number.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Creates a tracer that writes to `to`, with one `write_all` and one `flush` per line.
    ///
    /// # Errors
    /// Fails if the header cannot be written.
    pub fn to_writer(to: impl Write + Send + 'static, header: &Header) -> io::Result<Self> {
        let mut to: Box<dyn Write + Send> = Box::new(to);
        let mut line = serde_json::to_vec(header)?;
        line.push(b'\n');
        to.write_all(&line)?;
        to.flush()?;
        Ok(Self::with(Clock::of(header), Destination::Writer(to)))
    }

    /// Creates a tracer that records in memory.
    #[must_use]
    pub fn to_memory(header: &Header) -> (Self, Recording) {
        let recording = Recording::default();
        let tracer = Self::to_writer(recording.clone(), header);
        (tracer.expect("writing to memory cannot fail"), recording)
    }

    /// Creates a tracer that forwards each event to `tracing` with the same fields, at level DEBUG
    /// and with the target `hardlog::trace`.
    #[cfg(feature = "tracing")]
    #[must_use]
    pub fn to_tracing() -> Self {
        Self::with(Clock::Real(Instant::now()), Destination::Tracing)
    }

    fn with(clock: Clock, to: Destination) -> Self {
        let shared = Shared { number: 0, line: Vec::new(), to };
        Self { clock, shared: Some(Arc::new(Mutex::new(shared))) }
    }

    /// Returns whether the tracer is enabled.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.shared.is_some()
    }

    /// Microseconds since the trace began.
    #[must_use]
    pub fn now(&self) -> u64 {
        match &self.clock {
            Clock::Real(start) => u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX),
            Clock::Virtual(now) => now.load(Ordering::Relaxed),
        }
    }

    /// Sets a virtual clock, in microseconds. Has no effect on a real clock.
    pub fn set_time(&self, now: u64) {
        if let Clock::Virtual(time) = &self.clock {
            time.store(now, Ordering::Relaxed);
        }
    }

    /// Records an event for `node`, or for the environment if it is 0. Calls `what` only if the
    /// tracer is enabled.
    #[inline]
    pub fn note(&self, node: NodeId, what: impl FnOnce() -> EventKind) {
        if let Some(shared) = &self.shared {
            self.write(shared, node, what());
        }
    }

    #[cold]
    fn write(&self, shared: &Mutex<Shared>, node: NodeId, what: EventKind) {
        // Poisoning is harmless: the next write clears any partial line that a panic left.
        let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
        let at = self.now();
        shared.write(at, node, what);
    }

    /// Returns a tracer that is bound to `node`.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeTracer {
        NodeTracer { tracer: self.clone(), node }
    }
}

impl NodeTracer {
    /// Records an event for this node. Calls `what` only if the tracer is enabled.
    #[inline]
    pub fn note(&self, what: impl FnOnce() -> EventKind) {
        self.tracer.note(self.node, what);
    }

    /// Returns whether the tracer is enabled.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.tracer.is_on()
    }

    /// Microseconds since the trace began.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.tracer.now()
    }
}

impl Clock {
    fn of(header: &Header) -> Self {
        match header.clock {
            Time::Unix => Self::Real(start_instant(header)),
            Time::Virtual => Self::Virtual(Arc::default()),
        }
    }
}

/// Converts the header's start time to an `Instant`. Time may have passed since the header was
/// built, for example to create the file, and tools merge traces by these timestamps.
fn start_instant(header: &Header) -> Instant {
    let now = Instant::now();
    let start = header.start_unix_us.map(Duration::from_micros);
    let began = start.and_then(|start| UNIX_EPOCH.checked_add(start));
    // The system clock may have moved backwards since then.
    let passed = began.and_then(|began| began.elapsed().ok());
    passed.and_then(|passed| now.checked_sub(passed)).unwrap_or(now)
}

impl Shared {
    fn write(&mut self, at: u64, node: NodeId, what: EventKind) {
        self.number += 1;
        let event = Event { at, node, number: self.number, what };
        let written = match &mut self.to {
            Destination::Writer(to) => {
                self.line.clear();
                let line = serde_json::to_writer(&mut self.line, &event).map_err(io::Error::from);
                self.line.push(b'\n');
                line.and_then(|()| to.write_all(&self.line)).and_then(|()| to.flush())
            }
            #[cfg(feature = "tracing")]
            Destination::Tracing => {
                super::bridge::emit(&event);
                Ok(())
            }
            Destination::Nowhere => Ok(()),
        };
        if let Err(error) = written {
            tracing::error!(%error, "cannot write the trace; tracing is now disabled");
            self.to = Destination::Nowhere;
        }
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Recording {
    fn lock(&self) -> MutexGuard<'_, Vec<u8>> {
        // Poisoning is harmless, because bytes are only appended.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns everything written so far.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        self.lock().clone()
    }

    /// Returns the bytes from `offset` to the end.
    #[must_use]
    pub fn bytes_from(&self, offset: usize) -> Vec<u8> {
        self.lock().get(offset..).unwrap_or_default().to_vec()
    }
}

impl Write for Recording {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.lock().extend_from_slice(buf);
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
