//! Schemas for the read-only commands (`status`, `verify`, `groups`, `ls`, `get`, `values`, `hex`, `stats`,
//! `diff`, `snapshot` and `explain`) and for errors.

use serde_json::{Value, json};

use super::{
    Definition, base64, boolean, count, data_loss, exit_code, hex, list, list_or_count, object,
    one_of, or_null, part, span, text, top_level as named, verdict, with_exit_and_dir, with_mode,
};
use crate::report::advice;

type Fields = Vec<(&'static str, Value)>;

/// Definitions that appear only inside other objects. `a.NAME` is a list element. In ndjson, the
/// same fields are printed as a top-level object, which also has a `schema` field.
pub(super) fn parts() -> Vec<Definition> {
    vec![
        ("a.segment", object(segment())),
        ("a.snapshot", object(snapshot())),
        ("a.group", object(group())),
        ("a.finding", object(finding())),
        ("a.value", object(key_value())),
        ("a.field", object(field())),
        ("a.replica", object(replica())),
        ("a.difference", object(difference())),
        ("entry-id", object(vec![("index", count()), ("term", count()), ("tag", count())])),
        (
            "lock",
            object(vec![
                // "live": a process has the log open. "stale": the recorded holder has exited.
                // "unknown": the holder is on another host or in another container.
                ("state", one_of(&["free", "live", "stale", "unknown"])),
                ("holder", or_null(text())),
            ]),
        ),
        ("log", log()),
        ("contents", contents()),
        // A file that could not be read.
        ("trouble", object(vec![("kind", one_of(&["newer format", "i/o"])), ("message", text())])),
        // The explanation of one finding code, as `explain` prints it.
        ("page", object(page())),
        ("a.term", object(totals_by("term", count()))),
        ("a.kind", object(totals_by("kind", text()))),
        ("a.size", object(totals_by("below", count()))),
        ("a.trim", object(trim())),
    ]
}

/// Definitions of top-level objects and ndjson rows.
pub(super) fn top_level() -> Vec<Definition> {
    let mut status = report();
    // "lacks" counts the findings that report faulty entries.
    status.extend([("lacks", count()), ("free_bytes", or_null(count()))]);
    status.push(("quarantined", count()));
    status.push(("free_bytes_snapshots", or_null(count())));
    status.extend([("directory_bytes", count()), ("needed_bytes", count())]);
    // Present if the file system has no free inodes.
    status.push(("out_of_inodes?", boolean()));
    status.push(("temporary", count()));
    status.push(("adapter", or_null(object(vec![("name", text()), ("vote_slot", count())]))));
    let mut explain = vec![("exit", exit_code())];
    explain.extend(page());
    vec![
        named("status", with_mode(status)),
        named("verify", with_mode(report())),
        named("segment", segment()),
        named("snapshot", snapshot()),
        named("finding", finding()),
        named("group", group()),
        named(
            "groups",
            with_mode(with_exit_and_dir(vec![
                ("verdict", verdict()),
                ("groups", list_or_count("a.group")),
            ])),
        ),
        named("snapshot.show", snapshot_show()),
        named(
            "snapshot.verify",
            with_mode(with_exit_and_dir(vec![
                ("verdict", verdict()),
                ("snapshots", list(part("a.snapshot"))),
                ("findings", list(part("a.finding"))),
            ])),
        ),
        named("ls", with_mode(ls())),
        named("get", get()),
        named("value", key_value()),
        named(
            "values",
            with_exit_and_dir(vec![
                ("regions", count()),
                ("values", list_or_count("a.value")),
                ("damaged", list(count())),
            ]),
        ),
        named(
            "hex",
            with_exit_and_dir(vec![("segment", count()), ("fields", list_or_count("a.field"))]),
        ),
        named("field", field()),
        named("stats", with_mode(stats())),
        named("stats.term", totals_by("term", count())),
        named("stats.kind", totals_by("kind", text())),
        named("stats.size", totals_by("below", count())),
        named("stats.trim", trim()),
        named("diff", diff()),
        named("diff.replica", replica()),
        named("diff.difference", difference()),
        named("explain", explain),
        named("explain.all", vec![("exit", exit_code()), ("pages", list(part("page")))]),
        named("error", vec![("exit", exit_code()), ("error", text())]),
    ]
}

/// The fields of `verify`, which `status` extends.
fn report() -> Fields {
    with_exit_and_dir(vec![
        ("verdict", verdict()),
        // What to do with the node. A single segment file has no advice.
        ("advice", or_null(one_of(&advice::NAMES))),
        ("quick", boolean()),
        ("lock", part("lock")),
        ("log", part("log")),
        ("bytes", count()),
        ("seconds", json!({ "type": "number", "minimum": 0 })),
        ("segments", list_or_count("a.segment")),
        ("snapshots", list_or_count("a.snapshot")),
        ("findings", list_or_count("a.finding")),
        // The number of findings that are not listed because there were too many.
        ("omitted", count()),
        ("troubles", list(part("trouble"))),
        // The names of files in the directory that do not belong to the log.
        ("foreign", list(text())),
        // This and the other optional group fields are present only for multi-group directories.
        ("groups?", count()),
    ])
}

fn group() -> Fields {
    vec![
        ("key", or_null(count())),
        ("number", count()),
        ("log", part("log")),
        ("bytes", count()),
        // The oldest segment that contains a live entry of the group.
        ("oldest", or_null(count())),
        // "whole": healthy. "lacking": has faulty entries. "corrupt": cannot be opened.
        // "unchecked": no damage was found, but not all of the group's data was read.
        ("condition", one_of(&["whole", "lacking", "corrupt", "unchecked"])),
    ]
}

fn log() -> Value {
    let mark = object(vec![("id", part("entry-id")), ("size", count()), ("crc", hex())]);
    object(vec![
        ("id", or_null(hex())),
        ("format", json!({ "const": 1 })),
        ("first", or_null(count())),
        ("next", or_null(count())),
        ("last", or_null(part("entry-id"))),
        ("term", count()),
        ("vote", or_null(count())),
        ("commit", count()),
        ("slots", count()),
        ("mark", or_null(mark)),
        ("maybe_lost", or_null(count())),
        ("data_loss", or_null(data_loss())),
    ])
}

fn segment() -> Fields {
    vec![
        ("id", count()),
        ("file", text()),
        // A "leftover" segment is obsolete, but has not been deleted yet.
        ("role", one_of(&["active", "sealed", "leftover", "unreadable"])),
        ("bytes", count()),
        // The offset at which the valid data ends.
        ("end", count()),
        // Seconds since the Unix epoch.
        ("created", count()),
        // The log's next index when the segment was created.
        ("begins", or_null(count())),
        // Whether the segment has a valid index file.
        ("indexed", boolean()),
        ("live", or_null(span())),
        ("contents", or_null(part("contents"))),
        // The number of groups with live entries in the segment, and the number of those entries.
        ("needed?", object(vec![("groups", count()), ("entries", count())])),
    ]
}

fn contents() -> Value {
    object(vec![
        ("indexes", or_null(span())),
        ("terms", or_null(span())),
        ("batches", count()),
        ("markers", count()),
        ("entries", count()),
        ("payload_bytes", count()),
    ])
}

fn snapshot() -> Fields {
    vec![
        ("id", part("entry-id")),
        ("bytes", count()),
        ("payload_bytes", or_null(count())),
        ("marked", boolean()),
        // Whether the parts of the file that were read are valid.
        ("sound", boolean()),
        ("group?", count()),
    ]
}

fn snapshot_show() -> Fields {
    with_exit_and_dir(vec![
        ("file", text()),
        ("id", part("entry-id")),
        ("marked", boolean()),
        ("bytes", count()),
        ("payload_bytes", or_null(count())),
        ("crc", or_null(hex())),
        ("meta", base64()),
        // The first bytes of the payload.
        ("begins", or_null(base64())),
        ("damage", or_null(text())),
    ])
}

pub(super) fn finding() -> Fields {
    let verdicts = ["clean end", "unproven", "markers missing", "corrupt"];
    vec![
        ("code", json!({ "type": "string", "pattern": "^W[1-6][0-9][0-9]$" })),
        ("title", text()),
        ("severity", one_of(&["note", "warning", "error"])),
        ("file", text()),
        ("offset", count()),
        ("len", count()),
        ("indexes", or_null(span())),
        ("term", or_null(count())),
        ("verdict", or_null(one_of(&verdicts))),
        // What shows whether the damaged bytes were durable.
        ("evidence", or_null(text())),
        ("detail", text()),
        // Suggested commands to run next.
        ("next", list(text())),
        ("groups?", list(or_null(count()))),
    ]
}

fn ls() -> Fields {
    with_exit_and_dir(vec![
        ("verdict", verdict()),
        ("quick", boolean()),
        ("first", or_null(count())),
        ("next", or_null(count())),
        ("rows", count()),
        ("segments?", list(part("a.segment"))),
        ("snapshots?", list(part("a.snapshot"))),
    ])
}

/// The result of `get`, which has either `id` or `missing`.
fn get() -> Fields {
    with_exit_and_dir(vec![
        ("id?", part("entry-id")),
        ("segment?", count()),
        ("offset?", count()),
        ("sequence?", count()),
        ("len?", count()),
        ("crc?", object(vec![("stored", hex()), ("computed", hex())])),
        ("sound?", boolean()),
        ("refilled?", boolean()),
        ("committed?", boolean()),
        ("base64?", base64()),
        ("hex?", hex()),
        ("utf8?", text()),
        ("decoded?", text()),
        ("missing?", count()),
        ("finding?", or_null(part("a.finding"))),
    ])
}

/// One key of a region, as `values` prints it.
fn key_value() -> Fields {
    vec![
        ("region", count()),
        ("key", base64()),
        ("len", count()),
        ("base64?", base64()),
        ("hex?", hex()),
        ("utf8?", text()),
    ]
}

/// One field of a segment header or batch, as `hex` prints it.
fn field() -> Fields {
    vec![
        ("offset", count()),
        ("len", count()),
        ("bytes", hex()),
        ("name", text()),
        // The decoded value, or an explanation.
        ("says", text()),
        // Whether the field is valid, or null if that is unknown.
        ("good", or_null(boolean())),
    ]
}

/// A row of `stats`: the count and total size of the items that have one value of `key`.
fn totals_by(key: &'static str, of: Value) -> Fields {
    vec![(key, of), ("count", count()), ("bytes", count())]
}

/// The segments and bytes that a trim before index "before" would free. "up_to" names what
/// determines that index: the snapshot mark or the commit index.
fn trim() -> Fields {
    vec![("up_to", text()), ("before", count()), ("segments", count()), ("bytes", count())]
}

fn stats() -> Fields {
    with_exit_and_dir(vec![
        ("terms", list_or_count("a.term")),
        // The total for the lowest terms, if there are too many terms to list separately.
        ("older_terms", object(vec![("count", count()), ("bytes", count())])),
        ("kinds", list_or_count("a.kind")),
        ("sizes", list_or_count("a.size")),
        // The number of entries that truncations and resets discarded.
        ("dropped", count()),
        // The number of damaged regions.
        ("damage", count()),
        // The stored length of the batches, and their length if they were not packed.
        ("batch_bytes", count()),
        ("uncompressed_batch_bytes", count()),
        ("trims", list_or_count("a.trim")),
    ])
}

fn diff() -> Fields {
    // "equal" divides the directories that have a snapshot of this entry into sets with one payload.
    let snapshots =
        vec![("index", count()), ("equal", list(list(text()))), ("corrupt", list(text()))];
    vec![
        ("exit", exit_code()),
        ("verdict", one_of(&["consistent", "inconclusive", "inconsistent"])),
        // The entries that all replicas hold with the same bytes.
        ("common", or_null(span())),
        ("compared", count()),
        // The number of openraft's entries that have the same id, but different payloads.
        ("encoded_differently", count()),
        ("snapshots", list(object(snapshots))),
        // What the comparison could not decide, in words.
        ("doubts", list(text())),
        ("replicas", list_or_count("a.replica")),
        ("differences", list_or_count("a.difference")),
        ("findings", list_or_count("a.finding")),
    ]
}

fn replica() -> Fields {
    vec![
        ("dir", text()),
        ("log", or_null(hex())),
        ("verdict", verdict()),
        ("indexes", or_null(span())),
        ("term", count()),
        ("vote", or_null(count())),
        ("commit", count()),
        // The number of entries by which this replica trails the most advanced one.
        ("behind", count()),
        // The number of its entries that could not be read.
        ("missing", count()),
    ]
}

fn difference() -> Fields {
    // The Raft property that the difference violates. "says" describes the violation in words.
    let breaks = object(vec![("what", text()), ("index", count()), ("says", text())]);
    vec![
        ("dirs", json!({ "type": "array", "items": text(), "minItems": 2, "maxItems": 2 })),
        ("index", count()),
        ("last", count()),
        ("terms", span()),
        ("committed", boolean()),
        ("breaks", or_null(breaks)),
    ]
}

fn page() -> Fields {
    vec![
        ("code", text()),
        ("title", text()),
        ("cause", text()),
        ("danger", text()),
        ("action", text()),
    ]
}
