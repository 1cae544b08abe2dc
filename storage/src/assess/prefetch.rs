//! Reads sealed segments in parallel, in the order in which the replay needs them.
//!
//! INVARIANT: each thread holds two scan buffers and one chunk. Together, they are ahead by at most
//! [`CHUNKS_MAX`] chunks, or by one long record each.
//! INVARIANT: a result depends only on its segment, so the thread count does not affect it.

use std::{
    ops::ControlFlow,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
};

use super::{
    AssessedSegment, Depth, Request,
    records::{Record, RecordVisitor, SegmentScan, read_linked},
};
use crate::{envelope::Codec, error::Result, segment::file::SegmentFile};

/// The memory of the records in a message.
const CHUNK_MEMORY: usize = 128 << 10;
const CHUNKS_MAX: usize = 96;

enum Message {
    Records(Vec<Record>),
    End(Box<Result<SegmentScan>>),
}

/// Reads the segments that it was created for. They must be requested in their order, and all of
/// them if there are threads.
pub(super) struct Prefetcher<'a> {
    request: Request<'a>,
    threads: Vec<Receiver<Message>>,
    requested: usize,
}

/// Calls `work` with a reader for `segments`.
pub(super) fn with_prefetch(
    request: Request<'_>,
    segments: &[AssessedSegment],
    work: impl FnOnce(&mut Prefetcher<'_>),
) {
    // A quick assessment skips most segments.
    let is_parallel = request.threads > 1 && request.depth != Depth::Quick;
    let count = if is_parallel { request.threads.min(segments.len()) } else { 0 };
    thread::scope(|scope| {
        let threads = (0..count).map(|number| {
            let (to, from) = sync_channel(CHUNKS_MAX / count);
            // If the thread cannot be started, its channel is closed and the caller reads instead.
            let _ = thread::Builder::new().spawn_scoped(scope, move || {
                let mut own = segments.iter().skip(number).step_by(count);
                own.try_for_each(|segment| request.send_segment(segment, &to))
            });
            from
        });
        work(&mut Prefetcher { request, threads: threads.collect(), requested: 0 });
    });
}

impl Prefetcher<'_> {
    /// Passes the records of the next segment to `each`.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn read(
        &mut self,
        segment: &AssessedSegment,
        each: &mut dyn FnMut(&Record),
    ) -> Result<SegmentScan> {
        let thread = self.requested.checked_rem(self.threads.len()).map(|at| &self.threads[at]);
        self.requested += 1;
        for message in thread.into_iter().flatten() {
            match message {
                Message::Records(records) => records.iter().for_each(&mut *each),
                Message::End(result) => return *result,
            }
        }
        self.request.read(segment, &mut |record| {
            each(&record);
            ControlFlow::Continue(())
        })
    }
}

impl Request<'_> {
    /// Breaks if the receiver is gone.
    fn send_segment(self, segment: &AssessedSegment, to: &SyncSender<Message>) -> ControlFlow<()> {
        let send = |message| to.send(message).map_or(ControlFlow::Break(()), ControlFlow::Continue);
        let mut chunk = Vec::new();
        let mut memory = 0;
        // A long message is followed by empty ones, so that it takes its share of the channel.
        let pad = |memory| {
            (1..memory / CHUNK_MEMORY).try_for_each(|_| send(Message::Records(Vec::new())))
        };
        let result = self.read(segment, &mut |record| {
            memory += record.memory_use();
            chunk.push(record);
            if memory < CHUNK_MEMORY {
                return ControlFlow::Continue(());
            }
            send(Message::Records(std::mem::take(&mut chunk)))?;
            pad(std::mem::take(&mut memory))
        });
        send(Message::Records(chunk))?;
        send(Message::End(Box::new(result)))
    }

    fn read(self, segment: &AssessedSegment, each: RecordVisitor<'_>) -> Result<SegmentScan> {
        let file = SegmentFile::open(self.fs, segment.header.id)?;
        read_linked(self.fs, file, segment.link, &self.entry_codec(), each)
    }

    /// Returns the codec with which entries are checked.
    pub(super) fn entry_codec(&self) -> Codec {
        if self.depth == Depth::Entries { self.codec.clone() } else { Codec::default() }
    }
}
