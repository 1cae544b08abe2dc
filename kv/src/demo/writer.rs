//! A client thread that writes keys sequentially and records each outcome.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crate::{client::Client, resp::Reply};

/// The outcomes of the writes.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Writes that returned OK.
    pub(super) acknowledged: BTreeMap<String, String>,
    /// Writes that got no reply, or an UNKNOWN reply.
    pub(super) unknown: BTreeMap<String, String>,
    /// The longest time between two acknowledgements.
    pub(super) longest_pause: Duration,
}

pub(super) struct Writer {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<Outcome>>>,
}

impl Writer {
    /// Starts writing keys with the prefix `name`.
    pub(super) fn start(client: Client, name: &'static str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || write(client, name, &stopped));
        Self { stop, thread: Some(thread) }
    }

    /// Stops after the write in flight.
    pub(super) fn stop(&mut self) -> io::Result<Outcome> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(outcome)) => outcome,
            _ => Err(io::Error::other("the writer thread ended unexpectedly")),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn write(mut client: Client, name: &str, stopped: &AtomicBool) -> io::Result<Outcome> {
    let mut outcome = Outcome::default();
    let mut last = Instant::now();
    for n in 0.. {
        if stopped.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("{name}-{n:06}"), format!("value {n} of {name}"));
        match client.call(&["SET", &key, &value]) {
            Ok(Reply::Simple(_)) => {
                outcome.acknowledged.insert(key, value);
                outcome.longest_pause = outcome.longest_pause.max(last.elapsed());
                last = Instant::now();
            }
            Ok(Reply::Error(text)) if !text.starts_with(b"UNKNOWN") => {
                let text = String::from_utf8_lossy(&text).into_owned();
                return Err(io::Error::other(format!("SET {key} was refused: {text}")));
            }
            Ok(_) | Err(_) => {
                outcome.unknown.insert(key, value);
            }
        }
    }
    Ok(outcome)
}
