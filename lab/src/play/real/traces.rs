//! Merges the trace files of all node processes into one trace.
//!
//! Each process writes its own file, with timestamps relative to its start. All processes share the
//! machine's clock, so events are ordered by the file's start time plus the event's timestamp. An
//! incomplete last line is ignored.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, Cursor},
    path::{Path, PathBuf},
};

use hardlog_raft::trace::{Event, EventKind, Header, Reader};

/// The maximum total size of the files to merge. It exceeds what a timeline page can hold.
const BYTES_MAX: u64 = 256 << 20;

/// The range of client request serial numbers reserved for each start of a node.
const SERIALS_PER_START: u64 = 1_000_000;

/// An event and its time in microseconds since the Unix epoch.
type Timed = (u64, Event);

/// Merges all trace files in `dir` with `own`, the events that raft-lab itself recorded.
pub(super) fn merged(dir: &Path, own: Vec<u8>, nodes: Vec<u64>) -> Result<Vec<u8>, String> {
    let mut events = Vec::new();
    let mut total_bytes = own.len() as u64;
    for path in files(dir).map_err(|error| format!("{}: {error}", dir.display()))? {
        total_bytes += fs::metadata(&path).map_or(0, |meta| meta.len());
        if total_bytes > BYTES_MAX {
            return Err(format!("the traces in {} exceed {BYTES_MAX} bytes", dir.display()));
        }
        let named = |why: String| format!("{}: {why}", path.display());
        let file = File::open(&path).map_err(|error| named(error.to_string()))?;
        // A node that was killed immediately after starting may not have written a header.
        let Ok(reader) = Reader::new(BufReader::new(file)) else { continue };
        read(reader, start_of(&path), &mut events).map_err(named)?;
    }
    let own = Reader::new(Cursor::new(own)).map_err(|why| why.to_string())?;
    read(own, 1, &mut events)?;
    events.sort_by_key(|(at, event)| (*at, event.node, event.number));
    written(events, nodes).map_err(|error| error.to_string())
}

/// Returns the recovery verdict of a node's last start, from its newest trace file.
pub(super) fn verdict(dir: &Path, node: u64) -> Option<(String, Option<String>)> {
    let newest = (1..).map(|start| file(dir, node, start)).take_while(|path| path.exists()).last();
    let mut reader = Reader::new(BufReader::new(File::open(newest?).ok()?)).ok()?;
    reader.find_map(|event| match event {
        Ok(Event { what: EventKind::Recover { verdict, detail, .. }, .. }) => {
            Some((verdict.into_owned(), detail.map(Into::into)))
        }
        _ => None,
    })
}

/// Reads the events appended to the trace files since the previous poll.
#[derive(Default)]
pub(super) struct TraceTail {
    readers: BTreeMap<PathBuf, Reader<BufReader<File>>>,
}

impl TraceTail {
    /// Returns the new events as ordered JSON lines. Their times are relative to `origin`, which is
    /// in microseconds since the Unix epoch.
    pub(super) fn lines(&mut self, dir: &Path, origin: u64) -> Vec<u8> {
        let mut events = Vec::new();
        for path in files(dir).unwrap_or_default() {
            if !self.readers.contains_key(&path) {
                let reader = File::open(&path).ok().map(BufReader::new);
                // If the header is not written yet, retry on the next poll.
                let Some(Ok(reader)) = reader.map(Reader::new) else { continue };
                self.readers.insert(path.clone(), reader);
            }
            let Some(reader) = self.readers.get_mut(&path) else { continue };
            let origin_us = reader.header().start_unix_us.unwrap_or(0);
            let new = reader.by_ref().map_while(Result::ok);
            events.extend(new.map(|event| (origin_us.saturating_add(event.at), event)));
        }
        events.sort_by_key(|(at, event)| (*at, event.node, event.number));
        let mut lines = Vec::new();
        for (at, event) in events {
            let at = at.saturating_sub(origin);
            if serde_json::to_writer(&mut lines, &Event { at, ..event }).is_ok() {
                lines.push(b'\n');
            }
        }
        lines
    }
}

/// Sorts JSON lines by their leading `t` field. A header has none and sorts first.
pub(super) fn in_order(lines: &[u8]) -> Vec<u8> {
    let time = |line: &[u8]| {
        let text = str::from_utf8(line).ok()?.strip_prefix("{\"t\":")?;
        text.split_once(',')?.0.parse::<u64>().ok()
    };
    let mut lines: Vec<&[u8]> = lines.split_inclusive(|byte| *byte == b'\n').collect();
    lines.sort_by_key(|line| time(line));
    lines.concat()
}

/// Returns the path of the trace file for a node's `start`-th start, counting from 1.
fn file(dir: &Path, node: u64, start: u64) -> PathBuf {
    match start {
        1 => dir.join(format!("node-{node}.ndjson")),
        start => dir.join(format!("node-{node}.ndjson.{start}")),
    }
}

fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("node-") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the start number encoded in a trace file's name.
fn start_of(path: &Path) -> u64 {
    let number = path.extension().and_then(|number| number.to_str()?.parse().ok());
    number.filter(|start| *start > 0).unwrap_or(1)
}

fn read<R: BufRead>(reader: Reader<R>, start: u64, to: &mut Vec<Timed>) -> Result<(), String> {
    let origin_us = reader.header().start_unix_us.ok_or("the trace has no start time")?;
    for event in reader {
        let mut event = event.map_err(|why| why.to_string())?;
        // Serial numbers restart at 1 with each process, but must be unique in the merged trace.
        if let EventKind::Call { serial, .. } | EventKind::Return { serial, .. } = &mut event.what {
            *serial = serial.saturating_add((start - 1).saturating_mul(SERIALS_PER_START));
        }
        to.push((origin_us.saturating_add(event.at), event));
    }
    Ok(())
}

/// Serializes sorted events as one trace with a header.
fn written(events: Vec<Timed>, nodes: Vec<u64>) -> io::Result<Vec<u8>> {
    let origin_us = events.first().map_or(0, |(at, _)| *at);
    let mut header = Header::of_process("play", nodes);
    header.start_unix_us = Some(origin_us);
    let mut text = serde_json::to_vec(&header)?;
    text.push(b'\n');
    for (number, (at, event)) in (1..).zip(events) {
        serde_json::to_writer(&mut text, &Event { at: at - origin_us, number, ..event })?;
        text.push(b'\n');
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use hardlog_raft::trace::Tracer;
    use tempfile::TempDir;

    use super::*;

    fn trace(dir: &Path, name: &str, origin_us: u64, lines: &str) {
        let header = format!(
            r#"{{"trace":"hardlog.trace/1","source":"kv","nodes":[1,2],"clock":"unix","start_unix_us":{origin_us}}}"#
        );
        fs::write(dir.join(name), format!("{header}\n{lines}")).unwrap();
    }

    #[test]
    fn files_of_several_starts_become_one_trace_in_order() {
        let dir = TempDir::new().unwrap();
        trace(
            dir.path(),
            "node-1.ndjson",
            1_000,
            "{\"t\":5,\"n\":1,\"q\":1,\"e\":\"recover\",\"verdict\":\"new\",\"first\":1,\"last\":0}\n\
             {\"t\":50,\"n\":1,\"q\":2,\"e\":\"commit\",\"index\":1,\"term\":1}\n",
        );
        trace(
            dir.path(),
            "node-1.ndjson.2",
            2_000,
            "{\"t\":1,\"n\":1,\"q\":1,\"e\":\"recover\",\"verdict\":\"unproven-tail\",\"first\":1,\"last\":1}\n\
             {\"t\":2,\"n\":1,\"q\":2,\"e\":\"com",
        );
        trace(
            dir.path(),
            "node-2.ndjson",
            1_020,
            "{\"t\":10,\"n\":2,\"q\":1,\"e\":\"commit\",\"index\":1,\"term\":1}\n",
        );
        fs::write(dir.path().join("node-3.ndjson"), "{\"trace\":").unwrap();
        let (tracer, recording) = Tracer::to_memory(&Header::of_process("play", vec![1, 2]));
        tracer.note(0, || EventKind::mark("note", "the last of all"));
        let text = merged(dir.path(), recording.bytes(), vec![1, 2]).unwrap();
        let events: Vec<Event> =
            Reader::new(text.as_slice()).unwrap().map(Result::unwrap).collect();
        let seen: Vec<_> =
            events.iter().map(|event| (event.at, event.node, event.number)).collect();
        assert_eq!(seen[..4], [(0, 1, 1), (25, 2, 2), (45, 1, 3), (996, 1, 4)]);
        assert_eq!((seen.len(), seen[4].1, seen[4].2), (5, 0, 5));
        assert_eq!(verdict(dir.path(), 1), Some(("unproven-tail".to_owned(), None)));
        assert_eq!(verdict(dir.path(), 2), None);
    }

    #[test]
    fn lines_are_sorted_by_time_after_the_header() {
        let lines = b"{\"t\":20,\"n\":1}\n{\"trace\":1}\n{\"t\":3,\"n\":2}\n";
        let ordered = String::from_utf8(in_order(lines)).unwrap();
        assert_eq!(ordered, "{\"trace\":1}\n{\"t\":3,\"n\":2}\n{\"t\":20,\"n\":1}\n");
    }

    #[test]
    fn new_events_are_returned_once() {
        let dir = TempDir::new().unwrap();
        let mut tail = TraceTail::default();
        let line = "{\"t\":1,\"n\":1,\"q\":1,\"e\":\"commit\",\"index\":1,\"term\":1}\n";
        trace(dir.path(), "node-1.ndjson", 7, line);
        assert_eq!(String::from_utf8(tail.lines(dir.path(), 7)).unwrap(), line);
        assert_eq!(tail.lines(dir.path(), 7), b"");
        trace(dir.path(), "node-1.ndjson", 7, &format!("{line}{line}"));
        assert_eq!(String::from_utf8(tail.lines(dir.path(), 7)).unwrap(), line);
    }
}
