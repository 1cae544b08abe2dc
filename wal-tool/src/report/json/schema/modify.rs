//! Schemas for the commands that write: repair plans, imports, backups, bundles, `corrupt` and
//! `bench-disk`.

use serde_json::Value;

use super::{
    Definition, count, exit_code, hex, list, mode, object, one_of, or_null, part, text,
    top_level as named, verdict, with_exit_and_dir, with_mode,
};
use crate::report::advice;

type Fields = Vec<(&'static str, Value)>;

/// Definitions that appear only inside other objects.
pub(super) fn parts() -> Vec<Definition> {
    vec![
        // An index range, from "first" (inclusive) to "next" (exclusive).
        ("window", object(vec![("first", count()), ("next", count())])),
        (
            "loss",
            object(vec![
                ("first", count()),
                ("last", or_null(count())),
                ("range", text()),
                // How many of the dropped entries are still intact.
                ("complete", count()),
                // How many of them the files record as committed. This is a lower bound.
                ("committed", count()),
            ]),
        ),
        (
            "a.file",
            object(vec![
                ("dir", one_of(&["", "tmp", "snapshots", "quarantine"])),
                ("name", text()),
                ("len", count()),
                ("crc", hex()),
            ]),
        ),
        (
            "a.group-plan",
            object(vec![
                ("key", count()),
                // "kept": the repair drops nothing of the group. "maybe lost": its last batches may
                // be lost. "corrupt": it cannot be opened.
                ("fate", one_of(&["kept", "maybe lost", "corrupt"])),
                ("window", part("window")),
                // Whether the repair writes the group's log again in full.
                ("rebuilt", super::boolean()),
                // Why the group is still damaged after the repair, if it is.
                ("obstacle", or_null(text())),
                // The entries at its end that are dropped, unless it is the selected group.
                ("loss", or_null(part("loss"))),
                // The entries at its start that a snapshot replaces.
                ("trimmed", or_null(part("loss"))),
                ("data_loss", or_null(super::data_loss())),
                // Whether a newer value of one of its metadata slots may be lost.
                ("slots_doubtful", super::boolean()),
                // The index from which the replica's committed entries replace uncommitted ones.
                ("replaced_from", or_null(count())),
            ]),
        ),
        // One bucket of the latency histogram of `bench-disk`.
        ("bar", object(vec![("below_us", count()), ("count", count())])),
    ]
}

/// Definitions of top-level objects.
pub(super) fn top_level() -> Vec<Definition> {
    let mut repaired = plan();
    repaired.push(("backup", or_null(text())));
    repaired.push(("advice", one_of(&advice::NAMES)));
    let mut backup = vec![("exit", exit_code()), ("dir", text()), ("to", text())];
    backup.extend(manifest());
    // The number of files that were hard-linked to an earlier backup instead of copied.
    backup.push(("shared", count()));
    vec![
        named("plan", plan()),
        named("repaired", repaired),
        named("recovered", recovered()),
        named("acknowledge-loss", acknowledgement()),
        named("import", with_exit_and_dir(vec![("entries", count()), ("mode", mode())])),
        named(
            "snapshot.import",
            with_exit_and_dir(vec![
                ("id", part("entry-id")),
                // The outcome of the import; see `ImportOutcome` in `commands/snapshot/transfer.rs`.
                ("became", one_of(&["replaced", "marked", "new log", "was there"])),
            ]),
        ),
        named("manifest", manifest()),
        named("backup", with_mode(backup)),
        named("bundle", with_mode(bundle())),
        named(
            "restore",
            with_mode(with_exit_and_dir(vec![
                ("verdict", verdict()),
                // Whether the backup is encrypted and passed a check with its master key.
                ("authenticated", super::boolean()),
                ("files", count()),
                ("bytes", count()),
            ])),
        ),
        named("corrupt", corrupt()),
        named("bench-disk", bench()),
    ]
}

fn plan() -> Fields {
    let boolean = super::boolean;
    with_exit_and_dir(vec![
        ("verdict", verdict()),
        ("digest", text()),
        ("steps", list(text())),
        // The reason why the log cannot be repaired, if it cannot.
        ("hopeless", or_null(text())),
        ("before", or_null(part("window"))),
        ("after", or_null(part("window"))),
        ("commit", count()),
        ("loss", or_null(part("loss"))),
        ("trimmed", or_null(part("loss"))),
        ("accept_loss", or_null(text())),
        // The index from which entries may have been lost, although no loss is proven.
        ("unproven", or_null(count())),
        ("maybe_lost", or_null(count())),
        ("data_loss", or_null(super::data_loss())),
        // Whether a newer term or vote may be lost, so that the node could vote twice.
        ("vows_doubtful", boolean()),
        // Whether a newer value of a metadata slot may be lost.
        ("slots_doubtful", boolean()),
        // The operator's options, which text output prints as "option 1" and so on.
        ("ways_out", list(text())),
        // An estimate of the bytes that the repair writes, excluding the backup.
        ("bytes", count()),
        ("findings", list(part("a.finding"))),
        // Present only for multi-group directories.
        ("groups?", list(part("a.group-plan"))),
        ("group?", or_null(count())),
        // The keys that only the replica has, if the damage may have destroyed them here.
        ("replica_only_groups?", list(count())),
        // The index from which the replica's entries replace uncommitted ones.
        ("replaced_from?", count()),
        // The compared entries of openraft logs that have another checksum in the replica.
        ("differing_entries?", count()),
    ])
}

fn recovered() -> Fields {
    with_exit_and_dir(vec![
        ("output", text()),
        // Whether `--move` has retired the source, so that the output is no longer a copy.
        ("moved", super::boolean()),
        ("first", or_null(count())),
        ("next", or_null(count())),
        ("loss", or_null(text())),
        ("trimmed", or_null(text())),
        ("unproven", or_null(count())),
        ("vows_doubtful", super::boolean()),
        ("slots_doubtful", super::boolean()),
        ("quarantined", list(text())),
        ("verdict", verdict()),
    ])
}

fn manifest() -> Fields {
    vec![("log", or_null(hex())), ("verdict", verdict()), ("files", list(part("a.file")))]
}

fn bundle() -> Fields {
    let file = object(vec![("name", text()), ("len", count())]);
    with_exit_and_dir(vec![
        ("verdict", verdict()),
        ("file", text()),
        ("version", text()),
        ("redacted", super::boolean()),
        ("files", list(file)),
        ("left_out", list(text())),
        // The archive's size, which the copy of this object inside the archive cannot include.
        ("bytes?", count()),
    ])
}

fn acknowledgement() -> Fields {
    let log = vec![
        ("group", or_null(count())),
        ("data_loss", super::data_loss()),
        ("maybe_lost", or_null(count())),
    ];
    with_exit_and_dir(vec![
        ("digest", text()),
        ("applied", super::boolean()),
        ("danger", text()),
        ("logs", list(object(log))),
    ])
}

fn corrupt() -> Fields {
    vec![
        ("exit", exit_code()),
        ("file", text()),
        ("offset", count()),
        ("bytes", count()),
        ("what", text()),
    ]
}

fn bench() -> Fields {
    with_exit_and_dir(vec![
        ("bytes", count()),
        ("count", count()),
        ("p50_us", count()),
        ("p99_us", count()),
        ("max_us", count()),
        ("sync_p50_us", count()),
        ("file_system", or_null(text())),
        ("device", or_null(text())),
        ("rotating", or_null(super::boolean())),
        // Suitability for Raft. "no sync" means that syncs evidently do not reach a disk.
        ("verdict", one_of(&["no sync", "fit", "slow", "unfit"])),
        // The explanation of the verdict.
        ("says", text()),
        ("election_timeout_ms", or_null(count())),
        ("histogram", list(part("bar"))),
    ])
}
