//! Saves the artifacts of a failed run: the trace, its timeline and each node's directory.
//!
//! ```text
//!   DIR/trace.ndjson    the events (see `lab/README.md`)
//!   DIR/timeline.html   the same events as an HTML page
//!   DIR/node-1/…        the files on a node's disk
//! ```
//! The `sim` binary and the tests call this module. It is the crate's only user of
//! `raft_lab_timeline`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::play::Disks;

/// Writes the artifacts to `dir`, creating it if necessary. Returns a summary with one line each
/// for the trace, the timeline and every node.
///
/// # Errors
/// Fails if a file or directory cannot be written.
pub fn write(dir: &Path, trace: &[u8], disks: &Disks) -> io::Result<String> {
    fs::create_dir_all(dir)?;
    let path = dir.join("trace.ndjson");
    fs::write(&path, trace)?;
    let page = raft_lab_timeline::beside(&path).map_err(io::Error::other)?;
    let mut summary =
        format!("trace: {}\ntimeline: {}\n", path.display(), absolute(&page).display());
    for (id, files) in disks {
        let node = dir.join(format!("node-{id}"));
        for (name, bytes) in files {
            let path = node.join(name);
            fs::create_dir_all(path.parent().unwrap_or(&node))?;
            fs::write(path, bytes)?;
        }
        summary += &format!("node {id}: {}\n", node.display());
    }
    Ok(summary)
}

/// Returns the absolute path, which a browser needs, or `path` if it cannot be resolved.
fn absolute(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::{EventKind, Header, Tracer};

    #[test]
    fn writes_trace_timeline_and_node_directories() {
        let dir = tempfile::tempdir().expect("a temporary directory should be created");
        let (tracer, recording) = Tracer::to_memory(&Header::of_run("sim", 9, vec![1, 2]));
        tracer.note(0, || EventKind::mark("fail", "the reason"));
        let files = vec![("a.log".to_owned(), vec![1]), ("snap/b".to_owned(), vec![2, 3])];
        let at = dir.path().join("made/here");
        let summary = write(&at, &recording.bytes(), &Disks::from([(2, files)]))
            .expect("the artifacts should be written");
        assert_eq!(
            fs::read(at.join("trace.ndjson")).expect("the trace should have been saved"),
            recording.bytes()
        );
        assert_eq!(
            fs::read(at.join("node-2/snap/b")).expect("the file should be accessible"),
            [2, 3]
        );
        let page =
            fs::read_to_string(at.join("timeline.html")).expect("the page should be readable");
        assert!(page.contains("the reason") && page.contains("seed 9"), "{page}");
        assert!(summary.contains("/timeline.html\n") && summary.contains("node 2: "), "{summary}");
    }
}
