//! Schemas for the rows of `dump` and `export`.

use serde_json::{Value, json};

use super::{
    Definition, any, base64, boolean, count, data_loss, exit_code, hex, inspect, list, object,
    one_of, or_null, part, span, text, top_level as named, with_exit_and_dir,
};

type Fields = Vec<(&'static str, Value)>;

/// The schema of a field that always contains the string `value`.
fn constant(value: &str) -> Value {
    json!({ "const": value })
}

/// Definitions that appear only inside other objects.
pub(super) fn parts() -> Vec<Definition> {
    let names = ["dump.entry", "dump.batch", "dump.change", "dump.damage"];
    // "promise" is true for a promise slot and false for an ordered slot.
    let slot = vec![("key", count()), ("promise", boolean()), ("base64", base64())];
    vec![("dump.row", any(&names.map(part))), ("slot", object(slot))]
}

/// Definitions of top-level objects. To save space, rows have no `schema` field; their `row` field
/// identifies them.
pub(super) fn top_level() -> Vec<Definition> {
    let dump_fields = with_exit_and_dir(vec![
        // With `--format json`, the list of rows. In the ndjson summary, the number of rows.
        ("rows", any(&[list(part("dump.row")), count()])),
        ("row_count?", count()),
        ("error?", text()),
    ]);
    let mut damage = inspect::finding();
    damage.push(("row", constant("damage")));
    vec![
        named("dump", dump_fields),
        ("dump.entry", entry()),
        ("dump.batch", batch()),
        ("dump.damage", object(damage)),
        ("dump.change", any(&changes())),
        // The first row of `export --all-groups`. The export of the default log follows, and then
        // "count" times a "group" row and that group's export.
        named("export.groups", vec![("row", constant("groups")), ("count", count())]),
        named("export", header()),
        ("export.row", any(&export_rows())),
        named("export.end", end()),
        named("snapshot.export", vec![("row", constant("header")), ("id", part("entry-id"))]),
        named("snapshot.export.end", end().into_iter().filter(|f| f.0 != "entries").collect()),
    ]
}

fn entry() -> Value {
    object(vec![
        ("row", constant("entry")),
        ("index", count()),
        ("term", count()),
        ("tag", count()),
        ("segment", count()),
        ("offset", count()),
        ("len", count()),
        // Whether the payload matches its checksum.
        ("sound", boolean()),
        // Whether the log still has the entry, and if not, why.
        ("live", boolean()),
        ("removed?", super::one_of(&["truncated", "trimmed", "obsolete"])),
        // At most one of these four fields is present, depending on `--value` and `--decode`.
        ("base64?", base64()),
        ("hex?", hex()),
        ("utf8?", text()),
        ("decoded?", text()),
    ])
}

fn batch() -> Value {
    object(vec![
        ("row", one_of(&["state", "marker", "batch"])),
        ("segment", count()),
        ("offset", count()),
        ("len", count()),
        ("sequence", count()),
        // The highest sequence number that this batch records as durable.
        ("durable", count()),
        // Whether all payloads and slot values of the batch match their checksums.
        ("sound", boolean()),
    ])
}

/// Rows for the changes in a batch other than appended entries.
fn changes() -> Vec<Value> {
    let change = |row: &str, fields: Fields| {
        let mut all = vec![("row", constant(row)), ("segment", count()), ("offset", count())];
        all.extend(fields);
        object(all)
    };
    vec![
        change(
            "hard state",
            vec![("term", count()), ("vote", or_null(count())), ("commit", count())],
        ),
        change("meta", vec![("key", count()), ("promise", boolean()), ("len", count())]),
        change("truncate", vec![("from", count())]),
        change("trim", vec![("first", count())]),
        change("reset", vec![("first", count())]),
        change("snapshot mark", vec![("id", part("entry-id")), ("size", count()), ("crc", hex())]),
        change("refill", vec![("id", part("entry-id"))]),
        // The application acknowledged the possible loss that an open reported (`maybe_lost`).
        change("loss acknowledged", vec![]),
        // The group was added, and its log starts at index "first".
        change("created", vec![("first", count())]),
        // The group was removed.
        change("destroyed", vec![]),
        // These entries were rewritten here, so that an older segment can be deleted.
        change("carried", vec![("indexes", span())]),
        // An optional section that this version does not know.
        change("unknown", vec![]),
    ]
}

/// The first row of an export: the state of the log, apart from its entries.
fn header() -> Fields {
    vec![
        ("row", constant("header")),
        ("first", count()),
        ("next", count()),
        ("prev", or_null(part("entry-id"))),
        ("term", count()),
        ("vote", or_null(count())),
        ("commit", count()),
        ("meta", list(part("slot"))),
        ("snapshot", or_null(part("entry-id"))),
        ("maybe_lost", or_null(count())),
        ("data_loss?", data_loss()),
    ]
}

/// The rows between the first and the last row of an export.
fn export_rows() -> Vec<Value> {
    vec![
        object(vec![("row", constant("snapshot")), ("len", count()), ("meta", base64())]),
        // One chunk of the payload of the preceding "snapshot" row. Chunks appear in order.
        object(vec![("row", constant("piece")), ("base64", base64())]),
        object(vec![
            ("row", constant("entry")),
            ("index", count()),
            ("term", count()),
            ("tag", count()),
            ("base64", base64()),
        ]),
        object(vec![("row", constant("group")), ("key", count())]),
        // An inclusive range of entries that could not be read.
        object(vec![("row", constant("missing")), ("first", count()), ("last", count())]),
    ]
}

/// The last row of an export. "bytes" and "crc" cover all preceding lines.
fn end() -> Fields {
    vec![
        ("row", constant("end")),
        ("exit", exit_code()),
        ("entries", count()),
        ("bytes", count()),
        ("crc", hex()),
    ]
}
