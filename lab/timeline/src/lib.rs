//! Parses Raft traces and the logs of teaching projects into rows, and renders rows as a
//! self-contained HTML timeline.
//!
//! ```text
//!   lines (bytes ─▶ a line) ─▶ format (a line of any format ─▶ a row) ─▶ page (rows ─▶ HTML)
//!                                        └─▶ other consumers, such as raft-lab's viewers
//! ```
//! This is a separate crate because both `raft-lab` and `hardlog-raft` render timelines, and
//! `raft-lab` depends on `hardlog-raft`. The simulator and the test suites of `hardlog-raft` write
//! a timeline next to the trace of each failed run. It does not depend on the engine.
//!
//! Rows are streamed from the input to the page. Metadata that is known only at the end, such as
//! the set of nodes, is written after them. The page embeds every event, so their number is
//! limited.
//!
//! The crate does not check a trace for correctness. It displays the events and flags lines that
//! cannot be parsed.

pub mod clock;
pub mod format;
pub mod lines;
mod page;
pub mod row;

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use serde_json::json;

use self::{
    clock::Moment,
    format::{Format, Reading, Refused},
    lines::Lines,
    page::Page,
    row::Row,
};

/// The default limit on the number of events per page. Browsers become slow with more.
pub const EVENTS_MAX: u64 = 400_000;
/// The file name of the page that [`beside`] writes.
pub const BESIDE: &str = "timeline.html";

/// Rendering options: the page's title and the part of the trace to include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ask {
    /// The name of the trace, usually its file name.
    pub name: String,
    /// The page title. The default is built from the trace's source, its seed and `name`.
    pub title: Option<String>,
    /// Omit events before this time.
    pub from: Option<Moment>,
    /// Omit events at or after this time.
    pub to: Option<Moment>,
    /// The maximum number of events to include.
    pub max: u64,
}

impl Ask {
    /// Returns the default options for a trace called `name`, with no time limits.
    #[must_use]
    pub fn all(name: impl Into<String>) -> Self {
        Self { name: name.into(), title: None, from: None, to: None, max: EVENTS_MAX }
    }

    /// Returns the default options for a trace named after `file`.
    #[must_use]
    pub fn of(file: &Path) -> Self {
        Self::all(file.file_name().unwrap_or(OsStr::new("trace")).to_string_lossy())
    }
}

/// An error while rendering a page.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Reading the trace or writing the page failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The trace has an unsupported version.
    #[error(transparent)]
    Refused(#[from] Refused),
}

/// Renders the file `trace` to `timeline.html` in the same directory, replacing any existing page.
/// Returns the path of the page.
///
/// # Errors
/// Fails if the trace cannot be read, its version is unsupported, or the page cannot be written. A
/// partially written page is removed.
pub fn beside(trace: &Path) -> Result<PathBuf, Error> {
    let page = trace.with_file_name(BESIDE);
    let lines = Lines::open(trace, false)?;
    if let Err(error) = write(lines, &Ask::of(trace), File::create(&page)?) {
        // A partial page cannot be displayed, so remove it. The trace is still available.
        let _none = std::fs::remove_file(&page);
        return Err(error);
    }
    Ok(page)
}

/// Renders `lines` to `to`. Returns the number of events omitted because of [`Ask::max`].
///
/// # Errors
/// Fails if reading or writing fails, or if the trace has an unsupported version.
pub fn write(lines: Lines, options: &Ask, to: impl Write) -> Result<u64, Error> {
    write_page(lines, options, to).map(|written| written.left_out)
}

/// A summary of a rendered page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The number of events omitted because of [`Ask::max`].
    pub left_out: u64,
    /// Whether the page has rows although no line had a known format.
    pub unknown: bool,
}

/// Like [`write()`], but returns a [`Written`] summary.
///
/// # Errors
/// Fails in the same cases as [`write()`].
pub fn write_page(mut lines: Lines, options: &Ask, to: impl Write) -> Result<Written, Error> {
    let title = options.title.as_deref().unwrap_or(&options.name);
    let mut page = Page::begin(BufWriter::new(to), &format!("{title} · raft-lab"))?;
    let mut reading = Reading::default();
    let (shown, left_out) = rows(options, &mut lines, &mut reading, &mut page)?;
    let words = reading.header().words();
    let name = options.name.clone();
    let default_title = if words.is_empty() { name } else { format!("{words} · {name}") };
    let trace = reading.format().is_none_or(|format| format == Format::Trace);
    let format = match reading.format() {
        Some(Format::Students) => "6.824",
        Some(Format::GoTest) => "go test",
        Some(Format::Trace) | None => "hardlog.trace/1",
    };
    page.end(&json!({
        "title": options.title.clone().unwrap_or(default_title),
        "trace": trace,
        "format": format,
        "nodes": reading.nodes(),
    }))?;
    Ok(Written { left_out, unknown: shown > 0 && reading.format().is_none() })
}

/// Writes the selected rows to the page. Returns the numbers of rows written and omitted.
fn rows<W: Write>(
    options: &Ask,
    lines: &mut Lines,
    reading: &mut Reading,
    page: &mut Page<W>,
) -> Result<(u64, u64), Error> {
    let (mut shown, mut left_out, mut begun) = (0, 0, options.from.is_none());
    while let Some(line) = lines.next(|| Ok(()))? {
        let Some(row) = reading.row(&line)? else { continue };
        let reached = |moment: &Option<Moment>| {
            moment.as_ref().and_then(|moment| moment.reached(row.micros, &row.clock))
        };
        begun = begun || reached(&options.from) == Some(true);
        if !begun {
            continue;
        }
        if reached(&options.to) == Some(true) {
            break;
        }
        if shown < options.max {
            shown += 1;
            page.row(&row)?;
        } else {
            left_out += 1;
        }
    }
    if left_out > 0 {
        let words = format!("{left_out} more events are not on this page");
        page.row(&Row::broken(0, &words))?;
    }
    Ok((shown, left_out))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = concat!(
        r#"{"trace":"hardlog.trace/1","source":"sim","seed":7,"nodes":[1,2],"clock":"virtual"}"#,
        "\n",
        r#"{"t":1000,"n":1,"q":1,"e":"role","term":1,"role":"candidate"}"#,
        "\n",
        r#"{"t":2000,"n":1,"q":2,"e":"role","term":1,"role":"leader"}"#,
        "\n",
        r#"{"t":3000,"n":2,"q":3,"e":"commit","index":1,"term":1}"#,
        "\n",
    );

    /// The words of the rows on a page, and its title.
    fn page(options: &Ask) -> (Vec<String>, String, u64) {
        let mut bytes = Vec::new();
        let left_out = write(Lines::of(TRACE), options, &mut bytes).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        let part = |id: &str| -> serde_json::Value {
            let (_, rest) = text.split_once(&format!("id=\"{id}\">")).unwrap();
            serde_json::from_str(rest.split_once("</script>").unwrap().0).unwrap()
        };
        let (rows, head) = (part("rows"), part("head"));
        let words = rows.as_array().unwrap().iter().map(|row| row["x"].as_str().unwrap());
        let (words, title) = (words.map(str::to_owned).collect(), head["title"].as_str().unwrap());
        assert_eq!(head["nodes"], json!([1, 2]));
        (words, title.to_owned(), left_out)
    }

    #[test]
    fn a_page_respects_the_rendering_options() {
        let all = Ask::all("run");
        let (rows, title, left_out) = page(&all);
        let words = ["becomes candidate, term 1", "becomes leader, term 1", "commits 1, term 1"];
        assert_eq!((rows.as_slice(), left_out), (&words.map(str::to_owned)[..], 0));
        assert_eq!(title, "sim, seed 7, virtual time · run");
        let at = |text| Moment::parse(text).ok();
        let (rows, ..) = page(&Ask { from: at("2ms"), to: at("3ms"), ..all.clone() });
        assert_eq!(rows, [words[1]]);
        let (rows, title, left_out) = page(&Ask { max: 1, title: Some("t".into()), ..all });
        assert_eq!(rows, [words[0], "line 0: 2 more events are not on this page"]);
        assert_eq!((title.as_str(), left_out), ("t", 2));
    }

    #[test]
    fn the_page_is_written_next_to_the_trace_and_removed_on_error() {
        let dir = tempfile::tempdir().unwrap();
        let trace = dir.path().join("trace.ndjson");
        std::fs::write(&trace, TRACE).unwrap();
        let page = beside(&trace).unwrap();
        assert_eq!(page, dir.path().join("timeline.html"));
        assert!(std::fs::read_to_string(&page).unwrap().ends_with("</html>\n"));
        std::fs::write(&trace, TRACE.replace("trace/1", "trace/2")).unwrap();
        assert!(beside(&trace).unwrap_err().to_string().contains("version 2"));
        assert!(!page.exists(), "a partial page must be removed");
        assert!(matches!(beside(&dir.path().join("none")), Err(Error::Io(_))));
    }
}
