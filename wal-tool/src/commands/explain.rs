//! `explain`: describes the cause, risk and remedy of each finding code.

use hardlog::inspect::Code;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    base::{
        exit::{CLEAN, CommandResult, Failure},
        number,
        out::{Format, Out, Style},
    },
    report::next,
};

/// The explanation of one code.
struct Explanation {
    cause: &'static str,
    danger: &'static str,
    action: &'static str,
}

const fn page(cause: &'static str, danger: &'static str, action: &'static str) -> Explanation {
    Explanation { cause, danger, action }
}

/// The remedy shared by most kinds of damage.
const REMEDIES: &str = "A node of hardlog-raft or hardlog-kv may repair itself from its peers, so \
    start it first. Otherwise run wal-tool repair DIR, which shows a plan and any data loss without \
    changing anything. The options, in order of preference: copy the missing data from a healthy \
    replica (--from-replica); replace the node with an empty one under a new id; or, only if no \
    other replica exists, accept the loss (--accept-loss).";

/// Explain the cause, risk and remedy of a finding code.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A code such as W202, or `all`.
    pub(crate) code: String,
}

/// The JSON output for one code.
#[derive(Serialize)]
struct OnePage {
    schema: &'static str,
    exit: u8,
    #[serde(flatten)]
    page: Value,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let code = &args.code;
    let codes: Vec<Code> = if code.eq_ignore_ascii_case("all") {
        Code::ALL.to_vec()
    } else {
        let unknown = || {
            Failure::Usage(format!(
                "unknown code {code}; `{} explain all` lists the codes",
                next::program()
            ))
        };
        vec![Code::parse(code).ok_or_else(unknown)?]
    };
    if out.format != Format::Human {
        return objects(&codes, out);
    }
    for (at, code) in codes.iter().enumerate() {
        let Explanation { cause, danger, action } = about(*code);
        if at > 0 {
            out.line("")?;
        }
        let name = out.styled(Style::Strong, code.name());
        out.line(&format!("{name}  {}", code.title()))?;
        for (label, text) in [("cause", cause), ("danger", danger), ("action", action)] {
            for (at, line) in number::wrapped(text, 70).iter().enumerate() {
                let label = if at == 0 { label } else { "" };
                out.line(&format!("  {label:<7} {line}"))?;
            }
        }
    }
    Ok(CLEAN)
}

/// Prints one object per code, except that `--format json` combines several codes in one object.
fn objects(codes: &[Code], out: &mut Out) -> CommandResult {
    let page = |code: &Code| {
        let Explanation { cause, danger, action } = about(*code);
        json!({
            "code": code.name(),
            "title": code.title(),
            "cause": cause,
            "danger": danger,
            "action": action,
        })
    };
    if codes.len() > 1 && out.format == Format::Json {
        let pages: Vec<Value> = codes.iter().map(page).collect();
        let all = json!({ "schema": "wal-tool.explain.all/1", "exit": CLEAN, "pages": pages });
        return out.object(&all).map(|()| CLEAN).map_err(Failure::Output);
    }
    for code in codes {
        out.object(&OnePage { schema: "wal-tool.explain/1", exit: CLEAN, page: page(code) })?;
    }
    Ok(CLEAN)
}

/// Returns the explanation of a code. The first digit of the code selects its category.
fn about(code: Code) -> Explanation {
    match code.name().as_bytes().get(1) {
        Some(b'1') => recoverable(code),
        Some(b'2') => batches(code),
        Some(b'3') => chain(code),
        Some(b'4') => invariants(code),
        Some(b'6') => replicas(code),
        _ => snapshots(code),
    }
}

fn recoverable(code: Code) -> Explanation {
    match code {
        Code::W101 => page(
            "The log ends with an invalid batch, and no later record shows that it was synced. \
             This is normal after a power cut or a crash during a write. Corruption of the very \
             last batch can look the same.",
            "None, provided that the disk preserves synced data: every acknowledged write was \
             synced, and a later batch or marker records that. The log reports the entries that \
             may be lost (`maybe lost`) until the application acknowledges the loss.",
            "Start the node, which discards these bytes. If this is the only replica, inspect \
             them first with wal-tool dump DIR --batches.",
        ),
        Code::W107 => page(
            "The newest segment is shorter than any crash can leave it. An interrupted copy is the \
             usual cause. A crash does not shorten a preallocated file, so to imitate one, zero the \
             end of the last write and keep the length, or run wal-tool corrupt --kind torn.",
            "Synced entries, terms and votes may be lost. A node that uses the log may vote twice \
             in one term. If a trim was lost, the segments that it deleted are reported as missing.",
            "Copy the directory again. If the original is gone, remove the node from its cluster \
             and add a new one under a new id. If this is the only copy, run wal-tool \
             acknowledge-loss DIR.",
        ),
        Code::W102 => page(
            "A marker is missing, but the batches after it are in sequence. A marker only repeats \
             information from other batches.",
            "None.",
            "None. If it happens again, check the disk.",
        ),
        Code::W103 => page(
            "The file is kept for a future segment, a temporary file is incomplete, or a trim or \
             recovery stopped before it deleted an obsolete file.",
            "None: no segment of the log refers to the file.",
            "None: the next open removes the file or reuses it. Never delete segment files manually.",
        ),
        Code::W104 => page(
            "The index file of a sealed segment is missing, torn, or belongs to another segment. \
             Index files are derived from segments and need not be durable.",
            "The next open scans the segment instead, which is slower, and rebuilds the index \
             file. If the segment has a damaged batch header too, the affected logs do not open, \
             even if their entries were refilled.",
            "None, unless the segment is damaged too. In that case, run wal-tool repair DIR.",
        ),
        Code::W106 => page(
            "An earlier open found damage in one group of a multi-group directory and disabled \
             that group. The damaged file is kept in quarantine/.",
            "The group may have lost entries or a vote, so its log cannot be opened. The other \
             groups are unaffected.",
            "Stop the node, and restore all corrupt groups with wal-tool repair DIR \
             --from-replica OTHER. If the plan cannot restore a group, remove it, add it again \
             under the same key, and let it join its peers as a new member.",
        ),
        _ => page(
            "The damage affects only padding, entries that have since been trimmed, truncated or \
             refilled, or a segment that no usable group needs. Or it is one bit of the last writes \
             in a recycled file, which the next open corrects.",
            "None for the log, but the disk has lost data.",
            "The log needs no repair. Check the disk (smartctl, dmesg) before it loses more data.",
        ),
    }
}

fn batches(code: Code) -> Explanation {
    match code {
        Code::W202 => page(
            "An entry's payload does not match its checksum. The batch header is valid, so the \
             entry's index and term are known. A later record shows that the entry was synced, so \
             this is bit rot or a misdirected write rather than a torn write.",
            "The entry may have been acknowledged, and certainly was if it is at or below the \
             commit index. Truncating the log there would discard writes that clients were told \
             had succeeded.",
            REMEDIES,
        ),
        Code::W203 => page(
            "A batch header specifies a length that exceeds the file or the segment's size limit.",
            "As for W201: the contents of the batch are unknown.",
            REMEDIES,
        ),
        Code::W204 => page(
            "A batch has valid checksums, but contents that no version of hardlog writes.",
            "The batch was written by faulty software, or the file was edited. The engine refuses \
             to open the log.",
            "Keep a copy and report the problem. Then repair the log from a healthy replica, or \
             replace the node under a new id.",
        ),
        Code::W205 => page(
            "A valid batch has an unexpected sequence number, so batches before it are missing.",
            "Synced batches are lost. They may have contained entries, votes or truncations.",
            REMEDIES,
        ),
        Code::W206 => page(
            "An entry of a compressed or encrypted log matches its checksum, but cannot be \
             authenticated or decompressed. A disk fault would also break the checksum, so the \
             file was edited or written by faulty software.",
            "As for W202. Opening and scrubbing the log do not notice the damage, but reading the \
             entry fails. The edit may also have changed the hard state, which is \
             not authenticated.",
            "Keep a copy and find out who could write to the directory. Then repair the log from \
             a healthy replica (wal-tool repair DIR --from-replica PEER), or replace the node \
             under a new id.",
        ),
        _ => page(
            "A batch header is zeroed or does not match its checksum, and a later record shows \
             that the batch was synced.",
            "The contents of the batch are unknown: it may have contained entries, a truncation \
             or a vote. The engine refuses to open the log in every mode.",
            REMEDIES,
        ),
    }
}

fn chain(code: Code) -> Explanation {
    match code {
        Code::W301 => page(
            "A segment file is missing. Either the next segment refers to it, or an index file \
             shows that it existed. It was deleted, omitted from a restore, or lost by the file \
             system.",
            "All entries in that file are missing.",
            "A node of hardlog-raft or hardlog-kv may repair itself from its peers, so start it \
             first. Otherwise look for the file in backups, the trash and lost+found, and restore \
             exactly that file. If it is gone, run wal-tool repair DIR --from-replica PEER, or \
             replace the node under a new id.",
        ),
        Code::W302 => page(
            "A segment's salt or length does not match what the next segment records about it. \
             Files from two copies of the directory were mixed, or a file was truncated.",
            "Entries may be missing or belong to a different history.",
            "Find out where the files came from. Never mix files from two copies of a log.",
        ),
        Code::W303 => page(
            "The file has the id of a different log.",
            "The file contains no data of this node, so it cannot be used.",
            "Move the file away and find out where it came from. Then look for the file that it \
             replaced.",
        ),
        _ => page(
            "One or both copies of a segment header are invalid, or the copies differ. A single \
             invalid copy is only a warning, because the engine uses the other.",
            "If both copies are invalid, nothing in the file can be verified, because all of its \
             checksums depend on the header.",
            REMEDIES,
        ),
    }
}

fn invariants(code: Code) -> Explanation {
    match code {
        Code::W401 => page(
            "Entry indexes are not contiguous.",
            "Batches are missing, or faulty software wrote the log. The engine refuses to open \
             it.",
            REMEDIES,
        ),
        Code::W402 => page(
            "An entry has a lower term than the previous entry. Raft never produces such a log.",
            "This replica may disagree with the others about committed entries.",
            "Compare it with the other replicas (wal-tool diff) before it rejoins the cluster.",
        ),
        Code::W403 => page(
            "The commit index is greater than the last index, so committed entries are missing.",
            "This node has lost entries that it acknowledged. If it votes, it could help elect a \
             leader that lacks them.",
            "Do not let the node vote. Replace it under a new id.",
        ),
        _ => page(
            "The term in the hard state is lower than the term of an entry. The application saved \
             the entry first, and stopped before it saved the term. A hard state that damage has \
             destroyed is reported under another code.",
            "None, if the application syncs its term and vote before it answers a peer.",
            "Start the node. If the note persists after it has rejoined, check that the \
             application saves its term.",
        ),
    }
}

fn replicas(code: Code) -> Explanation {
    match code {
        Code::W601 => page(
            "Two replicas have different entries at an index that both consider committed. Raft \
             never allows this. One of the logs was edited, swapped, restored from an older copy \
             or lost its hard state, or the application violated the protocol.",
            "The replicas may have given clients conflicting results, and their state machines \
             have diverged.",
            "Stop the replicas and keep all directories. Before rebuilding anything, find out \
             which replica differs from the majority and why: run wal-tool dump DIR A..B on each.",
        ),
        _ => page(
            "Two replicas have different entries at an index that at least one of them has not \
             committed. As a note, this is the normal result of an election: a former leader \
             failed to replicate the entries to a majority. As an error, it violates Log \
             Matching: the replicas agree on a later entry, or have different payloads for the \
             same index and a term above 0.",
            "None for a note, because the next leader overwrites these entries. For an error, a \
             leader could mistake different logs for identical ones.",
            "None for a note. For an error, proceed as for W601.",
        ),
    }
}

fn snapshots(code: Code) -> Explanation {
    match code {
        Code::W502 => page(
            "The log refers to a snapshot whose file is missing. A snapshot is marked in the log \
             only after its file is durable, so the file was deleted later.",
            "The entries that the snapshot covers may have been trimmed from the log. Starting \
             with an empty state machine would silently lose them, so the engine refuses.",
            "Start the node first: it may fetch a snapshot from its peers. If it does not, \
             restore the file from a backup, copy it from a replica (wal-tool repair DIR \
             --from-replica PEER), or replace the node. For the only copy, wal-tool repair DIR \
             shows whether an older state can take its place.",
        ),
        Code::W503 => page(
            "A snapshot file has no valid trailer. Snapshots are renamed into place only when \
             complete, so the file was truncated or damaged later.",
            "As for W501.",
            "As for W501.",
        ),
        Code::W504 => page(
            "The entries between the newest marked snapshot and the start of the log are missing.",
            "A state machine that is durable by itself does not need them. Any other cannot be \
             brought up to date from this disk.",
            "If the application needs them, run wal-tool repair DIR, which uses a newer snapshot \
             file if there is one. Otherwise let the leader send a snapshot, or replace the node.",
        ),
        _ => page(
            "A snapshot file does not match its checksums.",
            "If this is the newest marked snapshot, the state machine cannot be restored from it. \
             An older snapshot is usable only if the log still has all entries after it. Damage \
             to any other snapshot does not affect the log.",
            "Start the node first: it may fetch a snapshot from its peers. If it does not, copy \
             the snapshot from a replica (wal-tool repair DIR --from-replica PEER), or replace \
             the node. For the only copy, proceed as for W502.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_distinct_explanation() {
        let mut causes: Vec<&str> = Code::ALL.iter().map(|code| about(*code).cause).collect();
        causes.sort_unstable();
        causes.dedup();
        assert_eq!(causes.len(), Code::ALL.len());
    }
}
