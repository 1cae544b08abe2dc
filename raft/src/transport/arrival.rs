//! Notices a message that takes long to arrive.
//!
//! A large entry can need many election timeouts on a slow link. The leader sees no progress in
//! that time, so the receiver tells it that data is arriving: see `core::stall`.

use std::{
    io::{self, Read},
    time::{Duration, Instant},
};

/// The time for which a frame must have been arriving before each report.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// Reads one frame, and calls `report` at intervals while its bytes keep arriving.
pub(super) struct Arrival<R, F> {
    from: R,
    report: F,
    /// When the first bytes arrived, or the last report was made.
    since: Option<Instant>,
}

impl<R, F> Arrival<R, F> {
    pub(super) fn new(from: R, report: F) -> Self {
        Self { from, report, since: None }
    }
}

impl<R: Read, F: FnMut()> Read for Arrival<R, F> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.from.read(buf)?;
        let now = Instant::now();
        if len > 0 && now - *self.since.get_or_insert(now) >= REPORT_INTERVAL {
            self.since = Some(now);
            (self.report)();
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_delay_within_a_frame_is_reported() {
        let mut reports = 0;
        let mut arrival = Arrival::new(&b"ab"[..], || reports += 1);
        // The wait for the first byte is idle time, and the end of the stream is no arrival.
        for len in [1, 1, 0] {
            std::thread::sleep(REPORT_INTERVAL);
            assert_eq!(arrival.read(&mut [0]).unwrap(), len);
        }
        assert_eq!(reports, 1);
    }
}
