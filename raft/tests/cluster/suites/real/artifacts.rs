//! Saves the artifacts of a failed real-time test: a merged trace, its timeline, and each server's
//! directory. The inputs are:
//!
//! ```text
//!   DIR/1  DIR/2 …              the directories of the stopped servers
//!   DIR/1.ndjson  1.ndjson.2    one trace per start of a server        ─┐
//!   DIR/0.ndjson                the faults that the test injected      ─┴▶ merged by time
//! ```
//! A real-time run cannot be replayed, so these are the only evidence. The processes share a clock,
//! but each trace's start time is accurate only to a few microseconds.

use std::{
    fs,
    io::{self, BufReader},
    path::Path,
};

use hardlog_raft::{
    NodeId,
    internal::sim::{artifacts, play::Disks},
    trace::{Event, Header, Reader},
};

/// The trace file of the test process itself.
pub(super) const OWN_TRACE: &str = "0.ndjson";

/// Saves the artifacts under `to`, and returns a description of them.
pub(super) fn keep(cluster: &Path, to: &Path) -> io::Result<String> {
    let mut disks = Disks::new();
    for entry in fs::read_dir(cluster)? {
        let path = entry?.path();
        let id = path.file_name().and_then(|name| name.to_str()?.parse::<NodeId>().ok());
        if let Some(id) = id.filter(|_| path.is_dir()) {
            let mut files = Vec::new();
            read(&path, "", &mut files)?;
            disks.insert(id, files);
        }
    }
    artifacts::write(to, &merged(cluster)?, &disks)
}

/// Reads all files under `dir` recursively, with their relative paths.
fn read(dir: &Path, front: &str, files: &mut Vec<(String, Vec<u8>)>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{front}{}", entry.file_name().to_string_lossy());
        match entry.file_type()?.is_dir() {
            true => read(&entry.path(), &format!("{name}/"), files)?,
            false => files.push((name, fs::read(entry.path())?)),
        }
    }
    Ok(())
}

/// Merges the traces of all processes by timestamp.
fn merged(cluster: &Path) -> io::Result<Vec<u8>> {
    let (mut all, mut first): (Vec<(u64, Event)>, Option<Header>) = (Vec::new(), None);
    for entry in fs::read_dir(cluster)? {
        let path = entry?.path();
        if !path.to_string_lossy().contains(".ndjson") {
            continue;
        }
        // Skip a process that was killed before it had written its header.
        let Ok(events) = Reader::new(BufReader::new(fs::File::open(path)?)) else { continue };
        let header = events.header().clone();
        let began = header.start_unix_us.unwrap_or(0);
        all.extend(events.flatten().map(|event| (began + event.at, event)));
        if first.as_ref().is_none_or(|first| began < first.start_unix_us.unwrap_or(0)) {
            first = Some(header);
        }
    }
    let header = first.ok_or(io::ErrorKind::NotFound)?;
    all.sort_by_key(|(at, event)| (*at, event.number));
    let mut bytes = serde_json::to_vec(&header)?;
    bytes.push(b'\n');
    for (number, (at, event)) in (1..).zip(all) {
        let at = at - header.start_unix_us.unwrap_or(0);
        serde_json::to_writer(&mut bytes, &Event { at, number, ..event })?;
        bytes.push(b'\n');
    }
    Ok(bytes)
}

#[test]
fn the_traces_of_all_processes_are_merged_by_timestamp() {
    use hardlog_raft::trace::{EventKind, Tracer};
    let dir = tempfile::tempdir().expect("a temporary directory should be created");
    let tracer = |name: &str| {
        let header = Header::of_process("suite", vec![1, 2]);
        Tracer::to_file(dir.path().join(name), &header).expect("the file should be accessible")
    };
    let commit = |index| move || EventKind::Commit { index, term: 1 };
    let (own, first) = (tracer(OWN_TRACE), tracer("1.ndjson"));
    // The timestamps of different traces agree only to a few microseconds.
    let pause = || std::thread::sleep(std::time::Duration::from_millis(2));
    own.note(0, || EventKind::mark("test", "x"));
    pause();
    first.note(1, commit(1));
    let again = tracer("1.ndjson.2");
    pause();
    own.note(2, commit(2));
    pause();
    again.note(1, commit(3));
    fs::write(dir.path().join("2.ndjson"), "{\"trace\":\"hard")
        .expect("the file should be accessible");
    fs::create_dir_all(dir.path().join("2/sub")).expect("the directory should be created");
    fs::write(dir.path().join("2/sub/file"), "bytes").expect("the file should be accessible");
    let to = dir.path().join("kept");
    keep(dir.path(), &to).expect("the artifacts should be saved");
    assert_eq!(
        fs::read(to.join("node-2/sub/file")).expect("the file should be accessible"),
        b"bytes"
    );
    assert!(to.join("timeline.html").exists());
    let trace = fs::read(to.join("trace.ndjson")).expect("the trace should have been saved");
    let events = Reader::new(trace.as_slice())
        .expect("the trace should have a header")
        .map(|event| event.expect("the event should parse"));
    let events: Vec<Event> = events.collect();
    assert!(events.is_sorted_by_key(|event| event.at), "{events:?}");
    let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
    let indexes = events.iter().map(|event| match event.what {
        EventKind::Commit { index, .. } => index,
        _ => 0,
    });
    assert_eq!((numbers, indexes.collect::<Vec<_>>()), (vec![1, 2, 3, 4], vec![0, 1, 2, 3]));
}
